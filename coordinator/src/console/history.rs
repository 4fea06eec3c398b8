//! The last hour of the fleet's queues, temperature and power, sampled from the nodes' reports and kept in memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_gateway::telemetry::NodeReports;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_secs(10);
const MAX_SAMPLES: usize = 360;

/// The fleet at one moment. A value is absent if no GPU reports it.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Sample {
    time_unix_ms: i64,
    active: u64,
    queued: u64,
    hottest_celsius: Option<f64>,
    mean_celsius: Option<f64>,
    watts: Option<f64>,
}

/// The samples, the oldest first.
#[derive(Default)]
pub(crate) struct History(Mutex<VecDeque<Sample>>);

impl History {
    pub(super) fn samples(&self) -> VecDeque<Sample> {
        self.0.lock().clone()
    }

    /// Takes samples for as long as it is polled.
    pub(crate) async fn record(self: Arc<Self>, env: Env, reports: watch::Receiver<Arc<NodeReports>>) {
        loop {
            sleep(INTERVAL).await;
            let reports = Arc::clone(&reports.borrow());
            let sample = sample(&reports, env.wall_clock.now_unix_ms());
            let mut samples = self.0.lock();
            if samples.len() == MAX_SAMPLES {
                samples.pop_front();
            }

            samples.push_back(sample);
        }
    }
}

fn sample(reports: &NodeReports, time_unix_ms: i64) -> Sample {
    let now = Instant::now();
    let recent = || {
        reports
            .iter()
            .filter(|(node, _)| reports.age(*node, now) < Some(INTERVAL))
            .map(|(_, received)| &received.report)
    };

    let loads = || recent().flat_map(|report| &report.replicas).map(|replica| &replica.load);
    let readings = || recent().flat_map(|report| &report.gpus).map(|gpu| &gpu.reading);
    let celsius: Vec<f64> =
        readings().filter_map(|reading| reading.core.live()).map(|core| f64::from(core.0) / 1000.0).collect();
    let watts =
        readings().filter_map(|reading| reading.power.live()).map(|power| f64::from(power.0) / 1000.0);
    Sample {
        time_unix_ms,
        active: loads().map(|load| u64::from(load.active)).sum(),
        queued: loads().map(|load| u64::from(load.queued)).sum(),
        hottest_celsius: celsius.iter().copied().reduce(f64::max),
        mean_celsius: (!celsius.is_empty()).then(|| celsius.iter().sum::<f64>() / celsius.len() as f64),
        watts: watts.reduce(|sum, draw| sum + draw),
    }
}
