//! The planner: compares the replicas that should run with those that do, and returns the moves that close the gap.
//!
//! For example, `coder` should have two replicas and `embed` one. A replica of `coder` has failed on node 1. Node 2 has the other one.
//! Node 3 has two replicas of `embed`, and `coder` fits there only beside one of them.
//!
//! 1. **Sort the replicas** (`health`). `coder` has a healthy replica and an unhealthy one. `embed` has two healthy ones.
//! 2. **Remove what is not needed** (`surplus`). One replica of `embed` goes, and its GPUs count as free from here on.
//! 3. **Fill the gaps** (`fill`). The unhealthy replica of `coder` moves to node 3. Had node 1 only been lost, that replica would have
//!    stayed beside a new one (`silence`).
//! 4. **Preempt** (`preemption`). Had it not fitted, `coder` could have displaced a model of a lower priority.
//! 5. **Replace replicas on draining GPUs** (`drain`). There are none.
//! 6. **Make room** (`room`). Had `coder` still lacked a replica, smaller replicas could have moved out of its way.
//! 7. **Restart** (`restarts`). No replica fails its checks, and no admin has ordered a restart.
//!
//! The plan has two moves: remove a replica of `embed`, and move one of `coder`. The planner changes no state. It books each move in its
//! own copy of the free capacity, so that every step sees the cluster as it will be after the moves so far.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{Fence, NodeId};

use super::{
    BlockedModel, PlacementInputs, PlacementPlan, Shortfall, ShortfallReason,
    capacity::FreeCapacity,
    demand::Demand,
    fill::Freed,
    preemption::MAX_PREEMPTIONS,
    room::{Mover, mark_movers, movers},
    search::Search,
    sharing::Turns,
};
use crate::state::{ClusterState, ModelKey, Move};

/// Plans the moves that lead to the desired replicas; none if they exist.
///
/// The same arguments give the same plan. Higher priorities go first. Within one, every model gets its first replica before any
/// gets its second. Among equals the model with the most GPUs or the largest memory goes first, because it is the hardest to place.
pub fn plan(state: &ClusterState, observed: &PlacementInputs) -> PlacementPlan {
    let mut planner = Planner::new(state, observed);
    let demands = planner.make_moves();

    planner.into_plan(&demands)
}

/// Plans like [`plan`], and also says for each blocked model why no node can take a replica.
pub fn explain(state: &ClusterState, observed: &PlacementInputs) -> (PlacementPlan, Vec<BlockedModel>) {
    let mut planner = Planner::new(state, observed);
    let demands = planner.make_moves();

    let blocked = demands.iter().filter_map(|demand| planner.explain_if_blocked(demand)).collect();
    (planner.into_plan(&demands), blocked)
}

/// A plan while it is being made. The steps are methods of this type, each in the file that the example above names.
pub(super) struct Planner<'a> {
    pub(super) state: &'a ClusterState,
    /// The nodes on which each replica has failed recently.
    pub(super) failed_on: BTreeMap<Fence, BTreeSet<NodeId>>,
    /// The memory and the GPUs that are free after the moves so far.
    pub(super) capacity: FreeCapacity<'a>,
    pub(super) moves: Vec<Move>,
    /// The number of replicas after the moves so far.
    pub(super) replicas: usize,
    /// Why the last attempt to place a model failed.
    pub(super) unplaced: BTreeMap<&'a ModelKey, ShortfallReason>,
    /// The replicas of autoscaling that are finishing their requests, and the models that wait for their GPUs.
    pub(super) turns: Turns,
    /// The replicas that are moving to make room.
    pub(super) movers: Vec<Mover<'a>>,
}

impl<'a> Planner<'a> {
    fn new(state: &'a ClusterState, observed: &'a PlacementInputs) -> Self {
        let mut failed_on: BTreeMap<Fence, BTreeSet<NodeId>> = BTreeMap::new();
        for failure in &observed.failures {
            failed_on.entry(failure.fence).or_default().insert(failure.node);
        }

        Self {
            state,
            failed_on,
            capacity: FreeCapacity::of(state, observed),
            moves: Vec::new(),
            replicas: state.replicas().len(),
            unplaced: BTreeMap::new(),
            turns: Turns::default(),
            movers: Vec::new(),
        }
    }

    /// Takes all steps in their order. Returns each pool's demand as the moves leave it.
    fn make_moves(&mut self) -> Vec<Demand<'a>> {
        // The GPUs on which shards really run come first, or a later step could give them away a second time.
        let conflicts = self.adopt_gpus();
        let mut demands = self.sort_replicas(&conflicts);
        mark_movers(&mut demands);

        // Removals precede placements, so that the same plan can use the capacity that they free.
        for demand in &mut demands {
            self.remove_replaced(demand);
            self.remove_surplus(demand);
            self.remove_silent(demand);
            self.remove_stranded(demand);
        }
        self.movers = movers(&demands);

        // A missing replica matters more than one on a draining GPU, which may still serve.
        self.fill(&mut demands);
        self.fill_by_preemption(&mut demands);
        self.leave_draining_gpus(&mut demands);

        // Moving a healthy replica costs a start and its cache, so that is the last resort.
        self.make_room(&mut demands);

        // Only now is it known which replicas stay where they are.
        for demand in &demands {
            self.restart_groups(demand);
            self.restart_convicted(demand);
            self.restart_on_order(demand);
        }
        self.note_irreplaceable(&demands);

        demands
    }

    /// Lets the models that still lack replicas displace less important ones.
    fn fill_by_preemption(&mut self, demands: &mut [Demand<'a>]) {
        // The indices of the demands for which preemption has failed, so that the costly search is not repeated.
        let mut hopeless = BTreeSet::new();

        for _ in 0..MAX_PREEMPTIONS {
            if !self.preempt(demands, &mut hopeless) {
                return;
            }

            // The displaced replicas may fit elsewhere.
            self.fill(demands);
        }
    }

    /// Gets replicas off draining GPUs. Each repetition adds a move, and the number of moves has a limit, so the loop ends.
    fn leave_draining_gpus(&mut self, demands: &mut [Demand<'a>]) {
        loop {
            // A replacement interrupts nothing. The other ways are tried only once replacements free no further capacity.
            let may_have_freed_capacity = match self.replace_draining(demands) {
                Freed::Memory => true,
                Freed::Nothing => self.exchange_or_evict(demands),
            };
            if !may_have_freed_capacity {
                return;
            }

            // Replicas that did not fit before may fit now.
            self.fill(demands);
        }
    }

    /// Stops draining replicas for which no replacement has room, where their models can spare them. Returns whether it made a move.
    fn exchange_or_evict(&mut self, demands: &mut [Demand<'a>]) -> bool {
        let moves_before = self.moves.len();

        let starting = self.models_with_starts(demands);
        for demand in demands {
            self.exchange_draining(demand);
            self.evict(demand, starting.contains(&demand.version.id));
        }

        self.moves.len() != moves_before
    }

    fn into_plan(self, demands: &[Demand<'a>]) -> PlacementPlan {
        let shortfalls = demands.iter().filter_map(|demand| self.shortfall(demand)).collect();

        let stranded = demands.iter().filter(|demand| demand.draining.len() > demand.replacements());
        let blocked_drains = stranded
            .filter_map(|demand| Some((demand.key.clone(), self.shortfall_reason(demand.key)?)))
            .collect();

        PlacementPlan {
            based_on: self.state.epoch(),
            moves: self.moves,
            shortfalls,
            blocked_drains,
            draining: self.turns.draining,
        }
    }

    /// Returns the replicas that a pool still lacks after the moves, if any.
    fn shortfall(&self, demand: &Demand<'a>) -> Option<Shortfall> {
        let missing = demand.missing();
        if missing == 0 {
            return None;
        }

        // Without a failed attempt, the plan has reached one of its limits before this pool's turn.
        let reason = self.shortfall_reason(demand.key).unwrap_or(ShortfallReason::Limit);
        Some(Shortfall { model: demand.key.clone(), desired: demand.target(), missing, reason })
    }

    fn shortfall_reason(&self, key: &ModelKey) -> Option<ShortfallReason> {
        // That GPUs are already being freed for the model says more than that none is free yet.
        self.turns.awaiting.get(key).or_else(|| self.unplaced.get(key)).cloned()
    }

    /// Says why each node is unfit, if the pool lacks a replica or cannot leave draining GPUs.
    fn explain_if_blocked(&mut self, demand: &Demand<'a>) -> Option<BlockedModel> {
        let missing = demand.missing();
        let lacks_replacement = demand.draining.len() > demand.replacements();
        if missing == 0 && !lacks_replacement {
            return None;
        }

        let reason = self.shortfall_reason(demand.key)?;

        // A replica that is to be replaced keeps no node from taking the next one, so its capacity is free during the search.
        let unhealthy = demand.unhealthy.iter().map(|(id, (replica, _))| (*id, *replica));
        let abandoned = demand.silent.iter().filter(|(_, silent)| silent.has_abandoned_shards());
        let leaving: Vec<_> = unhealthy.chain(abandoned.map(|(id, silent)| (*id, silent.replica))).collect();

        for (id, replica) in &leaving {
            self.capacity.release(*id, replica);
        }
        let unfit_nodes = Search::new(&self.capacity, demand.key, demand.spec).unfit_nodes();
        for (id, replica) in &leaving {
            self.capacity.restore(*id, replica);
        }

        Some(BlockedModel { model: demand.key.clone(), missing, reason, unfit_nodes })
    }
}
