//! Replica readiness, according to the replicated state and the reports of the replica's nodes.
//!
//! A node that reports a later epoch than this state is right, so a gateway that lags behind the log or is cut off from it
//! keeps working. Reports do not contain layers yet, so a replica that is known from a report alone is assumed to be whole.
//! For a replica on several nodes, the load of the first one counts, and the GPUs of all.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use helixflow_model::{Epoch, Fence, GpuReport, NodeId, RegionStatus, ReplicaId, ShardPhase, ShardReport};

use super::{
    TimedReport,
    candidate::PriorityTier,
    heat::{gpus, tier},
};
use crate::state::{ClusterState, MoveReason, Node, NodeHealth, Replica};

/// A lost node is used only while its reports are younger than this: it may be cut off from the leader but not from this
/// gateway. The node of a crashed machine would cost each request a failed call.
const MAX_AGE_OF_LOST: Duration = Duration::from_secs(3);

/// The availability of a replica.
pub(super) enum ReplicaAvailability<'a> {
    Ready(Ready<'a>),
    /// The replica runs, but has failed its checks.
    Withdrawn(Ready<'a>),
    Loading,
    Draining,
    /// One of its GPUs is quarantined. It gets no requests, even if no other replica can answer.
    Quarantined,
    /// It failed, for this reason.
    Failed(&'a str),
    /// The replica's node is lost and silent, or its group waits for a silent member.
    Unavailable,
}

/// A replica that is ready according to its node.
pub(super) struct Ready<'a> {
    pub(super) node: &'a TimedReport,
    pub(super) replica: &'a ShardReport,
    pub(super) tier: PriorityTier,
    /// The GPUs on its other nodes.
    further_gpus: Vec<&'a GpuReport>,
}

impl<'a> Ready<'a> {
    pub(super) fn gpus(&self) -> impl Iterator<Item = &'a GpuReport> {
        gpus(&self.node.report, self.replica).chain(self.further_gpus.iter().copied())
    }
}

/// The availability of a replica in the state, according to the reports of its shards.
pub(super) fn availability<'a>(
    state: &ClusterState,
    reports: &'a BTreeMap<NodeId, TimedReport>,
    id: ReplicaId,
    replica: &Replica,
) -> ReplicaAvailability<'a> {
    let is_gone = |node: NodeId| {
        state.is_node_lost(node) && reports.get(&node).is_none_or(|timed| timed.age > MAX_AGE_OF_LOST)
    };
    if replica.shards.iter().any(|shard| is_gone(shard.node)) {
        return ReplicaAvailability::Unavailable;
    }

    last_reported(state, reports, id, replica)
}

/// Returns a replica that was ready when the coordinators of its region fell silent. Nobody hears its nodes then, but they may well run,
/// and be within reach.
pub(super) fn unwatched<'a>(
    state: &ClusterState,
    reports: &'a BTreeMap<NodeId, TimedReport>,
    id: ReplicaId,
    replica: &Replica,
) -> Option<Ready<'a>> {
    let is_unwatched = |node: &Node| {
        let region = state.region(&node.region);
        node.health == NodeHealth::Live && region.status == RegionStatus::Failed && !region.by_operator
    };
    if !replica.shards.iter().all(|shard| state.nodes().get(&shard.node).is_some_and(is_unwatched)) {
        return None;
    }

    match last_reported(state, reports, id, replica) {
        ReplicaAvailability::Ready(ready) => Some(Ready { tier: PriorityTier::LastResort, ..ready }),
        _ => None,
    }
}

/// The availability of a replica according to the latest reports, however old they are.
fn last_reported<'a>(
    state: &ClusterState,
    reports: &'a BTreeMap<NodeId, TimedReport>,
    id: ReplicaId,
    replica: &Replica,
) -> ReplicaAvailability<'a> {
    let mut draining = false;
    let mut loading = false;
    let mut head = None;
    let mut further_gpus = Vec::new();
    for shard in &replica.shards {
        let node = reports.get(&shard.node);
        let fence = Fence { replica: id, generation: replica.generation };
        let reported = node.and_then(|node| Some((node, find_shard(node, fence, state.epoch())?)));
        let Some((node, shard)) = reported else {
            loading = true;
            continue;
        };

        match shard.phase {
            ShardPhase::Ready if head.is_none() => head = Some((node, shard)),
            ShardPhase::Ready => further_gpus.extend(gpus(&node.report, shard)),
            ShardPhase::Fetching | ShardPhase::Loading => loading = true,
            ShardPhase::Draining => draining = true,
            ShardPhase::Failed => return ReplicaAvailability::Failed(&shard.detail),
        }
    }

    match head {
        _ if draining => ReplicaAvailability::Draining,
        Some((node, shard)) if !loading && !shard.is_follower() => ready(node, shard, further_gpus),
        _ => ReplicaAvailability::Loading,
    }
}

/// A node's shard of a replica: at the generation of the state, or at a later one that the state does not contain yet.
fn find_shard(node: &TimedReport, fence: Fence, epoch: Epoch) -> Option<&ShardReport> {
    node.report.replicas.iter().find(|shard| {
        shard.fence == fence
            || (shard.fence.replica == fence.replica
                && shard.fence.generation > fence.generation
                && shard.epoch > epoch)
    })
}

/// The reported replicas that are newer than this state.
pub(super) fn unknown_replicas<'a>(
    state: &ClusterState,
    reports: &'a BTreeMap<NodeId, TimedReport>,
    known: &BTreeSet<ReplicaId>,
) -> impl Iterator<Item = (&'a TimedReport, &'a ShardReport)> {
    reports.values().flat_map(|node| node.report.replicas.iter().map(move |replica| (node, replica))).filter(
        |(_, replica)| {
            replica.epoch > state.epoch() && !replica.is_follower() && !known.contains(&replica.fence.replica)
        },
    )
}

/// Returns the replicas that are to stop, and take the next turns of their conversations meanwhile.
pub(super) fn stopping_replicas<'a>(
    state: &ClusterState,
    reports: &'a BTreeMap<NodeId, TimedReport>,
) -> impl Iterator<Item = Ready<'a>> {
    let shards =
        || reports.values().flat_map(|node| node.report.replicas.iter().map(move |shard| (node, shard)));
    shards().filter(|(node, shard)| is_stopping(state, node, shard)).filter_map(move |(node, replica)| {
        let members: Vec<_> = match replica.rank {
            Some(_) => {
                shards().filter(|(_, other)| other.fence == replica.fence && other.is_follower()).collect()
            }
            None => Vec::new(),
        };

        let is_awaited =
            members.iter().chain([&(node, replica)]).any(|(node, shard)| is_awaited(node, shard));
        let further_gpus = members.iter().flat_map(|(node, shard)| gpus(&node.report, shard)).collect();
        match ready(node, replica, further_gpus) {
            ReplicaAvailability::Ready(ready) if !is_awaited => Some(ready),
            _ => None,
        }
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

/// The availability of a replica according to its node alone.
pub(super) fn reported_availability<'a>(
    node: &'a TimedReport,
    replica: &'a ShardReport,
) -> ReplicaAvailability<'a> {
    match replica.phase {
        ShardPhase::Ready => ready(node, replica, Vec::new()),
        ShardPhase::Fetching | ShardPhase::Loading => ReplicaAvailability::Loading,
        ShardPhase::Draining => ReplicaAvailability::Draining,
        ShardPhase::Failed => ReplicaAvailability::Failed(&replica.detail),
    }
}

fn ready<'a>(
    node: &'a TimedReport,
    replica: &'a ShardReport,
    further_gpus: Vec<&'a GpuReport>,
) -> ReplicaAvailability<'a> {
    if replica.awaits_member {
        return ReplicaAvailability::Unavailable;
    }

    let ready = Ready { node, replica, tier: PriorityTier::Open, further_gpus };
    tier(ready.gpus())
        .map_or(ReplicaAvailability::Quarantined, |tier| ReplicaAvailability::Ready(Ready { tier, ..ready }))
}
