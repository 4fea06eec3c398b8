//! Defragmentation: moves the fewest small replicas if a larger one fits only on their GPUs.
//!
//! A moving replica is replaced like one on draining GPUs, so it serves until its replacement is ready. The replacement's reason in the
//! state names it, which lets a new leader go on. Meanwhile, each plan keeps the GPUs for the larger replica.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{ModelId, ReplicaId, SchedulingState};

use super::demand::{Demand, DrainingReplica};
use super::planner::Planner;
use super::preemption::Claim;
use super::search::Search;
use super::{MAX_REPLACEMENTS, ShortfallReason};
use crate::state::{MAX_MOVES, MAX_REPLICAS, ModelKey, Move, MoveReason, Replica, Shard};

/// The nodes that are considered for one large replica, and the replicas on each.
const MAX_NODES: usize = 16;
const MAX_MOVERS: usize = 8;
/// The sets of replicas that are tried for one large replica, and in one plan. Each takes a search for every replica.
const MAX_ATTEMPTS: usize = 48;
const MAX_ATTEMPTS_PER_PLAN: usize = 96;

/// A replica that is moving, and the model that gets its GPUs.
pub(super) type Mover<'a> = (ReplicaId, &'a Replica, ModelId);

/// A replica that could move.
#[derive(Clone, Copy)]
struct Movable<'a> {
    /// The index of its demand.
    demand: usize,
    id: ReplicaId,
    replica: &'a Replica,
    /// Its GPUs, in thousandths.
    size: u32,
}

/// Marks the replicas whose replacements are placed. A move that no model waits for any longer ends as a surplus of replicas.
pub(super) fn mark_movers(demands: &mut [Demand<'_>]) {
    let lacking: BTreeSet<&ModelId> = demands
        .iter()
        .filter(|demand| demand.serving < demand.target())
        .map(|demand| &demand.key.id)
        .collect();
    let mut awaiting = BTreeSet::new();
    for demand in demands.iter_mut().filter(|demand| demand.serving > demand.target()) {
        let replacements: Vec<&Replica> = demand.healthy.values().copied().collect();
        for reason in replacements.into_iter().map(|replacement| &replacement.reason) {
            if let MoveReason::MakesRoom { replica, model } = reason
                && lacking.contains(model)
                && demand.healthy.len() > demand.target() as usize
                && demand.begin_move(*replica, reason.clone())
            {
                awaiting.insert(model);
            }
        }
    }

    demands.iter_mut().for_each(|demand| demand.inherits_gpus |= awaiting.contains(&demand.key.id));
}

/// Returns the marked replicas that are left.
pub(super) fn movers<'a>(demands: &[Demand<'a>]) -> Vec<Mover<'a>> {
    let mover = |(id, draining): (&ReplicaId, &DrainingReplica<'a>)| match &draining.reason {
        MoveReason::MakesRoom { model, .. } => Some((*id, draining.replica, model.clone())),
        _ => None,
    };
    demands.iter().flat_map(|demand| &demand.draining).filter_map(mover).collect()
}

impl Demand<'_> {
    fn begin_move(&mut self, id: ReplicaId, reason: MoveReason) -> bool {
        let Some(replica) = self.healthy.remove(&id) else { return false };
        self.draining.insert(id, DrainingReplica { replica, reason, scheduling: SchedulingState::Draining });
        true
    }
}

impl<'a> Planner<'a> {
    /// Reserves the GPUs that a replica will get once its movers are gone, unless a higher priority may need them.
    pub(super) fn keep_room(&mut self, demand: &Demand<'a>, is_outranked: bool) {
        let own = self.movers.iter().filter(|(.., model)| *model == demand.key.id);
        let own: Vec<_> = own.map(|(id, replica, _)| (*id, *replica)).collect();
        if own.is_empty() || self.turns.awaiting.contains_key(demand.key) {
            return;
        }
        let Some(shards) = self.shards_without(demand, &own) else { return };

        if !is_outranked {
            self.capacity.reserve(demand.key, &shards);
        }

        self.turns.awaiting.insert(demand.key.clone(), ShortfallReason::AwaitsRoom);
    }

    fn shards_without(
        &mut self,
        demand: &Demand<'a>,
        gone: &[(ReplicaId, &'a Replica)],
    ) -> Option<Vec<Shard>> {
        gone.iter().for_each(|(id, replica)| self.capacity.release(*id, replica));
        let search = Search::new(&self.capacity, demand.key, demand.spec);
        let shards = if demand.spec.shape().is_group() {
            search.shards().ok()
        } else {
            search.best().map(|shard| vec![shard])
        };

        gone.iter().for_each(|(id, replica)| self.capacity.restore(*id, replica));
        shards
    }

    /// Starts the moves for one further replica of each model that lacks one, the most urgent model first.
    pub(super) fn make_room(&mut self, demands: &mut [Demand<'a>]) {
        let mut free = self.free_shares();
        if free.iter().all(|share| *share == 0) {
            return;
        }

        let is_open = |demand: &Demand<'a>| {
            demand.serving < demand.need()
                && !self.turns.awaiting.contains_key(demand.key)
                && self.movers.iter().all(|(.., model)| *model != demand.key.id)
                && self.claim(demands, demand) != Claim::Nothing
        };
        let mut open: Vec<usize> = (0..demands.len()).filter(|index| is_open(&demands[*index])).collect();
        open.sort_by_key(|index| demands[*index].urgency());

        let mut movables: Vec<_> =
            if open.is_empty() { Vec::new() } else { self.movables(demands).collect() };
        let mut attempts = MAX_ATTEMPTS_PER_PLAN;
        for index in open {
            let most = MAX_REPLACEMENTS.saturating_sub(demands.iter().map(Demand::replacements).sum());
            let is_full = self.moves.len() + most > MAX_MOVES || self.replicas + most > MAX_REPLICAS;
            if is_full || attempts == 0 || most == 0 {
                return;
            }

            let sets = self.sets_to_move(demands, index, &free, &movables).into_iter();
            for set in sets.filter(|set| set.len() <= most).take(MAX_ATTEMPTS.min(attempts)) {
                attempts -= 1;
                if let Some(shards) = self.find_replacements(demands, index, &set) {
                    self.start_moves(demands, index, set.into_iter().zip(shards));
                    free = self.free_shares();
                    movables.retain(|movable| demands[movable.demand].draining.is_empty());
                    break;
                }
            }
        }
    }

    /// Returns the free thousandths of a GPU on each node.
    fn free_shares(&self) -> Vec<u32> {
        let nodes = self.capacity.nodes.iter();
        nodes
            .map(|node| if node.is_usable && node.heat.takes_shards() { node.gpus.free_share() } else { 0 })
            .collect()
    }

    /// Returns the sets of replicas that would free enough: the fewest replicas first, and then the fewest GPUs.
    fn sets_to_move(
        &self,
        demands: &[Demand<'a>],
        index: usize,
        free: &[u32],
        movables: &[Movable<'a>],
    ) -> Vec<Vec<Movable<'a>>> {
        let search = Search::new(&self.capacity, demands[index].key, demands[index].spec);
        let all_free = free.iter().sum::<u32>();
        let most_free = free.iter().copied().max().unwrap_or(0);
        let members = demands[index].spec.shape().nodes;
        let sizes: Vec<_> = (0..free.len())
            .map(|node| search.crowded_out(node).filter(|size| size * members <= all_free))
            .collect();

        if sizes.iter().all(Option::is_none) {
            return Vec::new();
        }

        let mut on_node: Vec<Vec<Movable<'a>>> = vec![Vec::new(); free.len()];
        for movable in movables.iter().copied().filter(|movable| movable.size <= most_free) {
            let node = movable.replica.head().and_then(|node| self.capacity.index_of(node));
            if let Some(node) =
                node.filter(|node| sizes[*node].is_some_and(|size| movable.size < size * members))
            {
                on_node[node].push(movable);
            }
        }

        let candidate = |(node, mut movables): (usize, Vec<Movable<'a>>)| {
            movables.sort_by_key(|movable| (Reverse(movable.size), demands[movable.demand].priority));
            movables.truncate(MAX_MOVERS);
            let lacking = sizes[node]?.saturating_sub(free[node]);
            let fewest = (1..=movables.len()).find(|count| total(&movables[..*count]) >= lacking)?;
            Some((fewest, lacking, movables))
        };
        let mut nodes: Vec<_> = on_node.into_iter().enumerate().filter_map(candidate).collect();
        nodes.sort_by_key(|(fewest, lacking, _)| (*fewest, *lacking));

        let sets = nodes
            .iter()
            .take(MAX_NODES)
            .flat_map(|(_, lacking, all)| subsets(all).filter(|set| total(set) >= *lacking));
        let mut sets: Vec<_> = sets.collect();
        sets.sort_by_key(|set| (set.len(), total(set)));
        if members > 1 { self.sets_for_group(&search, members as usize, sets) } else { sets }
    }

    /// Joins the sets of several nodes of one zone, as many as a group lacks there. Each node takes part with its cheapest set.
    fn sets_for_group(
        &self,
        search: &Search<'_>,
        members: usize,
        sets: Vec<Vec<Movable<'a>>>,
    ) -> Vec<Vec<Movable<'a>>> {
        let pool = |node: usize| {
            let node = &self.capacity.nodes[node];
            (node.region, node.zone, node.node.inventory.gpus.first().map(|gpu| &gpu.name))
        };

        let mut pools = BTreeMap::<_, Vec<_>>::new();
        let mut seen = BTreeSet::new();
        for set in sets {
            let node = set.first().and_then(|first| self.capacity.index_of(first.replica.head()?));
            if let Some(node) = node.filter(|node| seen.insert(*node)) {
                pools.entry(pool(node)).or_default().push(set);
            }
        }

        let joined = pools.iter().flat_map(|(own, sets)| {
            let free =
                search.usable().filter(|node| pool(*node) == *own && search.fit(*node).is_ok()).count();
            sets.windows(members.saturating_sub(free).max(1)).map(<[_]>::concat)
        });
        let mut joined: Vec<_> = joined.collect();
        joined.sort_by_key(|set| (set.len(), total(set)));
        joined
    }

    /// Returns the replicas of the models that are at rest: complete, ready, and not in a rollout.
    fn movables(&self, demands: &[Demand<'a>]) -> impl Iterator<Item = Movable<'a>> {
        let is_at_rest = |demand: &Demand<'a>| {
            let deployment = self.state.deployments().get(&demand.key.id);
            demand.serving == demand.target()
                && demand.healthy.len() == demand.target() as usize
                && deployment.is_none_or(|deployment| {
                    deployment.rollout.is_none() && deployment.scaling.draining.is_empty()
                })
                && demand.healthy.iter().all(|(id, replica)| self.capacity.observed.is_serving(*id, replica))
        };

        let at_rest = demands.iter().enumerate().filter(move |(_, demand)| is_at_rest(demand));
        let replicas =
            at_rest.flat_map(|(index, demand)| demand.replicas().map(move |replica| (index, replica)));
        replicas.filter_map(|(demand, (id, replica))| {
            let [Shard { gpus, .. }] = replica.shards[..] else { return None };
            let size = gpus.set.count() * u32::from(gpus.share.0);
            (size > 0 && !self.turns.promised.contains(&id)).then_some(Movable { demand, id, replica, size })
        })
    }

    /// Reserves the place of the large replica and a replacement for each of these, or nothing. A replacement stays in its region,
    /// which some tenants may not leave.
    fn find_replacements(
        &mut self,
        demands: &[Demand<'a>],
        index: usize,
        set: &[Movable<'a>],
    ) -> Option<Vec<Shard>> {
        let gone: Vec<_> = set.iter().map(|movable| (movable.id, movable.replica)).collect();
        let large = self.shards_without(&demands[index], &gone)?;
        let region = &self.state.nodes().get(&large.first()?.node)?.region;
        let mut reserved: Vec<_> = large.iter().map(|shard| (demands[index].key, *shard)).collect();
        self.capacity.reserve(demands[index].key, &large);

        for Demand { key, spec, .. } in set.iter().map(|movable| &demands[movable.demand]) {
            let Some(shard) = Search::new(&self.capacity, key, spec).within(region).best() else {
                reserved.iter().for_each(|(key, shard)| self.capacity.cancel(key, shard));
                return None;
            };
            self.capacity.reserve(key, &[shard]);
            reserved.push((key, shard));
        }

        Some(reserved.into_iter().skip(large.len()).map(|(_, shard)| shard).collect())
    }

    fn start_moves(
        &mut self,
        demands: &mut [Demand<'a>],
        index: usize,
        moves: impl Iterator<Item = (Movable<'a>, Shard)>,
    ) {
        let large = demands[index].key;
        for (Movable { demand, id, .. }, shard) in moves {
            let demand = &mut demands[demand];
            let reason = MoveReason::MakesRoom { replica: id, model: large.id.clone() };
            demand.begin_move(id, reason.clone());
            demand.serving += 1;
            self.replicas += 1;

            let ModelKey { id: model, version } = demand.key.clone();
            self.moves.push(Move::PlaceReplica { model, version, shards: vec![shard], reason });
        }

        self.turns.awaiting.insert(large.clone(), ShortfallReason::AwaitsRoom);
    }
}

fn total(set: &[Movable<'_>]) -> u32 {
    set.iter().map(|movable| movable.size).sum()
}

/// Returns all subsets but the empty one, each in the order of the whole.
fn subsets<T: Copy>(all: &[T]) -> impl Iterator<Item = Vec<T>> {
    (1..1_u32 << all.len()).map(move |bits| {
        (0..).zip(all).filter(|(bit, _)| bits >> bit & 1 == 1).map(|(_, item)| *item).collect()
    })
}
