//! What the planner does about replicas on lost nodes. A lost node has only been silent, and its engines may be healthy and warm.
//!
//! For example, `coder` starts in 30 minutes, and its node is cut off.
//!
//! | after | with free GPUs | without |
//! |---|---|---|
//! | a lease | a replacement starts beside the silent replica | nothing happens |
//! | 30 minutes | the replacement is ready, and the silent replica is removed | a replacement displaces a less important model |
//!
//! Whenever the node returns before the replacement is ready, the replacement is the surplus replica, and goes.

use std::time::Duration;

use helixflow_model::{Fence, NodeId, RegionStatus, ReplicaId};

use super::demand::Demand;
use super::gpu_needs::is_on_attached_engine;
use super::planner::Planner;
use super::{PlacementInputs, ShortfallReason};
use crate::state::{ClusterState, MAX_MOVES, Move, MoveReason, Replica};

/// The shortest wait for a silent replica on an attached engine. Kubernetes tolerates an unreachable node for as long.
pub const MIN_WAIT_FOR_RETURN: Duration = Duration::from_mins(5);

/// A replica with a shard on a lost node.
#[derive(Clone, Copy)]
pub(super) struct SilentReplica<'a> {
    pub(super) replica: &'a Replica,
    /// The lost node.
    pub(super) node: NodeId,
    /// Whether the replica may still return in time, so that no healthy engine is stopped for its replacement.
    pub(super) is_awaited: bool,
    /// Whether one of its engines is known to have ended, so that the others are of no use.
    pub(super) has_ended: bool,
}

impl SilentReplica<'_> {
    /// Whether the replica is overdue or has ended, and has shards on other nodes, whose GPUs may be taken.
    pub(super) fn has_abandoned_shards(&self) -> bool {
        (self.has_ended || !self.is_awaited) && self.replica.shards.len() > 1
    }
}

impl PlacementInputs {
    /// Whether a replica on a lost node may still return before a replacement could serve.
    pub(crate) fn awaits_return(&self, state: &ClusterState, replica: &Replica) -> bool {
        let is_awaited = |node: NodeId| {
            if is_declared_lost(state, node) || state.is_drain_forced(node) {
                return false;
            }

            // A node that reports again counts as lost until it has been steady for a while.
            let silence = self.silences.get(&node).copied().unwrap_or_default();
            self.live.contains(&node) || silence < wait_for_return(state, replica, node)
        };

        let nodes = replica.shards.iter().map(|shard| shard.node);
        nodes.filter(|node| state.is_node_lost(*node)).all(is_awaited)
    }
}

/// Whether an admin has failed the node's region over.
pub(super) fn is_declared_lost(state: &ClusterState, node: NodeId) -> bool {
    let region = state.nodes().get(&node).map(|node| state.region(&node.region));
    region.is_none_or(|region| region.status == RegionStatus::Failed && region.by_operator)
}

/// Returns the silence after which a replica's replacement may displace others. The built-in engine starts in seconds, and gets none.
fn wait_for_return(state: &ClusterState, replica: &Replica, node: NodeId) -> Duration {
    let Some(pool) = state.pool(&replica.model).filter(|_| is_on_attached_engine(state, replica, node))
    else {
        return Duration::ZERO;
    };

    let start_time = state.problem_log().start_time(&pool.version.id);
    start_time.unwrap_or_default().max(MIN_WAIT_FOR_RETURN)
}

impl Demand<'_> {
    /// Returns the number of silent replicas that may still return in time.
    pub(super) fn awaited(&self) -> u32 {
        self.silent.values().filter(|silent| silent.is_awaited).count() as u32
    }

    /// Whether the model lacks no more replicas than may still return.
    pub(super) fn only_awaits_returns(&self) -> bool {
        self.awaited() > 0 && self.serving + self.awaited() >= self.target()
    }

    /// Returns the lost node of a silent replica whose absence the next replica makes up for.
    pub(super) fn node_to_replace(&self) -> Option<NodeId> {
        let is_replaced = |silent: &&SilentReplica<'_>| {
            self.replicas().any(|(_, other)| other.stands_in_for(silent.replica))
        };

        let unreplaced = self.silent.values().find(|silent| !is_replaced(silent));
        let is_gap = self.serving as usize + self.silent.len() >= self.target() as usize;
        unreplaced.or(self.silent.values().next()).filter(|_| is_gap).map(|silent| silent.node)
    }
}

impl<'a> Planner<'a> {
    /// Removes the silent replicas that the pool would not need even if they returned now.
    pub(super) fn remove_silent(&mut self, demand: &mut Demand<'a>) {
        if demand.silent.is_empty() {
            return;
        }

        let observed = self.capacity.observed;
        let stays = |id: ReplicaId| !self.state.is_scaling_away(&demand.key.id, id);
        let healthy = demand.healthy.iter();
        let ready = healthy.filter(|(id, replica)| observed.is_serving(**id, replica) && stays(**id)).count();

        let target = demand.target();
        let surplus = (ready + demand.silent.len()).saturating_sub(target as usize);

        // Those go first that had no warm engine when they fell silent, and then the newest.
        let mut silent: Vec<_> = demand.silent.iter().map(|(id, silent)| (*id, *silent)).collect();
        silent.sort_by_key(|(id, silent)| (!self.is_ready(*id, silent.replica), *id));

        for (id, SilentReplica { replica, node, .. }) in silent.into_iter().rev().take(surplus) {
            // A replica that is heard again is about to be healthy, and then its replacement is the one that goes.
            let is_returning = target > 0 && observed.has_reported(replica) && self.is_ready(id, replica);
            if is_returning || self.moves.len() >= MAX_MOVES {
                continue;
            }

            let has_successor = ready > 0 && demand.replicas().any(|(_, other)| other.stands_in_for(replica));
            let reason = if has_successor {
                MoveReason::Replaced { node }
            } else {
                MoveReason::AboveTarget { target }
            };

            demand.silent.remove(&id);
            self.capacity.release(id, replica);
            self.replicas = self.replicas.saturating_sub(1);

            let fence = Fence { replica: id, generation: replica.generation };
            self.moves.push(Move::RemoveReplica { fence, reason });
        }
    }

    /// Starts a replacement beside a silent replica. A replica on several nodes may exchange the lost one instead: at once if it has
    /// ended anyway, and otherwise only if it is overdue and no whole replacement fits.
    pub(super) fn replace_silent(
        &mut self,
        demand: &mut Demand<'a>,
        node: NodeId,
    ) -> Result<(), ShortfallReason> {
        let abandoned = demand.silent.iter().filter(|(_, silent)| silent.has_abandoned_shards());
        let abandoned =
            abandoned.min_by_key(|(_, silent)| !silent.has_ended).map(|(id, silent)| (*id, *silent));

        let Some((id, silent)) = abandoned else {
            return self.place(demand, MoveReason::NodeLost { node });
        };
        if !silent.has_ended && self.place(demand, MoveReason::NodeLost { node }).is_ok() {
            return Ok(());
        }

        self.relocate(demand, id, silent.replica, MoveReason::NodeLost { node: silent.node })?;
        demand.silent.remove(&id);
        Ok(())
    }
}

impl Replica {
    /// Whether this replica was placed because a node of that older replica was lost.
    pub(super) fn stands_in_for(&self, original: &Self) -> bool {
        let is_for_its_node = matches!(self.reason, MoveReason::NodeLost { node } if original.runs_on(node));
        is_for_its_node && original.placed < self.placed
    }
}
