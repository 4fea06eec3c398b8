//! Backoff after replica failures, so that a model that cannot run does not move from node to node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use helixflow_model::{Backoff, Fence, GpuId, NodeId, NodeReport, ShardPhase, ShardReport};

use crate::state::{ClusterState, ModelKey};

/// After this time a node may be tried again: the weights may have been downloaded again, or the disk may have space.
const RETRY_AFTER: Duration = Duration::from_secs(600);
/// The time for which a version that keeps failing displaces no other model.
const BACKOFF: Backoff = Backoff { first: RETRY_AFTER, longest: Duration::from_secs(6 * 3600) };

/// A failed replica, as reported by its node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardFailure {
    /// The model.
    pub model: ModelKey,
    /// The node where it failed.
    pub node: NodeId,
    /// The replica, at the generation that failed.
    pub fence: Fence,
    /// The GPUs that were assigned to it; empty if the node chose them.
    pub gpus: Vec<GpuId>,
}

/// The recent failures, with the time of their last report: soft state of the leader.
#[derive(Clone, Debug, Default)]
pub struct FailureLog {
    failures: BTreeMap<NodeId, BTreeMap<ShardFailure, Duration>>,
    /// The series of failures of each version since it was last ready, and the time of the last report.
    series: BTreeMap<ModelKey, (u32, Duration)>,
}

impl FailureLog {
    /// Records the failures in a report; `now` counts from an origin that the caller chooses once. A model that is
    /// ready on the same GPUs has recovered there.
    pub fn record(&mut self, report: &NodeReport, now: Duration) {
        self.count_series(report, now);
        let known = self.failures.entry(report.node).or_default();
        let in_phase = |phase| report.replicas.iter().filter(move |replica| replica.phase == phase);
        let is_at = |failure: &ShardFailure, replica: &ShardReport| {
            (&failure.model.id, &failure.model.version) == (&replica.model, &replica.version)
                && (failure.gpus.is_empty() || failure.gpus == replica.gpus)
        };

        // A failure that is still reported is inserted again below.
        let settled = || in_phase(ShardPhase::Ready).chain(in_phase(ShardPhase::Failed));
        known.retain(|failure, _| !settled().any(|replica| is_at(failure, replica)));

        for ShardReport { model, version, fence, gpus, rank, .. } in in_phase(ShardPhase::Failed).cloned() {
            // The head of a group answers for all members, and does not know the GPUs of the others.
            let (node, gpus) =
                rank.and_then(|rank| rank.blamed).map_or((report.node, gpus), |node| (node, Vec::new()));
            known.insert(ShardFailure { model: ModelKey { id: model, version }, node, fence, gpus }, now);
        }
    }

    fn count_series(&mut self, report: &NodeReport, now: Duration) {
        for shard in &report.replicas {
            let key = || ModelKey { id: shard.model.clone(), version: shard.version.clone() };
            if shard.phase == ShardPhase::Failed {
                let (count, last) = self.series.entry(key()).or_insert((1, now));
                *count += u32::from(now.saturating_sub(std::mem::replace(last, now)) >= RETRY_AFTER);
            } else if shard.phase == ShardPhase::Ready && !self.series.is_empty() {
                self.series.remove(&key());
            }
        }
    }

    /// Returns the versions that may not displace others yet. The time doubles with each series of failures, since a displaced model
    /// may take longer to start than the pause between two attempts.
    pub fn backing_off(&self, now: Duration) -> BTreeSet<ModelKey> {
        let waits = |(count, last): &(u32, Duration)| now.saturating_sub(*last) < BACKOFF.pause(*count);
        self.series.iter().filter(|(_, series)| waits(series)).map(|(key, _)| key.clone()).collect()
    }

    /// Forgets the failures of removed versions, so that a version that is added again is tried at once.
    pub fn forget_removed(&mut self, state: &ClusterState) {
        self.series.retain(|key, _| state.pool(key).is_some());
        for by_node in self.failures.values_mut() {
            by_node.retain(|failure, _| state.pool(&failure.model).is_some());
        }
    }

    /// Returns the failures that still count, and forgets the others.
    pub fn recent(&mut self, now: Duration) -> BTreeSet<ShardFailure> {
        for by_node in self.failures.values_mut() {
            by_node.retain(|_, reported| now.saturating_sub(*reported) < RETRY_AFTER);
        }
        self.failures.values().flat_map(BTreeMap::keys).cloned().collect()
    }
}
