//! Tests of firmware throttling: the limits it enforces, when each begins and ends, and the reported throttle reasons.

use helixflow_base::{ClockReasons, MegaHertz, MilliWatts};
use helixflow_physics::{Airflow, GpuFault, H100_SXM, PRODUCTS, ThermalModel, Work};
use proptest::prelude::*;

use crate::loads::{SETTLED, gpu, peak, product, run, with_heatproof_memory, work};

const FULL: Work = Work { busy: 1.0, memory_bound: 0.2 };

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn with_working_fans_and_cool_air_no_gpu_reaches_its_slowdown(
        product in product(), loads in prop::collection::vec(work(), 1..8), inlet in 5.0..35.0f64, seed: u64,
    ) {
        let mut gpu = gpu(product.varied(seed), inlet);
        for work in loads {
            let peak = peak(&mut gpu, 300, work);
            prop_assert!(peak < product.limits.slowdown, "{peak}");
        }
        prop_assert!(!gpu.true_state().turned_off);
    }

    #[test]
    fn in_hot_air_the_software_slowdown_is_enough(product in product(), memory_bound in 0.0..=1.0f64, inlet in 45.0..60.0f64) {
        let mut gpu = gpu(product, inlet);
        let peak = peak(&mut gpu, SETTLED, Work { busy: 1.0, memory_bound });
        prop_assert!(peak < product.limits.slowdown, "{peak}");
    }

    #[test]
    fn a_gpu_under_load_survives_a_failed_fan_by_throttling(product in product(), inlet in 5.0..35.0f64, work in work()) {
        let mut gpu = gpu(product, inlet);
        run(&mut gpu, 600, work);
        gpu.inject_fault(GpuFault::FailedFan);
        let peak = peak(&mut gpu, SETTLED, work);
        prop_assert!(peak < product.limits.shutdown, "{peak}");
    }

    #[test]
    fn power_stays_at_or_below_its_limit(product in product(), work in work(), share in 0.0..=1.0f64, inlet in 10.0..45.0f64) {
        let mut gpu = gpu(product, inlet);
        let limit = product.power.min + share * (product.power.max - product.power.min);
        gpu.set_power_limit(Some(MilliWatts((limit * 1000.0) as u32)));
        for _ in 0..60 {
            gpu.step(1.0, work);
            let lowest = gpu.clock() == MegaHertz(product.clocks.min as u32);
            prop_assert!(gpu.power() <= limit + 0.5 || lowest, "{} of {limit} W at {}", gpu.power(), gpu.clock());
        }
    }

    #[test]
    fn a_clock_limit_is_kept_and_never_makes_a_gpu_faster_or_hotter(product in product(), work in work(), share in 0.0..=1.0f64) {
        let mut slow = gpu(product, 25.0);
        let mut free = gpu(product, 25.0);
        let limit = product.clocks.min + share * (product.clocks.max - product.clocks.min);
        slow.set_clock_limit(Some(MegaHertz(limit as u32)));
        run(&mut slow, 300, work);
        run(&mut free, 300, work);
        prop_assert!(f64::from(slow.clock().0) <= limit.max(product.clocks.min));

        // At the power limit the clock alternates between steps, so the highest values of a minute are compared.
        let [slow, free] = [slow, free].map(|mut gpu| {
            (0..600).fold([0.0_f64; 3], |[speed, power, die], _| {
                gpu.step(0.1, work);
                [speed.max(gpu.speed()), power.max(gpu.power()), die.max(gpu.die_temperature())]
            })
        });
        prop_assert!(slow[0] <= free[0] + 1e-9 && slow[1] <= free[1] + 0.5 && slow[2] <= free[2] + 0.1, "{slow:?} {free:?}");
    }

    #[test]
    fn speed_grows_with_the_clock_and_drops_less_than_it(product in product(), memory_bound in 0.0..=1.0f64) {
        let clocks = (product.clocks.min as u32)..=(product.clocks.max as u32);
        let mut before = 0.0;
        for clock in clocks.step_by(30) {
            let speed = product.speed(MegaHertz(clock), memory_bound);
            let share = f64::from(clock) / product.clocks.max;
            prop_assert!(speed >= before && speed >= share - 1e-9 && speed <= 1.0 + 1e-9, "{speed} at {clock}");
            before = speed;
        }
    }
}

#[test]
fn at_the_highest_clock_the_speed_is_exactly_one() {
    for product in PRODUCTS {
        let mut gpu = gpu(product, 20.0);
        assert_eq!(gpu.speed(), 1.0);
        run(&mut gpu, 60, Work { busy: 0.3, memory_bound: 0.6 });
        assert_eq!(gpu.clock(), MegaHertz(product.clocks.max as u32));
        assert_eq!((gpu.speed(), gpu.speed_for(0.3)), (1.0, 1.0));
        assert_eq!(gpu.throttle_reasons(), ClockReasons(0));
    }
}

#[test]
fn the_software_slowdown_does_not_depend_on_the_length_of_steps() {
    for product in PRODUCTS.map(with_heatproof_memory) {
        let mut short = gpu(product, 60.0);
        let mut long = gpu(product, 60.0);
        let mut slowest = f64::MAX;
        for _ in 0..300 {
            (0..20).for_each(|_| _ = short.step(0.05, FULL));
            long.step(1.0, FULL);
            let apart = f64::from(short.clock().0.abs_diff(long.clock().0));
            assert!(apart < 0.05 * product.clocks.max, "{}: {} {}", product.key, short.clock(), long.clock());
            slowest = slowest.min(long.speed());
        }

        assert!(slowest < 0.97, "{}: it was never throttled", product.key);
    }
}

/// Heats the air by a tenth of a degree at a time until `is_reached`; returns the die's temperature just before and
/// after.
fn die_before_and_after(
    gpu: &mut ThermalModel,
    work: Work,
    is_reached: impl Fn(&ThermalModel) -> bool,
) -> (f64, f64) {
    for tenth in 0..20_000 {
        let before = gpu.die_temperature();
        gpu.set_airflow(Airflow { inlet: 20.0 + 0.1 * f64::from(tenth), fans: 1.0 });
        gpu.step(0.25, work);
        if is_reached(gpu) {
            return (before, gpu.die_temperature());
        }
    }
    panic!("never: {:?}", gpu.true_state());
}

#[test]
fn the_software_slowdown_begins_above_the_operating_limit_and_ends_below_it() {
    for product in PRODUCTS.map(with_heatproof_memory) {
        let mut gpu = gpu(product, 20.0);
        let work = Work { busy: 1.0, memory_bound: 0.0 };
        let is_throttled =
            |gpu: &ThermalModel| gpu.throttle_reasons().contains_any(ClockReasons::SOFTWARE_THERMAL);
        let (before, after) = die_before_and_after(&mut gpu, work, is_throttled);
        let limit = product.limits.operating;
        assert!(before > limit && before < limit + 1.0, "{}: {before} {after}", product.key);

        gpu.set_airflow(Airflow::default());
        let seconds = (0..600).find(|_| {
            gpu.step(1.0, work);
            !is_throttled(&gpu)
        });
        assert!(seconds.is_some_and(|seconds| seconds > 2), "the clock rises slowly: {seconds:?}");
        assert!(gpu.die_temperature() < limit - 2.0);
    }
}

#[test]
fn the_hardware_slowdown_begins_exactly_at_its_limit_and_ends_five_degrees_below() {
    for product in PRODUCTS.map(with_heatproof_memory) {
        let mut gpu = gpu(product, 20.0);
        let is_halved =
            |gpu: &ThermalModel| gpu.throttle_reasons().contains_any(ClockReasons::HARDWARE_THERMAL);
        let (before, _) = die_before_and_after(&mut gpu, FULL, is_halved);
        assert!(before >= product.limits.slowdown, "{}: {before}", product.key);
        assert!(gpu.throttle_reasons().contains_any(ClockReasons::HARDWARE_SLOWDOWN));
        assert!(f64::from(gpu.clock().0) <= product.clocks.max / 2.0, "{}", gpu.clock());

        gpu.set_airflow(Airflow::default());
        let mut at_release = 0.0;
        while is_halved(&gpu) {
            at_release = gpu.die_temperature();
            gpu.step(0.05, FULL);
        }

        assert!(at_release < product.limits.slowdown - 5.0, "{}: {at_release}", product.key);
    }
}

#[test]
fn below_the_slowdown_limit_the_clock_is_never_halved() {
    for product in PRODUCTS.map(with_heatproof_memory) {
        let mut gpu = gpu(product, 20.0);
        for tenth in 0..20_000 {
            gpu.set_airflow(Airflow { inlet: 20.0 + 0.1 * f64::from(tenth), fans: 1.0 });
            let before = gpu.die_temperature();
            gpu.step(0.25, FULL);
            let halved = gpu.throttle_reasons().contains_any(ClockReasons::HARDWARE_THERMAL);
            assert_eq!(halved, before >= product.limits.slowdown, "{}: {before}", product.key);

            if halved {
                break;
            }
        }
    }
}

#[test]
fn each_cause_has_its_own_throttle_reasons() {
    let reasons = |change: &dyn Fn(&mut ThermalModel), work| {
        let mut gpu = gpu(H100_SXM, 20.0);
        change(&mut gpu);
        run(&mut gpu, 30, work);
        gpu.throttle_reasons()
    };

    let half = Work { busy: 0.5, memory_bound: 0.5 };
    let brake = ClockReasons::POWER_BRAKE.union(ClockReasons::HARDWARE_SLOWDOWN);
    assert_eq!(reasons(&|_| (), half), ClockReasons(0));
    assert_eq!(reasons(&|_| (), Work::IDLE), ClockReasons::IDLE);
    assert_eq!(reasons(&|_| (), Work { busy: 1.0, memory_bound: 0.0 }), ClockReasons::POWER_CAP);
    assert_eq!(reasons(&|gpu| gpu.set_clock_limit(Some(MegaHertz(1200))), half), ClockReasons::REQUESTED);
    assert_eq!(reasons(&|gpu| gpu.inject_fault(GpuFault::PowerBrake), half), brake);
}

#[test]
fn a_clock_limit_can_be_released() {
    let mut gpu = gpu(H100_SXM, 20.0);
    gpu.set_clock_limit(Some(MegaHertz(900)));
    run(&mut gpu, 5, FULL);
    assert_eq!((gpu.clock(), gpu.clock_limit()), (MegaHertz(900), Some(MegaHertz(900))));

    gpu.set_clock_limit(None);
    gpu.step(1.0, Work { busy: 0.5, ..FULL });
    assert_eq!((gpu.clock(), gpu.clock_limit()), (MegaHertz(1980), None));
}

#[test]
fn a_gpu_that_overheats_turns_itself_off_until_a_power_cycle() {
    let mut gpu = gpu(H100_SXM, 25.0);
    gpu.inject_fault(GpuFault::FailedFan);
    gpu.set_airflow(Airflow { inlet: 90.0, fans: 1.0 });
    run(&mut gpu, SETTLED, FULL);
    assert!(gpu.true_state().turned_off && gpu.speed() == 0.0 && gpu.power() == 0.0);

    gpu.clear_fault(GpuFault::FailedFan);
    gpu.set_airflow(Airflow::default());
    run(&mut gpu, SETTLED, FULL);
    assert!(gpu.true_state().turned_off && gpu.die_temperature() < 26.0, "{:?}", gpu.true_state());

    gpu.power_cycle();
    run(&mut gpu, 5, FULL);
    assert!(!gpu.true_state().turned_off && gpu.speed() > 0.5);
}
