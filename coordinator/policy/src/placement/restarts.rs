//! The planner's last step: restarts the replicas that keep failing their checks, and those that an admin has named as far as their
//! pools can spare them.
//!
//! A restart keeps the replica's place, where its weights are, and needs no free GPU. The next one waits until enough replicas are ready again.

use helixflow_model::{Fence, ReplicaId};

use super::demand::Demand;
use super::planner::Planner;
use crate::state::{MAX_MOVES, Move, MoveReason, Remedy, Replica};

impl<'a> Planner<'a> {
    /// Such a replica is out of the routing already, so neither a limit nor a rollout holds its restart back.
    pub(super) fn restart_convicted(&mut self, demand: &Demand<'a>) {
        for (id, replica) in demand.replicas() {
            let fence = Fence { replica: id, generation: replica.generation };
            let remedy = self.state.current_conviction(fence).map(|conviction| conviction.remedy);

            if remedy == Some(Remedy::Restart) && self.stays(id, replica) && self.moves.len() < MAX_MOVES {
                let shards = replica.shards.clone();
                self.moves.push(Move::MoveReplica { fence, shards, reason: MoveReason::FailedChecks });
            }
        }
    }

    pub(super) fn restart_on_order(&mut self, demand: &Demand<'a>) {
        let failed = demand.unhealthy.iter().map(|(id, (replica, _))| (*id, *replica));
        let mut ordered: Vec<(ReplicaId, &Replica)> = demand.replicas().chain(failed).collect();
        ordered.retain(|(id, replica)| self.state.pending_restart(*id).is_some() && self.stays(*id, replica));

        if ordered.is_empty() || self.state.is_replacing_replicas(&demand.version.id) {
            return;
        }

        let observed = self.capacity.observed;
        let is_ready = |id: ReplicaId, replica: &Replica| observed.is_serving(id, replica);
        let ready =
            demand.replicas().filter(|(id, replica)| is_ready(*id, replica) && !self.has_move(*id)).count();
        let mut down = demand.target().saturating_sub(ready as u32);

        // Restarting a replica that is down costs no further capacity, so those go first.
        ordered.sort_by_key(|(id, replica)| is_ready(*id, replica));

        for (id, replica) in ordered {
            let Some(options) = self.state.pending_restart(id) else { continue };
            let limit = self.state.restart_limit(demand.version, demand.target(), options);

            let may_restart = if is_ready(id, replica) {
                down < limit
            } else {
                // A new leader may just not have heard yet that a replica is ready, so only a failure is certain.
                demand.unhealthy.contains_key(&id) || down <= limit.max(1)
            };
            if !may_restart || self.moves.len() >= MAX_MOVES {
                continue;
            }

            down += u32::from(is_ready(id, replica));
            self.moves.push(Move::MoveReplica {
                fence: Fence { replica: id, generation: replica.generation },
                shards: replica.shards.clone(),
                reason: MoveReason::Restarted { clears_cache: options.clears_cache },
            });
        }
    }

    /// Whether this plan leaves a replica alone, and its nodes could start it again.
    fn stays(&self, id: ReplicaId, replica: &Replica) -> bool {
        let is_usable = |node| self.capacity.node(node).is_some_and(|node| node.is_usable);
        replica.shards.iter().all(|shard| is_usable(shard.node)) && !self.has_move(id)
    }

    fn has_move(&self, id: ReplicaId) -> bool {
        self.moves.iter().any(|step| match step {
            Move::MoveReplica { fence, .. }
            | Move::RemoveReplica { fence, .. }
            | Move::AdoptGpus { fence, .. } => fence.replica == id,
            Move::PlaceReplica { .. } => false,
        })
    }
}
