//! The CPU time of picking one of ten thousand replicas, which every request does once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use helixflow_env::{Randomness, SeededRandom};
use helixflow_model::{ModelId, NodeId, NodeReport, NumericsClass, Region, ReplicaId, ShardReport};
use helixflow_policy::routing::{InFlight, PickContext, RoutingTable, TimedReport, pick};
use helixflow_policy::state::ClusterState;
use rustix::time::{ClockId, clock_gettime};

const REPLICAS: u64 = 10_000;
const PICKS: usize = 2000;
/// The pause between two picks: the caches have forgotten the table then, as they have for real requests.
const PAUSE: Duration = Duration::from_micros(500);

/// Returns the 99th percentile in microseconds.
pub(crate) fn p99() -> Result<f64> {
    let model = ModelId::new("m")?;
    let region = Region::new("r")?;
    let reports: BTreeMap<_, _> =
        (1..=REPLICAS).map(|id| (NodeId(id), report(id, &model, &region))).collect();
    let table = RoutingTable::build(&ClusterState::default(), &reports, |_, _| 0);

    let random = SeededRandom::new(1);
    let mut times = Vec::new();
    for _ in 0..PICKS {
        std::thread::sleep(PAUSE);
        let context = PickContext::new(&region, random.next_u64());
        let before = cpu_micros();
        std::hint::black_box(pick(&table, &model, None, &context, |_| InFlight::default())?);
        times.push(cpu_micros() - before);
    }

    times.sort_by(f64::total_cmp);
    times.get(PICKS * 99 / 100).copied().context("too few picks")
}

fn report(id: u64, model: &ModelId, region: &Region) -> TimedReport {
    let replica = ShardReport {
        numerics: NumericsClass(String::new()),
        ..ShardReport::fixture(model.clone(), ReplicaId(id))
    };

    let report = NodeReport {
        advertise: format!("node-{id}:50051"),
        replicas: vec![replica],
        ..NodeReport::fixture(NodeId(id), region.clone())
    };
    TimedReport { report: Arc::new(report), age: Duration::ZERO }
}

fn cpu_micros() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}
