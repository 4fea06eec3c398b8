//! Samples the power draw that a cluster's GPUs report during a benchmark.

use std::time::Duration;

use helixflow_client::Client;
use helixflow_proto::v1::StatusResponse;
use tokio::time::{Instant, sleep_until, timeout};

use super::measurement::PARTS;

/// Readings in each part of the measured time.
const READINGS: u32 = 4;
/// Time limit of a status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the mean watts in each part of the measured time; `None` for a client that may not see the status, and for GPUs without that sensor.
pub(super) async fn measure_power(
    client: &Client,
    model: &str,
    start: Instant,
    duration: Duration,
) -> Option<[f64; PARTS]> {
    let interval = duration / (PARTS as u32 * READINGS);
    let mut parts = [0.0; PARTS];
    let mut due = start + interval / 2;
    for part in &mut parts {
        for _ in 0..READINGS {
            sleep_until(due).await;
            due += interval;
            *part += watts(&timeout(STATUS_TIMEOUT, client.status()).await.ok()?.ok()?, model)?
                / f64::from(READINGS);
        }
    }

    Some(parts)
}

/// The power of the GPUs that have a replica of the model, whatever else they compute.
fn watts(status: &StatusResponse, model: &str) -> Option<f64> {
    let gpus = status.nodes.iter().filter(|node| node.health != "lost").flat_map(|node| {
        node.boards.iter().filter(|gpu| {
            let mut replicas = node.replicas.iter().filter(|replica| replica.model == model);
            replicas.any(|replica| replica.boards.is_empty() || replica.boards.contains(&gpu.board))
        })
    });
    let watts = gpus.map(|gpu| Some(f64::from(gpu.reading.as_ref()?.power_milliwatts?) / 1e3));
    watts.sum::<Option<f64>>().filter(|watts| *watts > 0.0)
}
