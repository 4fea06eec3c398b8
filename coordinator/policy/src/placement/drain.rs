//! Replaces the replicas on draining and quarantined GPUs without interrupting service.
//!
//! A replica on draining GPUs still serves. Its replacement is therefore placed first, on healthy GPUs, and the
//! old one is removed once the new one is ready. If no better node exists, it stays. Only a few are replaced at a time,
//! because each one loads gigabytes. Nothing moves back automatically, so GPUs that recover cause no second move.

use std::cmp::Reverse;

use helixflow_model::{Fence, ReplicaId};

use super::{
    demand::Demand,
    planner::{Freed, Planner},
};
use crate::state::{MAX_MOVES, Move, Replica};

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
        let ready = demand.healthy.iter().filter(|(id, replica)| is_ready(id, replica)).count();
        let mut total_ready =
            ready + draining.iter().filter(|(id, draining)| is_ready(id, draining.replica)).count();
        for (id, draining) in draining {
            total_ready -= usize::from(self.is_ready(id, draining.replica));
            if total_ready < demand.target() as usize || self.moves.len() >= MAX_MOVES {
                return;
            }
            demand.draining.remove(&id);
            demand.serving = demand.serving.saturating_sub(1);
            self.capacity.release(id, draining.replica);
            self.replicas = self.replicas.saturating_sub(1);
            let fence = Fence { replica: id, generation: draining.replica.generation };
            self.moves.push(Move::RemoveReplica { fence, reason: draining.reason });
        }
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
