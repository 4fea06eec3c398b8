//! Tests of simulated sensor readings.

use helixflow_base::{MilliCelsius, SensorValue};
use helixflow_physics::{H100_SXM, L4, PRODUCTS, Parameters, Work};
use proptest::prelude::*;

use crate::loads::{gpu, product, run, work};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_reading_is_in_whole_degrees_and_close_to_the_true_temperature(product in product(), work in work(), inlet in 10.0..45.0f64) {
        let mut gpu = gpu(product, inlet);
        for _ in 0..60 {
            gpu.step(1.0, work);
            let reading = gpu.reading().unwrap();
            let core = reading.core.live().unwrap();
            prop_assert_eq!(core.0 % 1000, 0);
            prop_assert!((f64::from(core.0) / 1000.0 - gpu.die_temperature()).abs() < 1.0, "{} {}", core, gpu.die_temperature());

            let power = f64::from(reading.power.live().unwrap().0) / 1000.0;
            prop_assert!((power - gpu.power()).abs() <= 0.02 * gpu.power() + 0.1, "{} {}", power, gpu.power());
            prop_assert_eq!(reading.core_clock.live(), Some(gpu.clock()));
            prop_assert_eq!(reading.reasons.live(), Some(gpu.throttle_reasons()));
        }
    }
}

#[test]
fn a_gpu_reports_the_sensors_of_its_product() {
    let [h100, _, l4, mi300x] = PRODUCTS.map(|product| gpu(product, 25.0).reading().unwrap());
    assert!(h100.memory.live().is_some() && h100.margin.live().is_some());
    assert_eq!((l4.memory, L4.limits().memory), (SensorValue::Unsupported, None));
    assert_eq!((mi300x.margin, mi300x.remapping), (SensorValue::Unsupported, SensorValue::Unsupported));
    assert_eq!(h100.fan, SensorValue::Unsupported, "the fans are the machine's");

    let limit = H100_SXM.limits().operating.unwrap();
    assert_eq!(h100.margin.live().unwrap().0 + h100.core.live().unwrap().0, limit.0);
    assert_eq!(limit, MilliCelsius(87_000));
}

#[test]
fn noise_changes_over_time_but_not_between_two_readings_at_once() {
    let mut gpu = gpu(H100_SXM, 25.0);
    run(&mut gpu, 1_800, Work { busy: 0.5, memory_bound: 0.5 });
    assert_eq!(gpu.reading(), gpu.reading());

    let powers: Vec<_> = (0..20)
        .map(|_| {
            gpu.step(1.0, Work { busy: 0.5, memory_bound: 0.5 });
            gpu.reading().unwrap().power
        })
        .collect();
    assert!(powers.windows(2).any(|pair| pair[0] != pair[1]), "{powers:?}");
}

#[test]
fn products_are_found_by_name() {
    for product in PRODUCTS {
        assert_eq!(Parameters::by_name(&product.key.to_uppercase()), Some(product));
        let steps = (product.clocks.max - product.clocks.min) / product.clocks.step;
        assert_eq!(steps.fract(), 0.0, "{}: the highest clock is not a whole number of steps", product.key);
        let limits = &product.limits;
        assert!(limits.operating < limits.slowdown && limits.slowdown < limits.shutdown, "{}", product.key);
    }
    assert_eq!(Parameters::by_name("h200"), None);
}
