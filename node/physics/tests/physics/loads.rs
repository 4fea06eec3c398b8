//! GPUs and loads for property tests.

use helixflow_physics::{Airflow, PRODUCTS, Parameters, StepTotals, ThermalModel, Work};
use proptest::prelude::{Just, Strategy, prop_oneof};

/// Seconds in which the slowest heat sink reaches its equilibrium without fans.
pub(crate) const SETTLED: u32 = 1_800;

pub(crate) fn product() -> impl Strategy<Value = Parameters> {
    PRODUCTS
        .map(Just)
        .into_iter()
        .fold(Just(PRODUCTS[0]).boxed(), |all, product| prop_oneof![all, product].boxed())
}

pub(crate) fn work() -> impl Strategy<Value = Work> {
    (0.0..=1.0, 0.0..=1.0).prop_map(|(busy, memory_bound)| Work { busy, memory_bound })
}

pub(crate) fn gpu(product: Parameters, inlet: f64) -> ThermalModel {
    ThermalModel::new(product, Airflow { inlet, fans: 1.0 }, 7)
}

/// Runs the GPU in steps of one second; returns the totals of the last.
pub(crate) fn run(gpu: &mut ThermalModel, seconds: u32, work: Work) -> StepTotals {
    let mut last = StepTotals::default();
    (0..seconds).for_each(|_| last = gpu.step(1.0, work));
    last
}

/// Returns the highest temperature of the die in this many seconds.
pub(crate) fn peak(gpu: &mut ThermalModel, seconds: u32, work: Work) -> f64 {
    (0..seconds).fold(gpu.die_temperature(), |peak, _| {
        gpu.step(1.0, work);
        peak.max(gpu.die_temperature())
    })
}

/// Returns the product with memory that is never too hot, to test the die's limits alone.
pub(crate) fn with_heatproof_memory(mut product: Parameters) -> Parameters {
    product.limits.memory = 1_000.0;
    product.limits.memory_shutdown = 1_000.0;
    product
}
