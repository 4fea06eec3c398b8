//! The leader's observations of rollouts: soft state, which starts empty after an election.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{Epoch, Fence, ModelId, NodeId, NodeReport, RequestCounts, ShardPhase, ShardReport};

use crate::placement::{PlacementInputs, PlacementPlan};
use crate::state::{ClusterState, Deployment, ModelKey, Move, RolloutPhase};

/// What is known of the replicas of one version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionHealth {
    /// The replicas in the state.
    pub placed: u32,
    /// The replicas that are ready.
    pub ready: u32,
    /// The replicas that are fetching or loading their weights.
    pub starting: u32,
    /// The replicas on nodes that are silent, but not lost.
    pub unknown: u32,
    /// Whether a replica has requests.
    pub is_busy: bool,
    /// The node and the error of a failed replica.
    pub failure: Option<String>,
    /// The requests that have ended since the leader began to observe the rollout.
    pub requests: RequestCounts,
}

/// What a step of one rollout is decided by, beside the state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutInputs {
    /// By the name of the version.
    pub versions: BTreeMap<String, VersionHealth>,
    /// Whether placement has no room for a further replica of the new version.
    pub is_blocked: bool,
    /// The time in this phase; for a canary, since it is ready.
    pub elapsed: Duration,
}

/// The observations of one rollout.
#[derive(Clone, Debug)]
struct Observation {
    changed: Epoch,
    phase: RolloutPhase,
    since: Duration,
    /// The first and the latest counts of each replica, by version.
    counts: BTreeMap<String, BTreeMap<Fence, (RequestCounts, RequestCounts)>>,
}

/// Observes all rollouts.
#[derive(Clone, Debug, Default)]
pub struct RolloutMonitor(BTreeMap<ModelId, Observation>);

impl RolloutMonitor {
    /// Returns the inputs of each rollout. `plan` was made from the same state, and `now` counts from an origin that the caller
    /// chooses once.
    pub fn observe<'r>(
        &mut self,
        state: &ClusterState,
        (observed, plan): (&PlacementInputs, &PlacementPlan),
        reports: impl Fn(NodeId) -> Option<&'r NodeReport>,
        now: Duration,
    ) -> BTreeMap<ModelId, RolloutInputs> {
        let mut known = std::mem::take(&mut self.0);
        let mut all = BTreeMap::new();
        for (name, deployment) in state.deployments() {
            let Some(phase) = deployment.rollout.map(|rollout| rollout.phase) else { continue };
            let known = known.remove(name).filter(|known| known.changed == deployment.changed);
            let mut observation = known.unwrap_or(Observation {
                changed: deployment.changed,
                phase,
                since: now,
                counts: BTreeMap::new(),
            });
            let versions = observation.versions(state, name, observed, &reports);
            let is_canary_starting = phase == RolloutPhase::Canary
                && versions.get(&deployment.version).is_none_or(|new| new.ready == 0);
            if std::mem::replace(&mut observation.phase, phase) != phase || is_canary_starting {
                observation.since = now;
            }
            let (is_blocked, elapsed) =
                (is_blocked(plan, name, deployment), now.saturating_sub(observation.since));
            all.insert(name.clone(), RolloutInputs { versions, is_blocked, elapsed });
            self.0.insert(name.clone(), observation);
        }
        all
    }
}

impl Observation {
    fn versions<'r>(
        &mut self,
        state: &ClusterState,
        name: &ModelId,
        observed: &PlacementInputs,
        reports: &impl Fn(NodeId) -> Option<&'r NodeReport>,
    ) -> BTreeMap<String, VersionHealth> {
        let mut versions: BTreeMap<String, VersionHealth> = BTreeMap::new();
        for (id, replica) in state.replicas().iter().filter(|(_, replica)| replica.model.id == *name) {
            let (fence, version) =
                (Fence { replica: *id, generation: replica.generation }, &replica.model.version);
            let report =
                |node| Some((node, reports(node)?.replicas.iter().find(|shard| shard.fence == fence)?));
            let shards: Vec<(NodeId, &ShardReport)> =
                replica.shards.iter().filter_map(|shard| report(shard.node)).collect();
            let health = versions.entry(version.clone()).or_default();
            health.placed += 1;
            if replica.shards.iter().any(|shard| state.is_node_lost(shard.node)) {
                continue;
            }
            match shards.iter().find(|(_, shard)| shard.phase == ShardPhase::Failed) {
                Some((node, shard)) => health.failure = Some(format!("on {node}: {}", shard.detail)),
                None if !observed.has_reported(replica) => health.unknown += 1,
                None if observed.is_serving(*id, replica) => health.ready += 1,
                None => health.starting += 1,
            }
            if let Some((_, ShardReport { load, requests, .. })) = shards.first() {
                health.is_busy |= load.queued > 0 || load.active > 0;
                self.counts
                    .entry(version.clone())
                    .or_default()
                    .entry(fence)
                    .or_insert((*requests, *requests))
                    .1 = *requests;
            }
        }
        for (version, counts) in &self.counts {
            let total = &mut versions.entry(version.clone()).or_default().requests;
            for (first, latest) in counts.values() {
                total.succeeded =
                    total.succeeded.saturating_add(latest.succeeded.saturating_sub(first.succeeded));
                total.failed = total.failed.saturating_add(latest.failed.saturating_sub(first.failed));
            }
        }
        versions
    }
}

fn is_blocked(plan: &PlacementPlan, name: &ModelId, deployment: &Deployment) -> bool {
    let key = ModelKey { id: name.clone(), version: deployment.version.clone() };
    let places_one = |step: &Move| matches!(step, Move::PlaceReplica { model, version, .. } if (model, version) == (name, &key.version));
    plan.shortfalls.iter().any(|shortfall| shortfall.model == key) && !plan.moves.iter().any(places_one)
}
