//! Replica readiness, according to the replicated state and the reports of the replica's nodes.
//!
//! A node that reports a later epoch than this state is right, so a gateway that lags behind the log or is cut off from it
//! keeps working. Reports do not contain layers yet, so a replica that is known from a report alone is assumed to be whole.
//! For a replica on several nodes, the load of the first one counts, and the GPUs of all.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use helixflow_model::{Epoch, Fence, GpuReport, NodeId, ReplicaId, ShardPhase, ShardReport};

use super::{
    TimedReport,
    candidate::PriorityTier,
    heat::{gpus, tier},
};
use crate::state::{ClusterState, Replica};

/// A lost node is used only while its reports are younger than this: it may be cut off from the leader but not from this
/// gateway. The node of a crashed machine would cost each request a failed call.
const MAX_AGE_OF_LOST: Duration = Duration::from_secs(3);

/// The availability of a replica.
pub(super) enum ReplicaAvailability<'a> {
    Ready(Ready<'a>),
    Loading,
    Draining,
    /// One of its GPUs is quarantined. It gets no requests, even if no other replica can answer.
    Quarantined,
    /// It failed, for this reason.
    Failed(&'a str),
    /// Its node is lost and silent.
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
    let mut draining = false;
    let mut loading = false;
    let (mut head, mut further_gpus) = (None, Vec::new());
    for shard in &replica.shards {
        let node = reports.get(&shard.node);
        if state.is_node_lost(shard.node) && node.is_none_or(|node| node.age > MAX_AGE_OF_LOST) {
            return ReplicaAvailability::Unavailable;
        }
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
    let ready = Ready { node, replica, tier: PriorityTier::Open, further_gpus };
    tier(ready.gpus())
        .map_or(ReplicaAvailability::Quarantined, |tier| ReplicaAvailability::Ready(Ready { tier, ..ready }))
}
