//! The planner's step that removes the replicas above a pool's target, those that are missed least first.

use std::cmp::Reverse;

use helixflow_model::{Fence, ReplicaId};

use super::{capacity::ShardsByPlace, demand::Demand, planner::Planner};
use crate::state::{MAX_MOVES, Move, MoveReason, Replica};

impl<'a> Planner<'a> {
    pub(super) fn remove_surplus(&mut self, demand: &mut Demand<'a>) {
        // The replicas that are chosen, but have to finish their requests first. A later plan removes them.
        let mut finishing = Vec::new();

        while demand.remaining() > demand.target() as usize && self.moves.len() < MAX_MOVES {
            // An unhealthy replica serves nobody, so it goes first, and at once.
            if let Some((id, (replica, _))) = demand.unhealthy.pop_last() {
                self.remove_above_target(demand, id, replica);
                continue;
            }

            let Some((id, replica)) = self.take_most_expendable(demand) else { break };

            // A rollout drains the versions that it replaces by itself.
            let may_stop_now = demand.is_replaced || self.drain(demand, id, replica);
            if may_stop_now {
                self.remove_above_target(demand, id, replica);
            } else {
                self.capacity.release(id, replica);
                finishing.push((id, replica));
            }
        }

        // The finishing replicas still run. They were left out only so that each choice sees the result of the earlier ones.
        for (id, replica) in finishing {
            self.capacity.restore(id, replica);
            demand.healthy.insert(id, replica);
            demand.serving += 1;
        }
    }

    fn remove_above_target(&mut self, demand: &Demand<'a>, id: ReplicaId, replica: &'a Replica) {
        self.capacity.release(id, replica);
        self.replicas = self.replicas.saturating_sub(1);

        let fence = Fence { replica: id, generation: replica.generation };
        let reason = MoveReason::AboveTarget { target: demand.target() };
        self.moves.push(Move::RemoveReplica { fence, reason });
    }

    /// Takes the healthy replica that is missed least out of the demand.
    fn take_most_expendable(&self, demand: &mut Demand<'a>) -> Option<(ReplicaId, &'a Replica)> {
        // A replica on a silent node may turn out to be lost, and then the one that would go now is needed after all.
        let have_all_reported =
            demand.healthy.values().all(|replica| self.capacity.observed.has_reported(replica));
        if demand.target() > 0 && !have_all_reported {
            return None;
        }

        let shards = self.capacity.shards_by_place(demand.key);
        let id = demand
            .healthy
            .iter()
            .max_by_key(|&(&id, &replica)| self.removal_order(demand, &shards, id, replica))
            .map(|(&id, _)| id)?;

        demand.serving = demand.serving.saturating_sub(1);
        demand.healthy.remove_entry(&id)
    }

    /// Returns the key by which healthy replicas are removed, the greatest first. Each part decides only if the earlier ones are equal.
    fn removal_order(
        &self,
        demand: &Demand<'a>,
        shards: &ShardsByPlace,
        id: ReplicaId,
        replica: &'a Replica,
    ) -> impl Ord {
        // A replica that is not ready has no requests and no cache to lose.
        let is_unready = !self.is_ready(id, replica);

        // Of those, the one that has loaded for the fewest minutes loses least.
        let fence = Fence { replica: id, generation: replica.generation };
        let loading = self.capacity.observed.loading.get(&fence);
        let minutes_loaded = loading.map_or(0, |loading| loading.as_secs() / 60);

        // Autoscaling keeps to a replica that it has begun to drain. Otherwise it prefers the least used one, and then the hottest.
        let is_scaling_away = self.state.is_scaling_away(&demand.key.id, id);
        let scale_down_order = demand
            .elastic
            .map(|share| self.capacity.scale_down_order(shards, share.demand, share.min, id, replica));

        // An original that has returned has the warm cache, and its replacement has not.
        let is_stand_in = matches!(replica.reason, MoveReason::NodeLost { .. })
            && demand.healthy.values().any(|other| replica.stands_in_for(other));

        // Taking from the fullest place keeps the model spread out. Among equals, the newest replica goes.
        let crowding = self.capacity.crowding(shards, replica);

        (is_unready, Reverse(minutes_loaded), is_scaling_away, is_stand_in, scale_down_order, crowding, id)
    }
}
