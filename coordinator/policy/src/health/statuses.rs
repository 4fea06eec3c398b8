//! Derives the statuses of all replicas from the replicated state and the reports of their nodes.
//!
//! A node that reports a later epoch than this state is right, so a gateway that lags behind the log or is cut off from it
//! keeps working. Reports do not contain layers, so a replica that is known from a report alone is assumed to be whole.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{
    Epoch, Fence, ModelId, NodeId, Region, ReplicaId, ReplicaRole, ShardReport, Zone, decode_model_id,
};

use super::{Condition, Phase, ReplicaStatus, ReportedShard};
use crate::routing::TimedReport;
use crate::state::{ClusterState, Replica};

/// A lost node is used only while its reports are younger than this: it may be cut off from the leader but not from this
/// gateway. The node of a crashed machine would cost each request a failed call.
pub(crate) const MAX_AGE_OF_LOST: Duration = Duration::from_secs(3);

static NO_NODES: BTreeSet<NodeId> = BTreeSet::new();

/// A coordinator's knowledge of the nodes.
#[derive(Clone, Copy, Debug)]
pub struct Observations<'a> {
    /// The latest report of each node.
    pub reports: &'a BTreeMap<NodeId, TimedReport>,
    /// The nodes that nobody can connect to.
    pub unreachable: &'a BTreeSet<NodeId>,
    /// The time without a report after which a node is silent.
    pub lease: Duration,
}

impl<'a> Observations<'a> {
    /// Returns observations in which no node that has ever reported is silent or unreachable.
    pub fn of_reports(reports: &'a BTreeMap<NodeId, TimedReport>) -> Self {
        Self { reports, unreachable: &NO_NODES, lease: Duration::MAX }
    }
}

/// The statuses of all replicas at one moment.
#[derive(Clone, Debug, Default)]
pub struct ReplicaStatuses<'a> {
    /// The replicas of the state in the order of their ids, and then those that only nodes know yet.
    all: Vec<ReplicaStatus<'a>>,
    /// The number of replicas in the state.
    placed: usize,
}

impl<'a> ReplicaStatuses<'a> {
    /// Derives the status of each replica.
    pub fn derive(state: &'a ClusterState, observations: Observations<'a>) -> Self {
        let placed = state.replicas().iter();
        let mut all: Vec<_> =
            placed.map(|(id, replica)| placed_status(state, observations, *id, replica)).collect();

        let placed = all.len();
        all.extend(newer_statuses(state, observations.reports));

        // These conditions depend on other replicas. One without a prefill replica is no substitute for one that fails its checks.
        mark_missing_prefill(&mut all);
        withdraw_where_others_pass(&mut all);

        Self { all, placed }
    }

    /// Returns the status of a replica in the state.
    pub fn get(&self, id: ReplicaId) -> Option<&ReplicaStatus<'a>> {
        let index = self.placed().binary_search_by_key(&id, |status| status.fence.replica).ok()?;
        self.all.get(index)
    }

    /// Returns the statuses of the replicas in the state, in the order of their ids.
    pub fn placed(&self) -> &[ReplicaStatus<'a>] {
        &self.all[..self.placed]
    }

    /// Returns the number of ready replicas of each pool and version that has any.
    pub fn ready_counts(&self) -> BTreeMap<(&'a ModelId, &'a str), u32> {
        let mut counts = BTreeMap::new();
        for status in self.placed().iter().filter(|status| status.is_ready()) {
            *counts.entry((status.pool, status.version)).or_default() += 1;
        }

        counts
    }

    /// Returns the statuses of the reported replicas that are newer than the state.
    pub(crate) fn newer_than_state(&self) -> &[ReplicaStatus<'a>] {
        &self.all[self.placed..]
    }
}

fn placed_status<'a>(
    state: &ClusterState,
    observations: Observations<'a>,
    id: ReplicaId,
    replica: &'a Replica,
) -> ReplicaStatus<'a> {
    let fence = Fence { replica: id, generation: replica.generation };
    let nodes = || replica.shards.iter().map(|shard| shard.node);

    let reported = |node: NodeId| {
        let node = observations.reports.get(&node)?;
        Some(ReportedShard { node, shard: find_shard(node, fence, state.epoch())? })
    };
    let shards = nodes().filter_map(reported).collect();
    let key = &replica.model;
    let mut status = ReplicaStatus::of_reports(fence, &key.id, &key.version, shards, replica.shards.len());

    let unreachable = replica.head().filter(|head| observations.unreachable.contains(head));
    let mut conditions: Vec<_> = nodes().filter_map(|node| silence(state, observations, node)).collect();
    conditions.extend(unreachable.map(Condition::NodeUnreachable));
    conditions.append(&mut status.conditions);

    if state.is_scaling_away(&key.id, id) {
        conditions.push(Condition::ScalingDown);
    }

    conditions.extend(state.rejection(key).map(|rejection| Condition::VersionRejected(rejection.check)));

    // Look verdicts up by the generation that runs, which may be newer than that of the state.
    let running = status.head().map_or(fence, |head| head.shard.fence);
    if let Some(conviction) = state.conviction(id) {
        conditions.push(Condition::ChecksFailed { conviction, is_withdrawn: state.is_under_repair(running) });
    }
    conditions.extend(state.slowdown(running).map(Condition::Slow));

    ReplicaStatus { conditions, ..status }
}

/// Returns a node's shard of a replica: at the generation of the state, or at a later one that the state does not contain yet.
fn find_shard(node: &TimedReport, fence: Fence, epoch: Epoch) -> Option<&ShardReport> {
    node.report.replicas.iter().find(|shard| {
        shard.fence == fence
            || (shard.fence.replica == fence.replica
                && shard.fence.generation > fence.generation
                && shard.epoch > epoch)
    })
}

/// Returns the condition of a replica on a node that is lost or silent.
fn silence<'a>(state: &ClusterState, observations: Observations<'_>, node: NodeId) -> Option<Condition<'a>> {
    let age = observations.reports.get(&node).map_or(Duration::MAX, |timed| timed.age);

    if age > MAX_AGE_OF_LOST && state.is_node_lost(node) {
        Some(Condition::NodeLost(node))
    } else if age >= observations.lease {
        Some(Condition::NodeSilent(node))
    } else {
        None
    }
}

/// Returns the statuses of the reported replicas that the state does not contain yet.
fn newer_statuses<'a>(
    state: &ClusterState,
    reports: &'a BTreeMap<NodeId, TimedReport>,
) -> Vec<ReplicaStatus<'a>> {
    let mut statuses = Vec::new();

    for node in reports.values() {
        for shard in &node.report.replicas {
            let is_new = shard.epoch > state.epoch() && !state.replicas().contains_key(&shard.fence.replica);
            if is_new && !shard.is_follower() {
                let shards = vec![ReportedShard { node, shard }];
                statuses.push(ReplicaStatus::of_reports(
                    shard.fence,
                    &shard.model,
                    &shard.version,
                    shards,
                    1,
                ));
            }
        }
    }

    statuses
}

/// The version and the zone that a decode replica and its prefill replica share.
type PrefillPlace<'a> = (&'a str, &'a Region, &'a Option<Zone>);

/// Returns the place of a running replica with this role.
fn place_in_role<'a>(status: &ReplicaStatus<'a>, role: ReplicaRole) -> Option<PrefillPlace<'a>> {
    let head = status.head().filter(|head| head.shard.role == Some(role))?;
    let report = &head.node.report;

    (status.reported_phase == Phase::Running).then_some((status.version, &report.region, &report.zone))
}

/// Marks the replicas that cannot compute prompts, and have no prefill replica of their version in their zone.
fn mark_missing_prefill(statuses: &mut [ReplicaStatus<'_>]) {
    let mut served: BTreeSet<(ModelId, PrefillPlace<'_>)> = BTreeSet::new();
    for status in statuses.iter() {
        if let Some(place) = place_in_role(status, ReplicaRole::Prefill).filter(|_| status.is_routable()) {
            served.extend(decode_model_id(status.pool).map(|model| (model, place)));
        }
    }

    for status in statuses {
        // Skip a replica on a lost node: its prefill replica may have fallen silent with it, and still run.
        if let Some(place) = place_in_role(status, ReplicaRole::DecodeOnly)
            && !status.has(|condition| matches!(condition, Condition::NodeLost(_)))
            && !served.contains(&(status.pool.clone(), place))
        {
            status.conditions.push(Condition::PrefillMissing);
        }
    }
}

/// Takes each replica that fails its checks out of the routing, if its model has a replica that does not.
///
/// Without such a replica the check itself may be at fault, and an answer that may be wrong is better than none.
fn withdraw_where_others_pass(statuses: &mut [ReplicaStatus<'_>]) {
    let fails_checks = |status: &ReplicaStatus<'_>| {
        status.has(|condition| matches!(condition, Condition::ChecksFailed { .. }))
    };
    if !statuses.iter().any(fails_checks) {
        return;
    }

    let sound = statuses.iter().filter(|status| status.is_routable() && !fails_checks(status));
    let sound_pools: BTreeSet<&ModelId> = sound.map(|status| status.pool).collect();

    for status in statuses.iter_mut().filter(|status| sound_pools.contains(status.pool)) {
        for condition in &mut status.conditions {
            if let Condition::ChecksFailed { is_withdrawn, .. } = condition {
                *is_withdrawn = true;
            }
        }
    }
}
