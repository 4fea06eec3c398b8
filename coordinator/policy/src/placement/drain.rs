//! Replaces the replicas on draining and quarantined GPUs without interrupting service.
//!
//! A replica on draining GPUs still serves. Its replacement is therefore placed first, on healthy GPUs, and the
//! old one is removed once the new one is ready. If no better node exists, it stays unless the drain is forced. Only a few are replaced at a time,
//! because each one loads gigabytes. Nothing moves back automatically, so GPUs that recover cause no second move.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use helixflow_model::{Fence, ModelId, ReplicaId, SchedulingState};

use super::{
    ShortfallReason,
    demand::{Demand, DrainingReplica},
    fill::Freed,
    planner::Planner,
};
use crate::state::{MAX_MOVES, Move, MoveReason, Replica};

/// The maximum number of replacements in progress in the whole cluster. An overheated row of machines is drained
/// within minutes, and its neighbours are not heated by loading all of its models at once.
pub const MAX_REPLACEMENTS: usize = 16;

impl<'a> Planner<'a> {
    /// Removes draining replicas whose replacements are ready. Those that are not ready themselves go first, because
    /// they get no requests.
    pub(super) fn remove_replaced(&mut self, demand: &mut Demand<'a>) {
        if demand.draining.is_empty() {
            return;
        }

        let is_ready = |id: &ReplicaId, replica: &Replica| self.is_ready(*id, replica);
        let mut draining = demand.by_urgency();
        draining.sort_by_key(|(id, draining)| is_ready(id, draining.replica));

        // A replacement that answers nothing for now cannot take the requests over.
        let interrupted = &self.capacity.observed.interrupted;
        let can_take_over = |id: &ReplicaId, replica: &Replica| {
            is_ready(id, replica)
                && !interrupted.contains(&Fence { replica: *id, generation: replica.generation })
        };

        let ready = demand.healthy.iter().filter(|(id, replica)| can_take_over(id, replica)).count();
        let mut total_ready =
            ready + draining.iter().filter(|(id, draining)| is_ready(id, draining.replica)).count();
        for (id, draining) in draining {
            total_ready -= usize::from(self.is_ready(id, draining.replica));
            if total_ready < demand.target() as usize || self.moves.len() >= MAX_MOVES {
                return;
            }
            self.remove_draining(demand, id, draining.replica, draining.reason);
        }
    }

    /// Returns the models of which a replica that is to stay is not ready yet. This plan may have just placed it.
    pub(super) fn models_with_starts(&self, demands: &[Demand<'a>]) -> BTreeSet<&'a ModelId> {
        let has_start = |demand: &&Demand<'a>| {
            let ready = demand.healthy.iter().filter(|(id, replica)| self.is_ready(**id, replica)).count();
            ready + demand.draining.len() < demand.serving as usize
        };

        demands.iter().filter(has_start).map(|demand| &demand.version.id).collect()
    }

    /// Removes the replicas of a forced drain for which no replacement can be placed, as long as another replica of the model is ready.
    ///
    /// One that serves stays while the model has a start, since machines that are rebooted in turn would otherwise all be loading at once.
    pub(super) fn evict(&mut self, demand: &mut Demand<'a>, has_start: bool) {
        if matches!(self.unplaced.get(demand.key), None | Some(ShortfallReason::Limit)) {
            return;
        }

        let draining = demand.by_urgency();
        let healthy = demand.healthy.iter().filter(|(id, replica)| self.is_ready(**id, replica)).count();
        let serves = |id, draining: &DrainingReplica<'_>| {
            draining.scheduling != SchedulingState::Quarantined && self.is_ready(id, draining.replica)
        };

        let candidates: Vec<_> = draining
            .into_iter()
            .map(|(id, draining)| (id, draining.replica, serves(id, &draining)))
            .collect();
        let mut ready = healthy + candidates.iter().filter(|(.., serves)| *serves).count();
        for (id, replica, serves) in candidates {
            let forced =
                replica.shards.iter().map(|shard| shard.node).find(|node| self.state.is_drain_forced(*node));
            let Some(node) = forced else { continue };

            let is_being_replaced = demand.draining.len() <= demand.replacements();
            if is_being_replaced || self.moves.len() >= MAX_MOVES {
                continue;
            }

            if serves && has_start {
                self.turns.awaiting.insert(demand.key.clone(), ShortfallReason::AwaitsStart);
                continue;
            }
            if ready == usize::from(serves) {
                continue;
            }

            ready -= usize::from(serves);
            self.remove_draining(demand, id, replica, MoveReason::Evicted { node });
        }
    }

    fn remove_draining(
        &mut self,
        demand: &mut Demand<'a>,
        id: ReplicaId,
        replica: &'a Replica,
        reason: MoveReason,
    ) {
        demand.draining.remove(&id);
        demand.serving = demand.serving.saturating_sub(1);
        self.capacity.release(id, replica);
        self.replicas = self.replicas.saturating_sub(1);
        let fence = Fence { replica: id, generation: replica.generation };
        self.moves.push(Move::RemoveReplica { fence, reason });
    }

    /// Starts replacements for draining replicas, those on quarantined GPUs first. A lost or failed replica is
    /// moved, otherwise a new one is placed.
    pub(super) fn replace_draining(&mut self, demands: &mut [Demand<'a>]) -> Freed {
        let mut freed = Freed::Nothing;
        let mut in_progress: usize = demands.iter().map(Demand::replacements).sum();
        let mut open: Vec<_> = demands.iter_mut().filter(|demand| !demand.draining.is_empty()).collect();
        let worst = |demand: &Demand<'_>| demand.draining.values().map(|draining| draining.scheduling).max();
        open.sort_by_key(|demand| (Reverse(worst(demand)), demand.urgency()));

        for demand in open {
            for (_, draining) in demand.by_urgency().into_iter().skip(demand.replacements()) {
                if in_progress >= MAX_REPLACEMENTS || self.moves.len() >= MAX_MOVES {
                    return freed;
                }

                match self.serve(demand, draining.reason) {
                    Ok(Freed::Memory) => freed = Freed::Memory,
                    Ok(Freed::Nothing) => {}
                    Err(reason) => {
                        self.unplaced.insert(demand.key, reason);
                        break;
                    }
                }

                in_progress += 1;
            }
        }

        freed
    }
}
