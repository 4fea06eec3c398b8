//! Applies a placement plan: every move in order, or none.
//!
//! The moves are made on a draft, which replaces the replicas only if every move is valid.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{
    Bytes, Epoch, Fence, Generation, LayerRange, ModelSpec, NodeId, Permille, ReplicaId, ReplicaShape,
};

use super::{
    ClusterState, CommandOutcome, CommandRefusal, GpuClaim, MAX_MOVES, MAX_REPLICAS, MAX_SHARDS, ModelKey,
    Move, MoveReason, Replica, Shard,
    members::{check_limit, next_number},
    outcome::Resource,
};

impl ClusterState {
    pub(super) fn apply_plan(
        &mut self,
        based_on: Epoch,
        moves: Vec<Move>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let current = self.changed..self.epoch;
        if !current.contains(&based_on) {
            return Err(CommandRefusal::PlanStale { based_on, changed: self.changed });
        }

        if moves.len() > MAX_MOVES {
            return Err(CommandRefusal::TooMany { resource: Resource::Moves, limit: MAX_MOVES as u64 });
        }
        if moves.is_empty() {
            return Ok(CommandOutcome::Unchanged);
        }

        let mut draft = Draft::of(self);
        for step in moves {
            draft.apply(step)?;
        }

        let Draft { replicas, last_replica, .. } = draft;
        self.replicas = replicas;
        self.last_replica = last_replica;
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    /// Adds a replica that runs already, in place of any record with its id. It has to pass the same checks as a new one.
    pub(super) fn insert_replica(&mut self, id: ReplicaId, replica: Replica) -> Result<(), CommandRefusal> {
        let mut draft = Draft::of(self);
        if let Some(outdated) = self.replicas.get(&id) {
            draft.remove(Fence { replica: id, generation: outdated.generation })?;
        }

        check_limit(draft.replicas.len(), MAX_REPLICAS, Resource::Replicas)?;
        draft.reserve(&replica.model, &replica.shards)?;

        self.replicas.insert(id, replica);
        Ok(())
    }
}

/// The replicas after the moves so far.
struct Draft<'a> {
    state: &'a ClusterState,
    replicas: BTreeMap<ReplicaId, Replica>,
    committed: BTreeMap<NodeId, Bytes>,
    /// The claimed share of each GPU, by node and index, in thousandths.
    shares: BTreeMap<(NodeId, usize), u32>,
    last_replica: u64,
}

impl<'a> Draft<'a> {
    fn of(state: &'a ClusterState) -> Self {
        let mut shares: BTreeMap<(NodeId, usize), u32> = BTreeMap::new();
        for Shard { node, gpus, .. } in state.replicas.values().flat_map(|replica| &replica.shards) {
            for index in gpus.set.indices() {
                *shares.entry((*node, index)).or_default() += u32::from(gpus.share.0);
            }
        }

        Self {
            state,
            shares,
            replicas: state.replicas.clone(),
            committed: state.committed(),
            last_replica: state.last_replica,
        }
    }

    fn apply(&mut self, step: Move) -> Result<(), CommandRefusal> {
        match step {
            Move::PlaceReplica { model, version, shards, reason } => {
                self.place(ModelKey { id: model, version }, shards, reason)
            }
            Move::RemoveReplica { fence, .. } => self.remove(fence).map(drop),
            Move::MoveReplica { fence, shards, reason } => self.relocate(fence, shards, reason),
            Move::AdoptGpus { fence, node, gpus } => self.adopt(fence, node, gpus),
        }
    }

    fn adopt(&mut self, fence: Fence, node: NodeId, gpus: GpuClaim) -> Result<(), CommandRefusal> {
        let replica =
            self.replicas.get_mut(&fence.replica).filter(|replica| replica.generation == fence.generation);
        let shard = replica.and_then(|replica| replica.shards.iter_mut().find(|shard| shard.node == node));
        let shard = shard.ok_or(CommandRefusal::ReplicaChanged { fence })?;
        let before = std::mem::replace(&mut shard.gpus, gpus);
        self.release_gpus(node, before);
        self.claim_gpus(node, gpus)
    }

    fn claim_gpus(&mut self, node: NodeId, gpus: GpuClaim) -> Result<(), CommandRefusal> {
        let count = self.state.nodes.get(&node).map_or(0, |node| node.inventory.gpus.len());

        // An empty claim is not stored, so its share would be lost.
        let mut is_valid = !gpus.is_empty() || gpus == GpuClaim::default();
        for index in gpus.set.indices() {
            let share = self.shares.entry((node, index)).or_default();
            *share += u32::from(gpus.share.0);
            is_valid &= index < count && *share <= u32::from(Permille::WHOLE.0);
        }

        if is_valid { Ok(()) } else { Err(CommandRefusal::GpuUnavailable { node }) }
    }

    fn release_gpus(&mut self, node: NodeId, gpus: GpuClaim) {
        for index in gpus.set.indices() {
            let share = self.shares.entry((node, index)).or_default();
            *share = share.saturating_sub(gpus.share.0.into());
        }
    }

    fn place(
        &mut self,
        model: ModelKey,
        shards: Vec<Shard>,
        reason: MoveReason,
    ) -> Result<(), CommandRefusal> {
        check_limit(self.replicas.len(), MAX_REPLICAS, Resource::Replicas)?;
        let number = next_number(self.last_replica, Resource::Replicas)?;
        self.reserve(&model, &shards)?;
        self.last_replica = number;

        let placed = self.state.epoch;
        self.replicas
            .insert(ReplicaId(number), Replica { generation: Generation(1), model, shards, placed, reason });
        Ok(())
    }

    fn relocate(
        &mut self,
        fence: Fence,
        shards: Vec<Shard>,
        reason: MoveReason,
    ) -> Result<(), CommandRefusal> {
        let Replica { generation, model, .. } = self.remove(fence)?;

        // The earlier incarnation may have used the next generation for another move.
        if self.state.is_of_earlier_incarnation(fence.replica) {
            return self.place(model, shards, reason);
        }

        let generation = Generation(next_number(generation.0, Resource::Generations)?);
        self.reserve(&model, &shards)?;
        let placed = self.state.epoch;
        self.replicas.insert(fence.replica, Replica { generation, model, shards, placed, reason });
        Ok(())
    }

    /// Removes a replica and frees its memory and its GPUs.
    fn remove(&mut self, fence: Fence) -> Result<Replica, CommandRefusal> {
        let is_current =
            self.replicas.get(&fence.replica).is_some_and(|replica| replica.generation == fence.generation);
        let removed = if is_current { self.replicas.remove(&fence.replica) } else { None };
        let replica = removed.ok_or(CommandRefusal::ReplicaChanged { fence })?;
        for (node, memory) in replica.memory(self.state.model_memory(&replica.model)) {
            let committed = self.committed.entry(node).or_default();
            committed.0 = committed.0.saturating_sub(memory.0);
        }

        for shard in &replica.shards {
            self.release_gpus(shard.node, shard.gpus);
        }

        Ok(replica)
    }

    /// Checks the shards of a replica and reserves their memory and their GPUs.
    fn reserve(&mut self, model: &ModelKey, shards: &[Shard]) -> Result<(), CommandRefusal> {
        let spec =
            self.state.pool(model).ok_or_else(|| CommandRefusal::UnknownModel { model: model.clone() })?.spec;
        check_layers(spec, shards)?;

        let mut nodes = BTreeSet::new();
        for shard in shards {
            if !nodes.insert(shard.node) {
                return Err(CommandRefusal::DuplicateNode { node: shard.node });
            }
            self.reserve_shard(model, spec, shard)?;
            self.claim_gpus(shard.node, shard.gpus)?;
        }

        Ok(())
    }

    fn reserve_shard(
        &mut self,
        model: &ModelKey,
        spec: &ModelSpec,
        shard: &Shard,
    ) -> Result<(), CommandRefusal> {
        let node =
            self.state.nodes.get(&shard.node).ok_or(CommandRefusal::UnknownNode { node: shard.node })?;
        if self.state.is_lost(node) {
            return Err(CommandRefusal::NodeLost { node: shard.node });
        }

        if !node.supports(spec) {
            return Err(CommandRefusal::UnsupportedGpus { node: shard.node });
        }
        if !self.state.version_settings(model).permits(&node.region) {
            return Err(CommandRefusal::OutsideRegions { node: shard.node });
        }

        let committed = self.committed.entry(shard.node).or_default();
        let free = Bytes(node.capacity.memory.0.saturating_sub(committed.0));
        let needed = self.state.model_memory(model).of(shard.layers);
        if needed > free {
            return Err(CommandRefusal::NotEnoughMemory { node: shard.node, free, needed });
        }

        committed.0 = committed.0.saturating_add(needed.0);
        Ok(())
    }
}

/// Checks that the shards cover every layer in order, and that none is empty. Each member of a group has them all.
fn check_layers(spec: &ModelSpec, shards: &[Shard]) -> Result<(), CommandRefusal> {
    if shards.len() > MAX_SHARDS {
        return Err(CommandRefusal::TooMany { resource: Resource::Shards, limit: MAX_SHARDS as u64 });
    }

    if let Some(ReplicaShape { nodes, .. }) = spec.parallelism {
        let is_whole = |shard: &Shard| shard.layers == LayerRange { first: 0, end: spec.layers };
        let is_complete = shards.len() == nodes as usize && shards.iter().all(is_whole);
        return is_complete
            .then_some(())
            .ok_or(CommandRefusal::LayersNotCovered { layers: spec.layers, expected: 0 });
    }

    let mut expected = 0;
    for shard in shards {
        let range = shard.layers;
        if range.first != expected || range.end <= range.first || range.end > spec.layers {
            return Err(CommandRefusal::LayersNotCovered { layers: spec.layers, expected });
        }
        expected = range.end;
    }

    if expected == spec.layers {
        Ok(())
    } else {
        Err(CommandRefusal::LayersNotCovered { layers: spec.layers, expected })
    }
}
