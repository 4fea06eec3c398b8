//! Report urgency: a report is published immediately if it changes which replicas may receive requests.

use helixflow_model::{GpuReport, NodeReport, ShardReport};

/// How soon a report must be published, the least urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// Only measurements have changed: it can wait for others.
    Routine,
    /// A band, a scheduling state, a shard's phase or an address has changed.
    Immediate,
}

impl Urgency {
    /// Compares a node's report with the one before.
    pub(super) fn of_change(before: &NodeReport, now: &NodeReport) -> Self {
        let is_same = before.gpus.iter().map(gpu_state).eq(now.gpus.iter().map(gpu_state))
            && before.replicas.iter().map(shard_state).eq(now.replicas.iter().map(shard_state))
            && before.advertise == now.advertise;
        if is_same { Self::Routine } else { Self::Immediate }
    }
}

/// The part of a GPU's report that routing decides by at once.
fn gpu_state(gpu: &GpuReport) -> impl PartialEq + use<'_> {
    (&gpu.info.gpu, gpu.assessment.band, gpu.assessment.scheduling)
}

/// The part of a shard's report that routing decides by at once.
fn shard_state(shard: &ShardReport) -> impl PartialEq + use<'_> {
    (shard.fence, shard.phase, &shard.gpus)
}
