//! Groups: replicas whose attached engine has a member on each of several nodes.
//!
//! A plan gives a group all its nodes or none, so two groups never wait for each other's GPUs. Its members start and end together, and so
//! a restart is a move to the next generation. A node that is lost or has failed is exchanged, and the others keep their places and their weights.

use std::collections::BTreeMap;

use helixflow_model::{Fence, NodeId, ReplicaId};

use super::demand::Demand;
use super::planner::Planner;
use super::search::Search;
use super::{ShortfallReason, UnfitReason};
use crate::state::{MAX_MOVES, Move, MoveReason, Replica, Shard};

impl Search<'_> {
    /// Returns a shard for each member: in one zone, on GPUs of one product, and on as many nodes of `former` as possible.
    pub(super) fn members(&self, nodes: u32, former: &[Shard]) -> Result<Vec<Shard>, ShortfallReason> {
        if let Some(shards) = former.is_empty().then(|| self.sleeping_group(nodes)).flatten() {
            return Ok(shards);
        }

        let mut pools = BTreeMap::<_, Vec<_>>::new();
        let mut unfit_reasons = Vec::new();
        for index in self.usable() {
            let node = &self.capacity.nodes[index];
            match self.fit(index) {
                Ok(choice) => {
                    let gpu =
                        choice.claim.set.indices().next().and_then(|gpu| node.node.inventory.gpus.get(gpu));
                    let is_new = former.iter().all(|shard| shard.node != node.id);
                    let pool = pools.entry((node.region, node.zone, gpu.map(|gpu| &gpu.name))).or_default();
                    pool.push((is_new, self.rank(index, choice), self.whole_shard(index, choice)));
                }
                Err(unfit_reason) => unfit_reasons.push(unfit_reason),
            }
        }

        let found = pools.values().map(Vec::len).max().unwrap_or(0) as u32;
        let best_of = |mut pool: Vec<_>| {
            pool.sort_unstable();
            pool.truncate(nodes as usize);
            pool
        };
        let complete = pools.into_values().map(best_of).filter(|pool| pool.len() == nodes as usize);

        // The worst node of a pool decides, since it sets the pace.
        let best = complete.min_by_key(|pool| {
            (pool.iter().filter(|(is_new, ..)| *is_new).count(), pool.iter().map(|(_, rank, _)| *rank).max())
        });
        match best {
            Some(pool) => Ok(in_former_order(pool.into_iter().map(|(.., shard)| shard).collect(), former)),
            None => Err(self.too_few_nodes(nodes, found, &unfit_reasons)),
        }
    }

    /// Returns the shards that would wake a sleeping group: on its nodes, in its order, and on its GPUs.
    fn sleeping_group(&self, nodes: u32) -> Option<Vec<Shard>> {
        let sleepers = |index: usize| {
            let all = self.capacity.nodes[index].standby.into_iter().flat_map(|report| &report.sleepers);
            all.filter(|sleeper| sleeper.runs(self.spec) && sleeper.members.len() == nodes as usize)
        };

        self.usable().flat_map(sleepers).find_map(|first| {
            let shard = |node: &NodeId| {
                let index =
                    self.capacity.index_of(*node).filter(|index| self.capacity.nodes[*index].is_usable)?;
                let choice = self.fit(index).ok()?;
                let inventory = &self.capacity.nodes[index].node.inventory;
                let gpus = choice
                    .claim
                    .set
                    .indices()
                    .filter_map(|gpu| Some(inventory.gpus.get(gpu)?.id.clone()))
                    .collect();

                sleepers(index)
                    .any(|own| own.members == first.members && own.gpus == gpus)
                    .then(|| self.whole_shard(index, choice))
            };
            first.members.iter().map(shard).collect()
        })
    }

    fn too_few_nodes(&self, needed: u32, found: u32, unfit_reasons: &[UnfitReason]) -> ShortfallReason {
        let is_taken = |unfit_reason: &&UnfitReason| {
            matches!(unfit_reason, UnfitReason::GpusUnknown | UnfitReason::NoFreeGpus { .. })
        };
        match unfit_reasons.iter().copied().max() {
            nearest if found == 0 => nearest.unwrap_or(UnfitReason::NotLive).into_reason(self.spec),
            Some(nearest @ (UnfitReason::NoPower | UnfitReason::NoHostMemory { .. })) => {
                nearest.into_reason(self.spec)
            }
            Some(UnfitReason::Failed) => ShortfallReason::FailedEverywhere,
            _ => ShortfallReason::TooFewNodes {
                needed,
                gpus: self.spec.gpus.map_or(1, |gpus| gpus.count()),
                found,
                is_crowded: found as usize + unfit_reasons.iter().filter(is_taken).count() >= needed as usize,
            },
        }
    }
}

/// Gives the nodes that stay their former places.
fn in_former_order(mut shards: Vec<Shard>, former: &[Shard]) -> Vec<Shard> {
    let index_of = |node: NodeId| former.iter().position(|shard| shard.node == node);
    let mut kept: Vec<_> = shards.extract_if(.., |shard| index_of(shard.node).is_some()).collect();
    kept.sort_by_key(|shard| index_of(shard.node));
    for shard in kept {
        shards.insert(index_of(shard.node).unwrap_or(0).min(shards.len()), shard);
    }

    shards
}

impl<'a> Planner<'a> {
    /// Restarts the groups whose heads ask for it, unless this plan moves or removes them. The head paces its requests.
    pub(super) fn restart_groups(&mut self, demand: &Demand<'a>) {
        let observed = self.capacity.observed;
        let is_startable = |reason: &MoveReason| {
            !matches!(reason, MoveReason::NodeLost { .. } | MoveReason::GpusChanged { .. })
        };
        let unhealthy = demand.unhealthy.iter().filter(|(_, (_, reason))| is_startable(reason));
        for (id, replica) in demand.replicas().chain(unhealthy.map(|(id, (replica, _))| (*id, *replica))) {
            let fence = Fence { replica: id, generation: replica.generation };
            let is_usable = |shard: &Shard| self.capacity.node(shard.node).is_some_and(|node| node.is_usable);
            if observed.awaiting_generation.contains(&fence)
                && replica.shards.iter().all(is_usable)
                && self.moves.len() < MAX_MOVES
            {
                let shards = replica.shards.clone();
                let reason = MoveReason::GroupRestarted;
                self.moves.push(Move::MoveReplica { fence, shards, reason });
            }
        }
    }

    /// Exchanges the draining node of a group for which no whole replacement has room. The group stops meanwhile, so the model needs
    /// other replicas, all of them ready.
    pub(super) fn exchange_draining(&mut self, demand: &mut Demand<'a>) {
        let is_ready = |(id, replica): (ReplicaId, &Replica)| self.capacity.observed.is_serving(id, replica);
        let ready = demand.replicas().filter(|replica| is_ready(*replica)).count();
        if !demand.spec.shape().is_group() || demand.replacements() > 0 || self.moves.len() >= MAX_MOVES {
            return;
        }

        let mut draining = demand.by_urgency();
        draining.sort_by_key(|(id, group)| is_ready((*id, group.replica)));
        let Some((id, group)) = draining.into_iter().next() else { return };

        // A group whose member is silent for a moment is still worth keeping.
        let is_warm = self.capacity.observed.has_reported(group.replica) && self.is_ready(id, group.replica);
        let may_stop = !is_warm || (ready > 1 && ready == demand.serving as usize);
        if may_stop && self.relocate(demand, id, group.replica, group.reason).is_ok() {
            demand.draining.remove(&id);
        }
    }
}
