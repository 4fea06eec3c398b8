//! The planner: removes surplus replicas, moves unhealthy ones, places missing ones, replaces those on draining GPUs, and makes room
//! for large ones.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{Fence, NodeId, PoolRole, ReplicaId, SchedulingState};

use super::{
    BlockedModel, PlacementInputs, PlacementPlan, Shortfall, ShortfallReason,
    adoption::GpuConflicts,
    capacity::FreeCapacity,
    demand::{Demand, DrainingReplica, Urgency, divide_among_versions},
    preemption::MAX_PREEMPTIONS,
    room::{Mover, mark_movers, movers},
    search::Search,
    sharing::Turns,
};
use crate::state::{
    ClusterState, MAX_MOVES, MAX_REPLICAS, ModelKey, Move, MoveReason, Replica, ReplicaPool, Shard,
};

/// Plans the moves that lead to the desired replicas; none if they exist.
///
/// The same arguments give the same plan. Higher priorities go first. Within one, every model gets its first replica before any
/// gets its second. Among equals the model with the most GPUs or the largest memory goes first, because it is the hardest to place.
pub fn plan(state: &ClusterState, observed: &PlacementInputs) -> PlacementPlan {
    let (planner, demands) = make(state, observed);
    planner.into_plan(&demands)
}

/// Plans like [`plan`], and tells of each model that is blocked what keeps every node from taking a replica.
pub fn explain(state: &ClusterState, observed: &PlacementInputs) -> (PlacementPlan, Vec<BlockedModel>) {
    let (mut planner, demands) = make(state, observed);
    let blocked = demands.iter().filter_map(|demand| planner.blocked(demand)).collect();
    (planner.into_plan(&demands), blocked)
}

/// Makes the moves, and returns what they leave of each model's demand.
fn make<'a>(state: &'a ClusterState, observed: &'a PlacementInputs) -> (Planner<'a>, Vec<Demand<'a>>) {
    let mut planner = Planner::of(state, observed);
    let conflicts = planner.adopt_gpus();
    let mut demands: Vec<Demand<'_>> = planner.demands(&conflicts);
    mark_movers(&mut demands);

    for demand in &mut demands {
        planner.remove_replaced(demand);
        planner.remove_surplus(demand);
        planner.remove_stranded(demand);
    }

    planner.movers = movers(&demands);
    planner.fill(&mut demands);

    let mut hopeless = BTreeSet::new();
    for _ in 0..MAX_PREEMPTIONS {
        if !planner.preempt(&mut demands, &mut hopeless) {
            break;
        }
        // The displaced replicas may fit elsewhere.
        planner.fill(&mut demands);
    }

    loop {
        if let Freed::Nothing = planner.replace_draining(&mut demands) {
            let moves = planner.moves.len();
            for demand in &mut demands {
                planner.exchange_draining(demand);
                planner.evict(demand);
            }

            if planner.moves.len() == moves {
                planner.make_room(&mut demands);
                demands.iter().for_each(|demand| planner.restart_groups(demand));
                return (planner, demands);
            }
        }

        // Replicas that did not fit before may fit now.
        planner.fill(&mut demands);
    }
}

pub(super) struct Planner<'a> {
    pub(super) state: &'a ClusterState,
    failed: BTreeMap<Fence, BTreeSet<NodeId>>,
    live: &'a BTreeSet<NodeId>,
    ready: &'a BTreeSet<(Fence, NodeId)>,
    gpus: &'a BTreeMap<(Fence, NodeId), SchedulingState>,
    pub(super) capacity: FreeCapacity<'a>,
    pub(super) moves: Vec<Move>,
    /// The number of replicas after the moves so far.
    pub(super) replicas: usize,
    /// Why the last attempt to place a model failed.
    pub(super) unplaced: BTreeMap<&'a ModelKey, ShortfallReason>,
    pub(super) turns: Turns,
    /// The replicas that are moving to make room.
    pub(super) movers: Vec<Mover<'a>>,
}

impl<'a> Planner<'a> {
    fn of(state: &'a ClusterState, observed: &'a PlacementInputs) -> Self {
        let mut failed: BTreeMap<Fence, BTreeSet<NodeId>> = BTreeMap::new();
        for failure in &observed.failures {
            failed.entry(failure.fence).or_default().insert(failure.node);
        }

        Self {
            state,
            failed,
            live: &observed.live,
            ready: &observed.ready,
            gpus: &observed.gpus,
            capacity: FreeCapacity::of(state, observed),
            moves: Vec::new(),
            replicas: state.replicas().len(),
            unplaced: BTreeMap::new(),
            turns: Turns::default(),
            movers: Vec::new(),
        }
    }

    fn demands(&self, conflicts: &GpuConflicts) -> Vec<Demand<'a>> {
        let of_pool =
            |pool: ReplicaPool<'a>| (pool.key, Demand::of(self.state, self.capacity.observed, pool));
        let mut demands: BTreeMap<&ModelKey, Demand<'a>> = self.state.pools().map(of_pool).collect();
        for (id, replica) in self.state.replicas() {
            let Some(demand) = demands.get_mut(&replica.model) else { continue };
            let outdated = conflicts.outdated.get(id).map(|node| MoveReason::GpusChanged { node: *node });

            // A group on a quarantined GPU gets no requests, so its other nodes need not wait for a replacement.
            let quarantined = || {
                let draining = self.draining(*id, replica).filter(|_| demand.spec.shape().is_group())?;
                (draining.scheduling == SchedulingState::Quarantined).then_some(draining.reason)
            };
            if let Some(reason) = self.problem(*id, replica).or(outdated).or_else(quarantined) {
                demand.unhealthy.insert(*id, (replica, reason));
                continue;
            }

            demand.serving += 1;

            let shared = conflicts.shared.get(id).map(|node| DrainingReplica {
                replica,
                reason: MoveReason::GpusShared { node: *node },
                scheduling: SchedulingState::Draining,
            });

            match self.draining(*id, replica).or(shared) {
                Some(draining) => {
                    demand.draining.insert(*id, draining);
                }
                None => {
                    demand.healthy.insert(*id, replica);
                }
            }
        }

        let mut demands: Vec<_> = demands.into_values().collect();
        for versions in demands.chunk_by_mut(|left, right| left.key.id == right.key.id) {
            divide_among_versions(self.state, versions);
        }

        demands
    }

    /// A replica on draining or quarantined GPUs, with the worst of them.
    fn draining(&self, id: ReplicaId, replica: &'a Replica) -> Option<DrainingReplica<'a>> {
        let fence = Fence { replica: id, generation: replica.generation };
        let scheduling = |shard: &Shard| {
            let node = self.state.nodes().get(&shard.node)?;
            let of_gpus = self.gpus.get(&(fence, shard.node)).copied();
            let of_gpus = of_gpus.unwrap_or(node.heat.heat.scheduling);
            Some((of_gpus.max(self.state.node_setting(shard.node)), shard.node))
        };

        let worst: Option<(SchedulingState, NodeId)> = replica.shards.iter().filter_map(scheduling).max();
        let (scheduling, node) = worst.filter(|(scheduling, _)| !scheduling.keeps_shards())?;
        Some(DrainingReplica { replica, reason: MoveReason::GpusDrain { node }, scheduling })
    }

    /// Whether every shard of a replica is ready.
    pub(super) fn is_ready(&self, id: ReplicaId, replica: &Replica) -> bool {
        let fence = Fence { replica: id, generation: replica.generation };
        replica.shards.iter().all(|shard| self.ready.contains(&(fence, shard.node)))
    }

    pub(super) fn has_failed(&self, fence: Fence, node: NodeId) -> bool {
        self.failed.get(&fence).is_some_and(|nodes| nodes.contains(&node))
    }

    /// Why a replica is unhealthy; `None` for a healthy one.
    fn problem(&self, id: ReplicaId, replica: &Replica) -> Option<MoveReason> {
        let fence = Fence { replica: id, generation: replica.generation };
        replica.shards.iter().find_map(|shard| {
            let node = shard.node;
            if self.state.is_node_lost(node) {
                Some(MoveReason::NodeLost { node })
            } else {
                self.has_failed(fence, node).then_some(MoveReason::ReplicaFailed { node })
            }
        })
    }

    /// Removes replicas above the target: unhealthy ones first, then those that are not ready yet, then with autoscaling
    /// those that drain, the least used and the hottest ones, then those on the fullest nodes, then the newest.
    fn remove_surplus(&mut self, demand: &mut Demand<'a>) {
        let mut draining = Vec::new();
        while demand.remaining() > demand.target() as usize && self.moves.len() < MAX_MOVES {
            let unhealthy = demand.unhealthy.pop_last().map(|(id, (replica, _))| (id, replica));
            let Some((id, replica)) = unhealthy.or_else(|| self.take_most_expendable(demand)) else { break };

            // A rollout drains the versions that it replaces by itself.
            if unhealthy.is_none() && !demand.is_replaced && !self.drain(demand, id, replica) {
                self.capacity.release(id, replica);
                draining.push((id, replica));
                continue;
            }

            self.capacity.release(id, replica);
            self.replicas = self.replicas.saturating_sub(1);

            let fence = Fence { replica: id, generation: replica.generation };
            let reason = MoveReason::AboveTarget { target: demand.target() };
            self.moves.push(Move::RemoveReplica { fence, reason });
        }

        // They were left out only so that each further choice sees the result of the earlier ones.
        for (id, replica) in draining {
            self.capacity.restore(id, replica);
            demand.healthy.insert(id, replica);
            demand.serving += 1;
        }
    }

    /// Takes the healthy replica that is missed least; none while one of their nodes has not reported, which may be about to replace another.
    fn take_most_expendable(&self, demand: &mut Demand<'a>) -> Option<(ReplicaId, &'a Replica)> {
        let mut shards = demand.healthy.values().flat_map(|replica| &replica.shards);
        if demand.target() > 0 && shards.any(|shard| !self.live.contains(&shard.node)) {
            return None;
        }

        let shards = self.capacity.shards_by_place(demand.key);
        let expendability = |(id, replica): &(&ReplicaId, &&'a Replica)| {
            let unused = demand
                .elastic
                .map(|share| self.capacity.scale_down_order(&shards, share.demand, share.min, **id, replica));
            (
                !self.is_ready(**id, replica),
                self.state.is_scaling_away(&demand.key.id, **id),
                unused,
                self.capacity.crowding(&shards, replica),
                **id,
            )
        };
        let id = demand.healthy.iter().max_by_key(expendability).map(|(id, _)| *id)?;
        demand.serving = demand.serving.saturating_sub(1);
        demand.healthy.remove_entry(&id)
    }

    /// Adds a replica for the most urgent demand, repeatedly, until none can be placed.
    fn fill(&mut self, demands: &mut [Demand<'a>]) {
        let mut open: BTreeMap<Urgency<'a>, &mut Demand<'a>> =
            demands.iter_mut().map(|demand| (demand.urgency(), demand)).collect();
        let mut failed: Vec<&mut Demand<'a>> = Vec::new();
        while let Some((_, demand)) = open.pop_first() {
            if demand.serving >= demand.target() {
                continue;
            }

            match self.serve(demand, MoveReason::BelowTarget { target: demand.target() }) {
                Ok(Freed::Memory) => {
                    // Replicas that did not fit before may fit now.
                    open.insert(demand.urgency(), demand);
                    open.extend(failed.drain(..).map(|demand| (demand.urgency(), demand)));
                }
                Ok(Freed::Nothing) => {
                    // A decode replica may have opened a zone to its pool.
                    let pools = failed.extract_if(.., |other| other.role != PoolRole::Main);
                    open.extend(pools.map(|pool| (pool.urgency(), pool)));
                    open.insert(demand.urgency(), demand);
                }
                Err(reason) => {
                    self.unplaced.insert(demand.key, reason);
                    self.keep_room(demand, failed.iter().any(|other| other.priority > demand.priority));
                    failed.push(demand);
                }
            }
        }
    }

    /// Adds a serving replica for a model: moves an unhealthy one, or else places a new one with this reason.
    pub(super) fn serve(
        &mut self,
        demand: &mut Demand<'a>,
        reason: MoveReason,
    ) -> Result<Freed, ShortfallReason> {
        if self.moves.len() >= MAX_MOVES {
            return Err(ShortfallReason::Limit);
        }

        let freed = match demand.unhealthy.pop_first() {
            Some((id, (replica, problem))) => {
                self.relocate(demand, id, replica, problem.clone()).inspect_err(|_| {
                    demand.unhealthy.insert(id, (replica, problem));
                })?;
                let is_usable =
                    |shard: &Shard| self.capacity.node(shard.node).is_some_and(|node| node.is_usable);
                if replica.shards.iter().any(is_usable) { Freed::Memory } else { Freed::Nothing }
            }
            None => {
                self.place(demand, reason)?;
                Freed::Nothing
            }
        };

        demand.serving += 1;
        Ok(freed)
    }

    pub(super) fn relocate(
        &mut self,
        demand: &Demand<'a>,
        id: ReplicaId,
        replica: &'a Replica,
        reason: MoveReason,
    ) -> Result<(), ShortfallReason> {
        self.capacity.release(id, replica);
        let shards = Search::new(&self.capacity, demand.key, demand.spec).shards_after(&replica.shards);
        let shards = shards.inspect_err(|_| self.capacity.restore(id, replica))?;
        self.capacity.reserve(demand.key, &shards);

        let fence = Fence { replica: id, generation: replica.generation };
        self.moves.push(Move::MoveReplica { fence, shards, reason });
        Ok(())
    }

    fn place(&mut self, demand: &Demand<'a>, reason: MoveReason) -> Result<(), ShortfallReason> {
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

    fn into_plan(self, demands: &[Demand<'a>]) -> PlacementPlan {
        let shortfalls = demands.iter().filter_map(|demand| self.shortfall(demand)).collect();
        PlacementPlan {
            based_on: self.state.epoch(),
            moves: self.moves,
            shortfalls,
            draining: self.turns.draining,
        }
    }

    fn reason(&self, key: &ModelKey) -> Option<ShortfallReason> {
        self.turns.awaiting.get(key).or_else(|| self.unplaced.get(key)).cloned()
    }

    fn blocked(&mut self, demand: &Demand<'a>) -> Option<BlockedModel> {
        let missing = demand.missing();
        let is_draining = demand.draining.len() > demand.replacements();
        let reason = self.reason(demand.key).filter(|_| missing > 0 || is_draining)?;

        // Replicas that are to be replaced keep no node from taking the next one.
        demand.unhealthy.iter().for_each(|(id, (replica, _))| self.capacity.release(*id, replica));

        let unfit_nodes = Search::new(&self.capacity, demand.key, demand.spec).unfit_nodes();
        demand.unhealthy.iter().for_each(|(id, (replica, _))| self.capacity.restore(*id, replica));
        Some(BlockedModel { model: demand.key.clone(), missing, reason, unfit_nodes })
    }

    fn shortfall(&self, demand: &Demand<'a>) -> Option<Shortfall> {
        let missing = demand.missing();
        let reason = self.reason(demand.key).unwrap_or(ShortfallReason::Limit);
        (missing > 0).then(|| Shortfall {
            model: demand.key.clone(),
            desired: demand.target(),
            missing,
            reason,
        })
    }
}

/// Whether a move freed memory or GPUs on a live node.
pub(super) enum Freed {
    /// A replica was moved away.
    Memory,
    /// Nothing.
    Nothing,
}
