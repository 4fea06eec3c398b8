//! Sorts replicas for the routing table by their statuses, and finds those that take only the next turns of their conversations.
//!
//! For a replica on several nodes, the load of the first one counts, and the GPUs of all.

use std::collections::BTreeMap;

use helixflow_model::{GpuReport, NodeId, RegionStatus, ShardPhase, ShardReport};

use super::{TimedReport, candidate::PriorityTier, heat::gpus};
use crate::health::{Condition, MAX_AGE_OF_LOST, Phase, ReplicaStatus, ReportedShard};
use crate::state::{ClusterState, MoveReason, Node, NodeHealth, Replica};

/// The place of a replica in the routing table.
pub(super) enum ReplicaAvailability<'a> {
    Ready(Ready<'a>),
    /// The replica runs, but has failed its checks.
    Withdrawn(Ready<'a>),
    Loading,
    /// It runs, but has no prefill replica.
    AwaitsPrefill,
    Draining,
    /// One of its GPUs is quarantined. It gets no requests, even if no other replica can answer.
    Quarantined,
    /// It failed, for this reason.
    Failed(&'a str),
    /// The replica's node is lost and silent, or its group waits for a silent member.
    Unavailable,
}

/// A replica that can be called.
pub(super) struct Ready<'a> {
    pub(super) node: &'a TimedReport,
    pub(super) replica: &'a ShardReport,
    pub(super) tier: PriorityTier,
    /// The GPUs on its other nodes.
    further_gpus: Vec<&'a GpuReport>,
}

impl<'a> Ready<'a> {
    fn of(status: &ReplicaStatus<'a>) -> Option<Self> {
        let (head, others) = status.shards.split_first()?;
        let further_gpus = others.iter().flat_map(|shard| shard.gpus()).collect();

        Some(Self { node: head.node, replica: head.shard, tier: status.tier(), further_gpus })
    }

    pub(super) fn gpus(&self) -> impl Iterator<Item = &'a GpuReport> {
        gpus(&self.node.report, self.replica).chain(self.further_gpus.iter().copied())
    }
}

/// Returns the place of a replica in the routing table.
pub(super) fn availability<'a>(status: &ReplicaStatus<'a>) -> ReplicaAvailability<'a> {
    if status.is_routable() {
        return Ready::of(status).map_or(ReplicaAvailability::Loading, ReplicaAvailability::Ready);
    }

    // The first condition that explains the replica's absence decides which error a client gets.
    let is_running = status.reported_phase == Phase::Running;
    let explain = |condition: &Condition<'a>| match *condition {
        Condition::NodeLost(_) => Some(ReplicaAvailability::Unavailable),
        Condition::EngineFailed { error, .. } => Some(ReplicaAvailability::Failed(error)),
        _ if !is_running => None,
        Condition::MemberSilent => Some(ReplicaAvailability::Unavailable),
        Condition::GpuQuarantined(_) => Some(ReplicaAvailability::Quarantined),
        Condition::ScalingDown => Some(ReplicaAvailability::Draining),
        Condition::VersionRejected(_) | Condition::ChecksFailed { is_withdrawn: true, .. } => {
            Ready::of(status).map(ReplicaAvailability::Withdrawn)
        }
        Condition::PrefillMissing => Some(ReplicaAvailability::AwaitsPrefill),
        _ => None,
    };

    match status.conditions.iter().find_map(explain) {
        Some(availability) => availability,
        None if status.reported_phase == Phase::Stopping => ReplicaAvailability::Draining,
        None => ReplicaAvailability::Loading,
    }
}

/// Returns a replica that was ready when the coordinators of its region fell silent. Nobody hears its nodes then, but they may well run,
/// and be within reach.
pub(super) fn unwatched<'a>(
    state: &ClusterState,
    replica: &Replica,
    status: &ReplicaStatus<'a>,
) -> Option<Ready<'a>> {
    let is_unwatched = |node: &Node| {
        let region = state.region(&node.region);
        node.health == NodeHealth::Live && region.status == RegionStatus::Failed && !region.by_operator
    };
    if !replica.shards.iter().all(|shard| state.nodes().get(&shard.node).is_some_and(is_unwatched)) {
        return None;
    }

    let was_ready = status.is_warm() && !status.conditions.contains(&Condition::MemberSilent);
    let ready = Ready::of(status).filter(|_| was_ready)?;
    Some(Ready { tier: PriorityTier::LastResort, ..ready })
}

/// Returns the replicas that are to stop, and take the next turns of their conversations meanwhile. The state may no longer contain them.
pub(super) fn stopping_replicas<'a>(
    state: &ClusterState,
    reports: &'a BTreeMap<NodeId, TimedReport>,
) -> impl Iterator<Item = Ready<'a>> {
    let reported = || {
        let of_node = |node: &'a TimedReport| {
            node.report.replicas.iter().map(move |shard| ReportedShard { node, shard })
        };
        reports.values().flat_map(of_node)
    };

    reported().filter(|head| is_stopping(state, head.node, head.shard)).filter_map(move |head| {
        let ShardReport { fence, model, version, rank, .. } = head.shard;

        let mut shards = vec![head];
        if rank.is_some() {
            shards
                .extend(reported().filter(|other| other.shard.fence == *fence && other.shard.is_follower()));
        }
        if shards.iter().any(|member| is_awaited(member.node, member.shard)) {
            return None;
        }

        let size = shards.len();
        let status = ReplicaStatus::of_reports(*fence, model, version, shards, size);
        Ready::of(&status).filter(|_| status.blocking_condition().is_none())
    })
}

fn is_stopping(state: &ClusterState, node: &TimedReport, shard: &ShardReport) -> bool {
    if shard.is_follower() || !shard.ranks().any(|(.., cache)| cache.can_warm_up) {
        return false;
    }

    let id = shard.fence.replica;
    let placed = state.replicas().get(&id);

    // A restart begins its next generation in the same place once this one has ended, so the two never serve at the same time.
    let is_restarted = |placed: &&Replica| {
        matches!(placed.reason, MoveReason::Restarted { .. }) && placed.generation > shard.fence.generation
    };
    let placed = placed.filter(|placed| !is_restarted(placed));

    let is_stopping = match shard.phase {
        ShardPhase::Draining => shard.awaits_handover,
        // A gateway may learn of a removal before the node does.
        ShardPhase::Ready if placed.is_none() => shard.epoch <= state.epoch(),
        ShardPhase::Ready => state.is_scaling_away(&shard.model, id),
        _ => false,
    };

    is_stopping
        && placed.is_none_or(|placed| placed.generation == shard.fence.generation)
        && node.total_age() <= MAX_AGE_OF_LOST
        && !state.is_node_lost(node.report.node)
}

/// Whether another model has been given the GPUs of a shard. Its requests may have no replica at all, so it waits for no handover.
fn is_awaited(node: &TimedReport, shard: &ShardReport) -> bool {
    node.report.replicas.iter().any(|other| {
        other.model != shard.model
            && matches!(other.phase, ShardPhase::Fetching | ShardPhase::Loading)
            && other.gpus.iter().any(|gpu| shard.gpus.contains(gpu))
    })
}
