//! Without requests, no process of a cluster uses 1 % of a core.
//!
//! The limit applies to the optimised build, which `make verify-idle` measures over 60 seconds. `make test` runs a short
//! sample of the unoptimised build, which uses about 3 %: it only detects changes that multiply the wake-ups of a process.
#![expect(clippy::disallowed_methods, reason = "a test measures real processes in real time")]

use std::time::Duration;

use anyhow::Result;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::usage::{ProcessUsage, window};
use helixflow_tests::{binary, is_optimised};

/// The maximum CPU usage of a process, as a share of one core.
const LIMIT: f64 = 0.01;
/// The same for the unoptimised build, on a machine that also runs other tests.
const UNOPTIMISED_LIMIT: f64 = 0.10;
/// The time between the start of the cluster and the measurement, so that start-up work does not count.
const SETTLE_TIME: Duration = Duration::from_secs(3);

#[test]
fn an_idle_process_uses_less_than_its_limit() -> Result<()> {
    let cluster = TestCluster::start(&[])?;
    std::thread::sleep(SETTLE_TIME);
    let usage = ProcessUsage::begin(&cluster.record()?)?;
    std::thread::sleep(window());

    let shares = usage.shares()?;
    let limit = if is_optimised(&binary()?) { LIMIT } else { UNOPTIMISED_LIMIT };
    for (id, share) in &shares {
        println!("{id}: {:.2} % of a core over {:?}", share * 100.0, window());
    }

    for (id, share) in shares {
        assert!(
            share < limit,
            "{id} used {:.2} % of a core, at most {:.0} % is allowed",
            share * 100.0,
            limit * 100.0
        );
    }

    Ok(())
}
