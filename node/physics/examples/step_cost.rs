//! Measures the time of a one-second step under changing loads, in cool and in hot air.
//!
//! `cargo run --release -p helixflow-physics --example step_cost`
#![expect(clippy::disallowed_methods, clippy::print_stdout, reason = "a benchmark that prints its result")]

use std::time::Instant;

use helixflow_physics::{Airflow, PRODUCTS, ThermalModel, Work};

const STEPS: u32 = 2_000_000;

fn main() {
    for product in PRODUCTS {
        for (name, inlet, fans) in [("cool", 22.0, 1.0), ("hot", 45.0, 0.5)] {
            let mut gpu = ThermalModel::new(product, Airflow { inlet, fans }, 1);
            let mut work = 0.0;
            let mut hottest = f64::MIN;
            let mut thermal = 0.0;
            let mut capped = 0.0;
            let start = Instant::now();

            for step in 0..STEPS {
                let busy = 0.7 + 0.3 * f64::from(step % 7) / 6.0;
                let totals = gpu.step(1.0, Work { busy, memory_bound: 0.5 });
                work += totals.work;
                thermal += totals.thermal;
                capped += totals.power_cap;
                hottest = hottest.max(gpu.die_temperature());
            }

            let nanoseconds = start.elapsed().as_nanos() / u128::from(STEPS);
            let share = |seconds: f64| 100.0 * seconds / f64::from(STEPS);
            println!(
                "{:8} {name}: {nanoseconds} ns a step; hottest {hottest:.1} °C, work {:.2}, thermal {:.0} %, power cap {:.0} %",
                product.key,
                work / f64::from(STEPS),
                share(thermal),
                share(capped),
            );
        }
    }
}
