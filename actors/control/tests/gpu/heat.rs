//! Tests of the thermal governor on hot GPUs: it stays below the limit wherever physics permits, with little
//! oscillation and at little cost.

use std::f64::consts::TAU;

use helixflow_model::{Band, ClockControl, SchedulingState};
use helixflow_physics::{A100_SXM, Airflow, GpuFault, H100_SXM, PRODUCTS, Parameters, ThermalModel};
use proptest::prelude::*;

use crate::plant::{Design, Plant, SLOWDOWN};
use crate::rig::{Product, Rig, SimulatedGpu};

/// The most changes of band in an hour; the tests of `thermal/bands.rs` derive it.
const BAND_CHANGES_AN_HOUR: usize = 30;

/// The most changes of the clock's direction in an hour: a rise begins 15 s after a step down at the earliest.
const REVERSALS_AN_HOUR: usize = 2 * 3600 / 15;

/// A simulated product in air of this inlet; `seed` varies the GPU and its sensors' noise.
fn product(parameters: Parameters, inlet: f64, memory_bound: f64, seed: u64) -> Product {
    let gpu = ThermalModel::new(parameters.varied(seed), Airflow { inlet, fans: 1.0 }, seed);
    Product::new(gpu, memory_bound)
}

/// Returns whether a GPU stays below its limits at its lowest clock, with some degrees to spare for the rounding of
/// its sensors.
fn physics_permits(mut product: Product, inlet: f64) -> bool {
    product.gpu.set_clock_limit(product.limits().min_clock);
    product.set_inlet(inlet);
    product.advance(std::time::Duration::from_secs(1200), 1.0);
    let limits = product.gpu.parameters().limits;
    product.gpu.die_temperature() < limits.operating - 4.0
        && product.gpu.true_state().memory < limits.memory - 4.0
}

/// Alternates between full work and the share `rest`, for `seconds` each.
fn bursts(seconds: f64, rest: f64) -> impl Fn(f64) -> f64 {
    move |at| if ((at / seconds) as u64).is_multiple_of(2) { 1.0 } else { rest }
}

#[test]
fn an_overheated_aisle_throttles_only_gpus_without_a_governor() {
    for parameters in PRODUCTS {
        let throttled = [ClockControl::MonitorOnly, ClockControl::Governed].map(|control| {
            let mut rig = Rig::new(product(parameters, 50.0, 0.5, 3), control);
            rig.run(1800.0, |_| 1.0, |at| 50.0 + 6.0 * (at / 600.0 * TAU).sin()).throttled
        });
        let [alone, governed] = throttled;
        assert!(alone > 60.0, "{}: {alone} s throttled is too little for a comparison", parameters.key);
        assert!(governed < 0.01 * alone, "{}: {governed} s throttled of {alone} s alone", parameters.key);
    }
}

#[test]
fn a_gpu_that_only_its_firmware_holds_at_the_limit_is_hot_and_keeps_its_shards() {
    for parameters in PRODUCTS {
        let product = product(parameters, 54.0, 0.6, 5);
        let record = Rig::new(product, ClockControl::MonitorOnly).run(3600.0, |_| 1.0, |_| 54.0);
        let assessment = record.outcome.unwrap().assessment;
        assert!(record.throttled > 600.0, "{}: {} s throttled", parameters.key, record.throttled);
        assert!(record.bands.iter().all(|band| *band < Band::Critical), "{}", parameters.key);
        assert_eq!(
            (assessment.band, assessment.scheduling),
            (Band::Hot, SchedulingState::Cordoned),
            "{}",
            parameters.key
        );
    }
}

#[test]
fn the_governor_costs_little_speed_compared_with_throttling() {
    for parameters in PRODUCTS {
        let speed = [ClockControl::MonitorOnly, ClockControl::Governed].map(|control| {
            Rig::new(product(parameters, 46.0, 0.6, 5), control).run(1800.0, |_| 1.0, |_| 46.0).speed
        });
        let [alone, governed] = speed;
        assert!(governed > 0.95 * alone, "{}: {governed} of {alone}", parameters.key);
    }
}

#[test]
fn a_cool_gpu_gets_no_orders() {
    let mut rig = Rig::new(product(H100_SXM, 25.0, 0.5, 1), ClockControl::Governed);
    let record = rig.run(1800.0, bursts(30.0, 0.0), |_| 25.0);
    assert_eq!(record.orders, 0);

    let assessment = record.outcome.unwrap().assessment;
    assert_eq!(
        (assessment.band, assessment.scheduling, assessment.speed.0),
        (Band::Cool, SchedulingState::Active, 1000)
    );
}

/// Returns work that bursts to its full size for `length` seconds in each `period`, as prefills do between decoding.
fn prefills(length: f64, period: f64) -> impl Fn(f64) -> f64 {
    move |at| if at % period < length { 1.0 } else { 0.6 }
}

/// Returns the air in which this work, without a governor, heats the die to a peak some degrees below its limit.
fn inlet_for_peak(parameters: Parameters, work: &impl Fn(f64) -> f64, below: f64) -> f64 {
    let mut inlet = 35.0;
    for _ in 0..6 {
        let mut gpu = product(parameters, inlet, 0.2, 7);
        let mut peak = f64::MIN;
        for tenth in 0..4000 {
            gpu.advance(std::time::Duration::from_millis(100), work(f64::from(tenth) / 10.0));
            peak = peak.max(gpu.die());
        }

        inlet += parameters.limits.operating - below - peak;
    }

    inlet
}

#[test]
fn bursts_that_peak_a_few_degrees_below_the_limit_cost_little_clock() {
    for parameters in [H100_SXM, A100_SXM] {
        for (length, period) in [(0.25, 1.0), (0.25, 2.0), (0.5, 5.0), (2.0, 10.0), (10.0, 60.0)] {
            let work = prefills(length, period);
            let inlet = inlet_for_peak(parameters, &work, 3.0);

            let [free, governed] = [ClockControl::MonitorOnly, ClockControl::Governed].map(|control| {
                Rig::new(product(parameters, inlet, 0.2, 7), control).run(900.0, &work, |_| inlet)
            });
            let loss = 1.0 - governed.mean_clock / free.mean_clock;

            let case = format!("{}, {length} s in {period} s, air of {inlet:.0} °C", parameters.key);
            println!(
                "{case}: peak {:.1} °C, {:.2} % of the clock lost",
                free.highest_temperature,
                loss * 100.0
            );
            assert!(loss <= 0.02, "{case}: {loss} of the clock is lost");
            assert!(governed.throttled == 0.0, "{case}: {} s throttled", governed.throttled);
        }
    }
}

#[test]
fn bursts_that_would_cross_the_limit_do_not_throttle() {
    for (length, period) in [(0.25, 2.0), (2.0, 10.0), (10.0, 60.0)] {
        let work = prefills(length, period);
        let inlet = inlet_for_peak(H100_SXM, &work, 3.0) + 8.0;

        let [free, governed] = [ClockControl::MonitorOnly, ClockControl::Governed]
            .map(|control| Rig::new(product(H100_SXM, inlet, 0.2, 7), control).run(900.0, &work, |_| inlet));
        assert!(free.throttled > 10.0, "{length} s in {period} s: too little heat for a comparison");
        assert!(governed.throttled == 0.0, "{length} s in {period} s: {} s throttled", governed.throttled);
    }
}

#[test]
fn the_limit_is_released_once_the_gpu_is_cool() {
    let mut rig = Rig::new(Plant::new(Design::DATACENTER, 50.0), ClockControl::Governed);
    let hot = rig.run(900.0, |_| 1.0, |_| 50.0);
    assert!(hot.outcome.unwrap().assessment.target_clock.is_some());
    let cool = rig.run(600.0, |_| 1.0, |_| 22.0);
    let assessment = cool.outcome.unwrap().assessment;
    assert_eq!((assessment.target_clock, assessment.speed.0), (None, 1000));
}

#[test]
fn a_failed_fan_lowers_the_clock_before_the_gpu_throttles() {
    let mut rig = Rig::new(product(H100_SXM, 25.0, 0.5, 9), ClockControl::Governed);
    rig.run(600.0, |_| 1.0, |_| 25.0);
    rig.plant.gpu.inject_fault(GpuFault::FailedFan);
    let record = rig.run(900.0, |_| 1.0, |_| 25.0);
    assert!(record.throttled < 1.0, "{} s throttled", record.throttled);
    assert!(record.outcome.unwrap().assessment.speed.0 < 900);
}

#[test]
fn hot_memory_under_a_cool_core_is_governed_too() {
    let mut rig = Rig::new(product(H100_SXM, 30.0, 0.7, 9), ClockControl::Governed);
    rig.run(300.0, |_| 1.0, |_| 30.0);
    rig.plant.gpu.inject_fault(GpuFault::HotMemory);

    let record = rig.run(1200.0, |_| 1.0, |_| 30.0);
    let limits = rig.plant.gpu.parameters().limits;
    let assessment = record.outcome.unwrap().assessment;
    assert!(rig.plant.gpu.die_temperature() < limits.operating - 10.0, "the core is not cool");

    let governed = assessment.target_clock.is_some() || assessment.band >= Band::Warm;
    assert!(governed && record.halved == 0.0, "{assessment:?}");
}

#[test]
fn without_power_clock_or_utilization_the_temperature_alone_keeps_a_gpu_below_the_slowdown() {
    let alterations: [fn(&mut helixflow_model::GpuReading); 2] = [
        |reading| reading.power = helixflow_model::SensorValue::Unsupported,
        |reading| {
            reading.power = helixflow_model::SensorValue::Unsupported;
            reading.core_clock = helixflow_model::SensorValue::Unsupported;
            reading.utilization = helixflow_model::SensorValue::Unsupported;
            reading.reasons = helixflow_model::SensorValue::Unsupported;
        },
    ];

    for alter_reading in alterations {
        let mut rig = Rig::new(Plant::new(Design::DATACENTER, 50.0), ClockControl::Governed);
        rig.alter_reading = alter_reading;
        let record = rig.run(3600.0, bursts(120.0, 0.3), |at| 45.0 + 6.0 * (at / 900.0 * TAU).sin());
        assert!(record.highest_temperature < SLOWDOWN && record.throttled < 36.0, "{} s", record.throttled);
        assert!(record.speed > 0.6, "{}", record.speed);
    }
}

/// Work and inlet temperature that oscillate.
#[derive(Clone, Copy, Debug)]
struct Oscillation {
    inlet: f64,
    by: f64,
    period: f64,
    burst: f64,
    rest: f64,
}

fn oscillations() -> impl Strategy<Value = Oscillation> {
    (15f64..52.0, 0f64..12.0, 60f64..1800.0, 5f64..300.0, 0f64..1.0)
        .prop_map(|(inlet, by, period, burst, rest)| Oscillation { inlet, by, period, burst, rest })
}

fn designs() -> impl Strategy<Value = Design> {
    (60f64..1000.0, 8f64..32.0, 15f64..38.0, 1.5f64..10.0, 20f64..150.0, 0f64..1.0, any::<u64>()).prop_map(
        |(watts, die_rise, sink_rise, die_seconds, sink_seconds, linear, seed)| Design {
            watts,
            die_rise,
            sink_rise,
            die_seconds,
            sink_seconds,
            linear,
            seed,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// Also holds the bounds on changes of band and of the clock's direction.
    #[test]
    fn products_stay_under_the_slowdown_wherever_physics_permits(
        which in 0usize..PRODUCTS.len(), oscillation in oscillations(), memory_bound in 0.1f64..0.9, seed: u64,
    ) {
        let product = product(PRODUCTS[which], oscillation.inlet, memory_bound, seed);
        prop_assume!(physics_permits(product.clone(), oscillation.inlet + oscillation.by));
        let mut rig = Rig::new(product, ClockControl::Governed);
        let inlet = |at: f64| oscillation.inlet + oscillation.by * (at / oscillation.period * TAU).sin();
        let record = rig.run(3600.0, bursts(oscillation.burst, oscillation.rest), inlet);
        prop_assert!(record.halved == 0.0 && record.throttled < 18.0, "{} s throttled", record.throttled);
        prop_assert!(record.band_changes() <= BAND_CHANGES_AN_HOUR && record.reversals <= REVERSALS_AN_HOUR);
    }

    #[test]
    fn gpus_of_other_designs_stay_under_the_slowdown_wherever_physics_permits(
        design in designs(), oscillation in oscillations(),
    ) {
        let plant = Plant::new(design, oscillation.inlet);
        prop_assume!(plant.coolest(oscillation.inlet + oscillation.by) < SLOWDOWN - 6.0);
        let mut rig = Rig::new(plant, ClockControl::Governed);
        let inlet = |at: f64| oscillation.inlet + oscillation.by * (at / oscillation.period * TAU).sin();
        let record = rig.run(3600.0, bursts(oscillation.burst, oscillation.rest), inlet);
        prop_assert!(record.halved == 0.0 && record.throttled < 18.0, "{} s throttled", record.throttled);
        prop_assert!(record.band_changes() <= BAND_CHANGES_AN_HOUR && record.reversals <= REVERSALS_AN_HOUR);
    }
}
