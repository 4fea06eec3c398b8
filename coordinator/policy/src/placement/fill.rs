//! The planner's step that gives pools their missing replicas from the free capacity, one replica at a time.

use std::collections::BTreeMap;

use helixflow_model::{Fence, PoolRole, ReplicaId};

use super::{
    ShortfallReason,
    demand::{Demand, Urgency},
    planner::Planner,
    search::Search,
};
use crate::state::{MAX_MOVES, MAX_REPLICAS, ModelKey, Move, MoveReason, Replica};

/// Whether a move has freed capacity that another replica could use.
pub(super) enum Freed {
    /// A replica has left a usable node, whose memory and GPUs are free now.
    Memory,
    Nothing,
}

impl<'a> Planner<'a> {
    /// Adds a replica to the most urgent pool, again and again, until no pool lacks one that fits.
    pub(super) fn fill(&mut self, demands: &mut [Demand<'a>]) {
        // A pool gets less urgent with each replica, so it queues again after each. That way the pools take turns.
        let mut queue: BTreeMap<Urgency<'a>, &mut Demand<'a>> =
            demands.iter_mut().map(|demand| (demand.urgency(), demand)).collect();
        let mut did_not_fit: Vec<&mut Demand<'a>> = Vec::new();

        while let Some((_, demand)) = queue.pop_first() {
            if demand.serving >= demand.target() {
                continue;
            }

            let reason = MoveReason::BelowTarget { target: demand.target() };
            let freed = match self.serve(demand, reason) {
                Ok(freed) => freed,
                Err(shortfall_reason) => {
                    self.unplaced.insert(demand.key, shortfall_reason);

                    // The pools further back in the queue must not take the GPUs that are being cleared for this one.
                    let is_outranked = did_not_fit.iter().any(|other| other.priority > demand.priority);
                    self.keep_room(demand, is_outranked);

                    did_not_fit.push(demand);
                    continue;
                }
            };

            // Freed memory may help any pool. Otherwise only a prefill pool may fit now, in a zone that has just got a decode replica.
            let may_fit_now = did_not_fit.extract_if(.., |other| match freed {
                Freed::Memory => true,
                Freed::Nothing => other.role != PoolRole::Main,
            });
            queue.extend(may_fit_now.map(|other| (other.urgency(), other)));
            queue.insert(demand.urgency(), demand);
        }
    }

    /// Gives a pool one more serving replica: moves an unhealthy one, or else places a new one for this reason.
    pub(super) fn serve(
        &mut self,
        demand: &mut Demand<'a>,
        reason: MoveReason,
    ) -> Result<Freed, ShortfallReason> {
        if self.moves.len() >= MAX_MOVES {
            return Err(ShortfallReason::Limit);
        }

        let Some((id, (replica, problem))) = demand.unhealthy.pop_first() else {
            let silent_before = demand.silent.len();
            match demand.node_to_replace().filter(|_| demand.serving < demand.target()) {
                Some(node) => self.replace_silent(demand, node)?,
                None => self.place(demand, reason)?,
            }

            // A silent replica that has moved may have left nodes that still report.
            demand.serving += 1;
            return Ok(if demand.silent.len() < silent_before { Freed::Memory } else { Freed::Nothing });
        };

        if let Err(shortfall_reason) = self.relocate(demand, id, replica, problem.clone()) {
            demand.unhealthy.insert(id, (replica, problem));
            return Err(shortfall_reason);
        }
        demand.serving += 1;

        // The capacity that a replica leaves on a lost node helps nobody.
        let has_left_usable_node = replica
            .shards
            .iter()
            .any(|shard| self.capacity.node(shard.node).is_some_and(|node| node.is_usable));
        Ok(if has_left_usable_node { Freed::Memory } else { Freed::Nothing })
    }

    /// Moves a replica, or changes nothing if it fits nowhere.
    pub(super) fn relocate(
        &mut self,
        demand: &Demand<'a>,
        id: ReplicaId,
        replica: &'a Replica,
        reason: MoveReason,
    ) -> Result<(), ShortfallReason> {
        // The replica may stay on some of its nodes, so its own capacity is free during the search.
        self.capacity.release(id, replica);
        let found = Search::new(&self.capacity, demand.key, demand.spec).shards_after(&replica.shards);

        let shards = match found {
            Ok(shards) => shards,
            Err(shortfall_reason) => {
                self.capacity.restore(id, replica);
                return Err(shortfall_reason);
            }
        };
        self.capacity.reserve(demand.key, &shards);

        let fence = Fence { replica: id, generation: replica.generation };
        self.moves.push(Move::MoveReplica { fence, shards, reason });
        Ok(())
    }

    /// Places a new replica, or changes nothing if it fits nowhere.
    pub(super) fn place(&mut self, demand: &Demand<'a>, reason: MoveReason) -> Result<(), ShortfallReason> {
        if self.replicas >= MAX_REPLICAS {
            return Err(ShortfallReason::Limit);
        }

        let shards = Search::new(&self.capacity, demand.key, demand.spec).shards()?;
        self.capacity.reserve(demand.key, &shards);
        self.replicas += 1;

        let ModelKey { id: model, version } = demand.key.clone();
        self.moves.push(Move::PlaceReplica { model, version, shards, reason });
        Ok(())
    }
}
