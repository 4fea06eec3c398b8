//! Tests of the thermal model: monotonic, bounded, energy-conserving, and independent of the step size.

use helixflow_physics::{Airflow, H100_SXM, PRODUCTS, ThermalModel, Work};
use proptest::prelude::*;

use crate::loads::{SETTLED, gpu, product, run, work};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn more_work_never_leaves_a_gpu_cooler(product in product(), work in work(), less in 0.0..=1.0f64, inlet in 10.0..35.0f64) {
        let mut hot = gpu(product, inlet);
        let mut cool = gpu(product, inlet);
        run(&mut hot, SETTLED, work);
        run(&mut cool, SETTLED, Work { busy: work.busy * less, ..work });
        // Half a degree: both may be throttled at the same limit, each at its own clock.
        prop_assert!(hot.die_temperature() >= cool.die_temperature() - 0.5, "{} {}", hot.die_temperature(), cool.die_temperature());
    }

    #[test]
    fn warmer_air_never_leaves_a_gpu_cooler(product in product(), work in work(), inlet in 10.0..35.0f64, more in 0.0..15.0f64) {
        let mut warm = gpu(product, inlet + more);
        let mut cool = gpu(product, inlet);
        run(&mut warm, SETTLED, work);
        run(&mut cool, SETTLED, work);
        prop_assert!(warm.die_temperature() >= cool.die_temperature() - 0.5, "{} {}", warm.die_temperature(), cool.die_temperature());
    }

    #[test]
    fn temperatures_stay_between_the_air_and_what_the_power_allows(
        product in product(), loads in prop::collection::vec(work(), 1..40), inlet in 10.0..45.0f64, seconds in 0.01..5.0f64,
    ) {
        let mut gpu = gpu(product, inlet);
        let power = &product.power;

        // Full work at the highest clock, with leakage at the shutdown temperature, through the whole path.
        let most = power.other + power.core + power.memory_idle + power.memory_busy + 3.0 * power.leakage;
        let path = product.thermal.die.resistance + product.thermal.sink.resistance / product.cooling.passive;
        for work in loads {
            gpu.step(seconds, work);
            let truth = gpu.true_state();
            // Idle memory lags behind a heat sink that the die warms, so it is only warmer than the air.
            prop_assert!(truth.sink >= inlet - 1e-9 && truth.die >= truth.sink - 1e-9 && truth.memory >= inlet - 1e-9, "{truth:?}");
            prop_assert!(truth.die <= inlet + most * path, "{truth:?}");
        }
    }

    #[test]
    fn in_equilibrium_a_gpu_emits_as_much_heat_as_it_draws_power(product in product(), work in work(), inlet in 10.0..30.0f64) {
        let mut gpu = gpu(product, inlet);
        run(&mut gpu, SETTLED, work);

        // At a limit the clock alternates between steps, so the power of one moment says little.
        let mut emitted = 0.0;
        let mut drawn = 0.0;
        let cooling = product.cooling;
        for _ in 0..300 {
            drawn += gpu.step(1.0, work).joules;
            let truth = gpu.true_state();
            let air = (cooling.passive + (1.0 - cooling.passive) * truth.fan) / product.thermal.sink.resistance;
            emitted += air * (truth.sink - inlet);
        }

        prop_assert!((emitted - drawn).abs() < 0.01 * drawn, "{emitted} J are emitted and {drawn} J drawn, {:?}", gpu.true_state());
    }

    #[test]
    fn steps_of_a_tenth_of_a_second_and_of_a_second_give_the_same_result(product in product(), loads in prop::collection::vec(work(), 1..60), inlet in 15.0..45.0f64) {
        let mut fine = gpu(product, inlet);
        let mut coarse = gpu(product, inlet);
        let mut fine_work = 0.0;
        let mut coarse_work = 0.0;
        for work in loads {
            (0..10).for_each(|_| fine_work += fine.step(0.1, work).work);
            coarse_work += coarse.step(1.0, work).work;
            prop_assert!((fine.die_temperature() - coarse.die_temperature()).abs() < 0.25, "{} {}", fine.die_temperature(), coarse.die_temperature());
            prop_assert!((fine.true_state().memory - coarse.true_state().memory).abs() < 0.25, "{} {}", fine.true_state().memory, coarse.true_state().memory);
        }

        prop_assert!((fine_work - coarse_work).abs() <= 0.01 * coarse_work.max(1.0), "{fine_work} {coarse_work}");
    }

    #[test]
    fn the_same_seed_gives_the_same_run(product in product(), seed: u64, loads in prop::collection::vec(work(), 1..40)) {
        let airflow = Airflow::default();
        let mut one = ThermalModel::new(product, airflow, seed);
        let mut other = ThermalModel::new(product, airflow, seed);
        for work in loads {
            prop_assert_eq!(one.step(0.7, work), other.step(0.7, work));
            prop_assert_eq!(one.reading(), other.reading());
        }
    }
}

#[test]
fn a_long_step_equals_many_short_ones() {
    for product in PRODUCTS {
        let mut one = gpu(product, 25.0);
        let mut many = gpu(product, 25.0);
        let work = Work { busy: 0.9, memory_bound: 0.5 };
        let whole = one.step(600.0, work);
        let parts: f64 = (0..600).map(|_| many.step(1.0, work).joules).sum();
        assert!((whole.joules - parts).abs() < 1e-6 * parts, "{} {parts}", whole.joules);
        assert!((whole.seconds - 600.0).abs() < 1e-6);
    }
}

#[test]
fn a_new_gpu_is_in_equilibrium() {
    for product in PRODUCTS {
        let mut gpu = gpu(product, 25.0);
        let before = gpu.true_state();
        run(&mut gpu, SETTLED, Work::IDLE);
        assert!(
            (gpu.die_temperature() - before.die).abs() < 0.1,
            "{}: {before:?}, then {:?}",
            product.key,
            gpu.true_state()
        );
    }
}

#[test]
fn at_the_power_limit_in_cool_air_every_product_has_a_plausible_temperature() {
    for product in PRODUCTS {
        let mut gpu = gpu(product, 25.0);
        let totals = run(&mut gpu, SETTLED, Work { busy: 1.0, memory_bound: 0.0 });
        assert!(totals.power_cap > 0.0, "{}: {:?}", product.key, gpu.true_state());
        assert!((58.0..82.0).contains(&gpu.die_temperature()), "{}: {:?}", product.key, gpu.true_state());
        println!("{:8} {:?} {}", product.key, gpu.true_state(), gpu.clock());
    }
}

#[test]
fn idle_power_matches_the_product() {
    for (product, watts) in PRODUCTS.into_iter().zip([70.0, 55.0, 13.0, 140.0]) {
        let gpu = gpu(product, 25.0);
        assert!((gpu.power() / watts - 1.0).abs() < 0.15, "{}: {} W", product.key, gpu.power());
    }
}

#[test]
fn gpus_of_one_product_differ_a_little_by_their_seed() {
    let work = Work { busy: 1.0, memory_bound: 0.5 };
    let hottest: Vec<f64> = (0..64)
        .map(|seed| {
            let mut gpu = gpu(H100_SXM.varied(seed), 25.0);
            run(&mut gpu, 600, work);
            gpu.die_temperature()
        })
        .collect();
    let spread =
        hottest.iter().copied().fold(f64::MIN, f64::max) - hottest.iter().copied().fold(f64::MAX, f64::min);
    assert!((0.5..8.0).contains(&spread), "{spread} degrees");
}

#[test]
fn values_that_are_not_finite_are_harmless() {
    let mut gpu = gpu(H100_SXM, 25.0);
    gpu.step(f64::NAN, Work { busy: f64::NAN, memory_bound: f64::INFINITY });
    gpu.step(-1.0, Work { busy: 7.0, memory_bound: -3.0 });
    gpu.set_airflow(Airflow { inlet: f64::NAN, fans: 1.0 });
    gpu.step(10.0, Work { busy: f64::INFINITY, memory_bound: f64::NAN });
    assert!(gpu.die_temperature().is_finite() && gpu.die_temperature() < 87.0, "{:?}", gpu.true_state());
}

#[test]
fn a_die_follows_its_load_within_a_quarter_of_a_second() {
    // A real A100 that serves at about 330 W cools by 6 K in that time.
    let mut gpu = gpu(helixflow_physics::A100_SXM, 25.0);
    run(&mut gpu, SETTLED, Work { busy: 1.0, memory_bound: 0.6 });

    let serving = gpu.die_temperature();
    gpu.step(0.25, Work::IDLE);
    let fall = serving - gpu.die_temperature();
    assert!((5.0..8.0).contains(&fall), "it has cooled by {fall} K");
}
