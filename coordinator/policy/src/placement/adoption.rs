//! Compares the GPUs that shards claim with those that they need and use.
//!
//! A shard that was placed before its node had an inventory claims no GPUs, and the node chose some. The plan adopts those, so
//! that an upgrade moves no replica that can stay. Until they are reported, the node's GPUs are not given to other shards.

use std::collections::BTreeMap;

use helixflow_model::{Fence, NodeId, ReplicaId};

use super::{capacity::ActualGpus, gpu_needs::GpuNeeds, planner::Planner};
use crate::state::{GpuClaim, GpuSet, MAX_MOVES, ModelKey, Move, Replica, Shard};

/// The replicas whose GPUs are not right, each with the node concerned.
#[derive(Default)]
pub(super) struct GpuConflicts {
    /// They run on GPUs that other replicas claim. They serve, so they are replaced before they are removed.
    pub(super) shared: BTreeMap<ReplicaId, NodeId>,
    /// Their claims do not suit the engine that the node has now.
    pub(super) outdated: BTreeMap<ReplicaId, NodeId>,
}

impl<'a> Planner<'a> {
    /// Adopts the reported GPUs of shards, and returns the replicas that must move instead.
    pub(super) fn adopt_gpus(&mut self) -> GpuConflicts {
        let state = self.capacity.state;
        let observed = self.capacity.observed;
        let mut conflicts = GpuConflicts::default();
        let mut unclaimed = Vec::new();
        let mut known_needs: BTreeMap<(usize, &ModelKey), GpuNeeds> = BTreeMap::new();

        let shards = state
            .replicas()
            .iter()
            .flat_map(|(id, replica)| replica.shards.iter().map(move |shard| (*id, replica, shard)));
        for (id, replica, shard) in shards {
            let node = self
                .capacity
                .node(shard.node)
                .filter(|node| node.is_usable && !node.node.inventory.gpus.is_empty());
            let Some((kind, inventory)) = node.map(|node| (node.inventory, &*node.node.inventory)) else {
                continue;
            };

            let needs = match replica.shards.len() {
                1 => {
                    &*known_needs.entry((kind, &replica.model)).or_insert_with(|| self.needs(replica, shard))
                }
                _ => &self.needs(replica, shard),
            };

            if !shard.gpus.is_empty() && !needs.accept(shard.gpus) {
                conflicts.outdated.insert(id, shard.node);
                continue;
            }

            let fence = Fence { replica: id, generation: replica.generation };
            let reported =
                observed.running_on.get(&(fence, shard.node)).and_then(|ids| GpuSet::of_ids(inventory, ids));
            let set = reported.unwrap_or(shard.gpus.set);
            let Some(share) = needs.share(set.count()) else { continue };

            let gpus = GpuClaim { set, share };
            if set.is_empty() {
                // A failed shard may never report its GPUs.
                if share.0 > 0 && !self.has_failed(fence, shard.node) {
                    self.capacity.set_actual(id, &replica.model, shard, ActualGpus::Unknown);
                }
            } else if set != shard.gpus.set {
                let can_claim = needs.accept(gpus) && self.capacity.can_claim(shard, gpus);
                if can_claim && self.moves.len() < MAX_MOVES {
                    self.capacity.set_actual(id, &replica.model, shard, ActualGpus::Adopted(gpus));
                    self.moves.push(Move::AdoptGpus { fence, node: shard.node, gpus });
                    continue;
                }

                conflicts.shared.extend((!can_claim).then_some((id, shard.node)));
                unclaimed.push((id, replica, shard, gpus));
            }
        }

        // Counted last, so that they keep no other shard from being adopted.
        for (id, replica, shard, gpus) in unclaimed {
            self.capacity.set_actual(id, &replica.model, shard, ActualGpus::Unclaimed(gpus));
        }

        conflicts
    }

    fn needs(&self, replica: &'a Replica, shard: &Shard) -> GpuNeeds {
        let state = self.capacity.state;
        let key = &replica.model;
        match state.pool(key).map(|pool| pool.spec).zip(state.nodes().get(&shard.node)) {
            Some((spec, node)) if replica.shards.len() == 1 || spec.shape().is_group() => {
                GpuNeeds::of_replica(&node.inventory, spec, state.version_settings(key))
            }
            Some((spec, node)) => {
                GpuNeeds::of_part(&node.inventory, spec, state.model_memory(key).of(shard.layers))
            }
            None => GpuNeeds::Unassigned,
        }
    }
}
