//! The health of a model's versions, from the reports of their replicas.

use std::collections::BTreeMap;

use helixflow_model::{Fence, ModelId, NodeId, NodeReport, PoolRole, RequestCounts, ShardPhase, ShardReport};

use crate::placement::PlacementInputs;
use crate::state::{ClusterState, ModelKey};

/// The replicas of one version, or of several together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct VersionHealth {
    /// The replicas in the state.
    pub(super) placed: u32,
    pub(super) ready: u32,
    /// The replicas that are fetching or loading their weights.
    pub(super) starting: u32,
    /// The replicas that are silent or interrupted, and may still return.
    pub(super) unknown: u32,
    /// The node and the error of a failed replica.
    pub(super) failure: Option<String>,
    /// Whether a replica has failed recently, even if it has been removed since.
    pub(super) has_failed: bool,
    /// The requests that are running or queued.
    pub(super) open: u64,
    /// The requests that have ended since the leader began to observe the rollout.
    pub(super) requests: RequestCounts,
    /// The same including earlier ones of the observed replicas, which an election does not reset.
    pub(super) lifetime: RequestCounts,
}

impl VersionHealth {
    /// Returns the replicas that serve, as far as is known.
    pub(super) const fn serving(&self) -> u32 {
        self.ready + self.unknown
    }

    pub(super) fn plus(self, other: &Self) -> Self {
        Self {
            placed: self.placed + other.placed,
            ready: self.ready + other.ready,
            starting: self.starting + other.starting,
            unknown: self.unknown + other.unknown,
            failure: self.failure.or_else(|| other.failure.clone()),
            has_failed: self.has_failed || other.has_failed,
            open: self.open + other.open,
            requests: self.requests.plus(other.requests),
            lifetime: self.lifetime.plus(other.lifetime),
        }
    }
}

/// The health of a version's prefill pool or of its adapters, the best first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PartsHealth {
    Sound,
    /// They have yet to show that they work.
    Pending,
    /// The version must be rolled back, for this reason.
    Defective(String),
}

/// The first and the latest request counts of each observed replica, by version.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestHistory(BTreeMap<String, BTreeMap<Fence, (RequestCounts, RequestCounts)>>);

impl RequestHistory {
    /// Records the reports, and returns the health of each version of a model.
    pub(super) fn observe<'r>(
        &mut self,
        state: &ClusterState,
        name: &ModelId,
        observed: &PlacementInputs,
        reports: &impl Fn(NodeId) -> Option<&'r NodeReport>,
    ) -> BTreeMap<String, VersionHealth> {
        let mut versions: BTreeMap<String, VersionHealth> = BTreeMap::new();
        for (id, replica) in state.replicas().iter().filter(|(_, replica)| replica.model.id == *name) {
            let fence = Fence { replica: *id, generation: replica.generation };
            let version = &replica.model.version;
            let report =
                |node| Some((node, reports(node)?.replicas.iter().find(|shard| shard.fence == fence)?));
            let shards: Vec<(NodeId, &ShardReport)> =
                replica.shards.iter().filter_map(|shard| report(shard.node)).collect();

            let health = versions.entry(version.clone()).or_default();
            health.placed += 1;
            if replica.shards.iter().any(|shard| state.is_node_lost(shard.node)) {
                // A rollout must not give a version up, or skip its canary, because a node is silent for a moment.
                health.unknown += u32::from(observed.awaits_return(state, replica));
                continue;
            }

            let pool = prefill_shards(state, &replica.model, reports);
            if let Some((node, shard)) = pool.iter().find(|(_, shard)| shard.phase == ShardPhase::Failed) {
                health.failure = Some(format!("in its prefill replica on {node}: {}", shard.detail));
            }

            match shards.iter().find(|(_, shard)| shard.phase == ShardPhase::Failed) {
                Some((node, shard)) => health.failure = Some(format!("on {node}: {}", shard.detail)),
                None if observed.is_in_doubt(*id, replica) => health.unknown += 1,
                None if observed.is_serving(*id, replica) => health.ready += 1,
                None => health.starting += 1,
            }

            if let Some((_, ShardReport { load, requests, .. })) = shards.first() {
                health.open += u64::from(load.queued) + u64::from(load.active);
                self.0.entry(version.clone()).or_default().entry(fence).or_insert((*requests, *requests)).1 =
                    *requests;
            }
        }

        for failure in observed.failures.iter().filter(|failure| failure.model.id == *name) {
            versions.entry(failure.model.version.clone()).or_default().has_failed = true;
        }

        for (version, counts) in &self.0 {
            let health = versions.entry(version.clone()).or_default();
            for (first, latest) in counts.values() {
                health.requests = health.requests.plus(latest.since(*first));
                health.lifetime = health.lifetime.plus(*latest);
            }
        }

        versions
    }
}

/// Returns the reported prefill replicas of a version.
fn prefill_shards<'r>(
    state: &ClusterState,
    version: &ModelKey,
    reports: &impl Fn(NodeId) -> Option<&'r NodeReport>,
) -> Vec<(NodeId, &'r ShardReport)> {
    let Some(pool) = state.pool_of(version, PoolRole::Prefill) else { return Vec::new() };
    let replicas = state.replicas().iter().filter(|(_, replica)| replica.model == *pool.key);
    let shards = replicas.filter_map(|(id, replica)| {
        let node = replica.head().filter(|node| !state.is_node_lost(*node))?;
        let fence = Fence { replica: *id, generation: replica.generation };
        Some((node, reports(node)?.replicas.iter().find(|shard| shard.fence == fence)?))
    });
    shards.collect()
}
