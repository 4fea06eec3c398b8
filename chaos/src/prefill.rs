//! The study of disaggregated prefill: eight simulated GPUs with and without prefill replicas.

use helixflow_model::InvalidName;
use helixflow_simulator::{PromptMix, serve_with_roles};
use serde::Serialize;

const MIXED: PromptMix = PromptMix { rate: 12.0, long_share: 0.1, gigabits: 200.0 };
const WORKLOADS: [(&str, PromptMix); 5] = [
    ("mixed", MIXED),
    ("mixed, light load", PromptMix { rate: 4.0, ..MIXED }),
    ("mixed, 10 Gbit/s", PromptMix { gigabits: 10.0, ..MIXED }),
    ("long prompts", PromptMix { rate: 2.0, long_share: 1.0, ..MIXED }),
    ("short prompts", PromptMix { rate: 30.0, long_share: 0.0, ..MIXED }),
];
const POOL_SIZES: [usize; 4] = [0, 2, 3, 4];

/// The results of one workload with one division of the GPUs. Times are in seconds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PrefillResults {
    /// The workload's name.
    pub workload: &'static str,
    /// The GPUs that compute only prompts.
    pub prefill_replicas: usize,
    /// The 99th percentile of the mean time per token of a request.
    pub time_per_token_p99: f64,
    /// That of the time to first token.
    pub ttft_p99: f64,
    /// The share of the requests that meet both objectives.
    pub goodput: f64,
    /// The share whose prompt a prefill replica has computed.
    pub separated: f64,
}

/// Runs each workload for some simulated seconds. All divisions get the same requests.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn prefill_study(seconds: f64, seed: u64) -> Result<Vec<PrefillResults>, InvalidName> {
    let run = |(workload, mix), prefill_replicas| {
        let outcome = serve_with_roles(mix, prefill_replicas, seconds, seed)?;
        let share = |count: u32| f64::from(count) / f64::from(outcome.requests.max(1));
        Ok(PrefillResults {
            workload,
            prefill_replicas,
            time_per_token_p99: outcome.per_token.quantile(0.99).unwrap_or_default(),
            ttft_p99: outcome.first_token.quantile(0.99).unwrap_or_default(),
            goodput: share(outcome.good),
            separated: share(outcome.separated),
        })
    };
    WORKLOADS.into_iter().flat_map(|workload| POOL_SIZES.map(|size| run(workload, size))).collect()
}
