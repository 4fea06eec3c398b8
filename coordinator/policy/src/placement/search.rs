//! The search for the nodes and the GPUs of one new replica.

use std::{cell::OnceCell, cmp::Reverse, collections::BTreeMap};

use helixflow_model::{
    Autoscaling, Band, Bytes, Fence, LayerRange, ModelSpec, NodeId, Region, WeightsId, median,
};

use super::{
    ElasticDemand, EngineObstacle, ShortfallReason, UnfitReason,
    capacity::{FreeCapacity, NodeCapacity, ShardsByPlace},
    gpu_needs::GpuNeeds,
    gpu_pool::{Fragmentation, GpuChoice, Interconnect, ModelGpus},
    pipeline::{Candidate, SplitModel, split},
    roles::RoleZones,
    standby::{NodeStandby, SleeperEffect},
};
use crate::state::{GpuSet, ModelKey, ModelMemory, Shard, VersionSettings, reserved_host_memory};

/// A model that fails on this many sets of a node's GPUs, and runs on none, is not tried on the others.
const MAX_FAILURES: u32 = 2;

/// The order in which nodes get a new replica: the lowest one first, compared field by field.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// Whether the node was lost several times lately.
    is_unsteady: bool,
    /// Whether the model failed recently on other GPUs of the node.
    has_failed: bool,
    /// Whether its zone would have no prefill replica.
    lacks_prefill: bool,
    /// The demand that the replica would get in the node's region.
    demand: Reverse<usize>,
    /// Shards of the model in the node's region, and in its zone.
    around: (usize, usize),
    has_replica: bool,
    /// Whether no sleeping engine would be woken.
    is_cold_start: bool,
    interconnect: Interconnect,
    band: Band,
    /// Whether some of the model's files are not on the node's disk.
    is_uncached: bool,
    sleepers: SleeperEffect,
    lacks_host_memory: bool,
    fragmentation: Fragmentation,
    /// Replicas of the model on the node.
    replicas: usize,
    /// The idle GPUs that would be left: the best fit leaves the fewest.
    left: u32,
    /// Whether no other replica on the node has or fetches the same files.
    lacks_file: bool,
    /// The share of the node's memory that would be used.
    load: u128,
}

/// What a node has of the model.
#[derive(Clone, Copy, Default)]
struct Presence {
    gpus: ModelGpus,
    has_file: bool,
    /// Whether it reports that it has all files.
    is_cached: bool,
    failures: u32,
    /// Whether the failures rule out the whole node.
    is_ruled_out: bool,
    /// The obstacle of its engine, if that has one.
    engine: Option<UnfitReason>,
}

/// The search for one replica of a model.
pub(super) struct Search<'a> {
    pub(super) capacity: &'a FreeCapacity<'a>,
    key: &'a ModelKey,
    pub(super) spec: &'a ModelSpec,
    settings: &'a VersionSettings,
    shards: ShardsByPlace,
    zones: RoleZones,
    /// The demand, if the replica follows it. Those of the minimum of autoscaling are spread like fixed ones.
    demand: Option<&'a ElasticDemand>,
    /// The only region to search.
    region: Option<&'a Region>,
    /// By the index of the node.
    presence: Vec<Presence>,
    /// By the index of the inventory.
    needs: Vec<OnceCell<GpuNeeds>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(capacity: &'a FreeCapacity<'a>, key: &'a ModelKey, spec: &'a ModelSpec) -> Self {
        let mut presence = vec![Presence::default(); capacity.nodes.len()];
        for (index, gpus) in capacity.holders(key) {
            presence[*index].gpus.held = presence[*index].gpus.held.with(*gpus);
        }

        for index in capacity.with_file(&spec.sha256) {
            presence[index].has_file = true;
        }

        let weights = WeightsId::of(spec);
        for (here, node) in presence.iter_mut().zip(&capacity.nodes) {
            here.is_cached = node.standby.is_some_and(|report| report.weights.contains(&weights));
        }

        for failure in capacity.observed.failures.iter().filter(|failure| failure.model == *key) {
            let Some(index) = capacity.index_of(failure.node) else { continue };
            let gpus =
                GpuSet::of_ids(&capacity.nodes[index].node.inventory, &failure.gpus).unwrap_or_default();
            let here = &mut presence[index];
            here.gpus.failed = here.gpus.failed.with(gpus);
            here.failures += 1;
            here.is_ruled_out |= gpus.is_empty()
                || (here.failures == MAX_FAILURES && !is_ready_on(capacity, key, failure.node));
        }

        for (node, obstacle) in capacity.observed.engine_obstacles.get(key).into_iter().flatten() {
            let Some(index) = capacity.index_of(*node) else { continue };
            presence[index].engine = Some(match obstacle {
                EngineObstacle::Pending(_) => UnfitReason::UncheckedEngine,
                EngineObstacle::Unfit(_) => UnfitReason::UnfitEngine,
            });
        }

        let settings = capacity.state.version_settings(key);
        let shards = capacity.shards_by_place(key);
        let needs = vec![OnceCell::new(); capacity.inventories.len()];
        let has_minimum =
            |limits: Autoscaling| capacity.holders(key).len() >= (limits.min * spec.shape().nodes) as usize;
        let demand = capacity
            .observed
            .demand
            .get(&key.id)
            .filter(|_| capacity.state.autoscaling(&key.id).is_some_and(has_minimum));

        Self {
            capacity,
            key,
            spec,
            settings,
            zones: RoleZones::of(capacity, key),
            shards,
            demand,
            region: None,
            presence,
            needs,
        }
    }

    /// Leaves out the nodes of other regions.
    pub(super) fn within(self, region: &'a Region) -> Self {
        Self { region: Some(region), ..self }
    }

    /// Returns the thousandths of a GPU that a replica needs on a node whose other replicas are all that keeps it from taking one.
    pub(super) fn crowded_out(&self, index: usize) -> Option<u32> {
        let node = &self.capacity.nodes[index];
        let GpuNeeds::OneOf(needs) = self.needs(node) else { return None };

        let is_full = node.is_usable
            && matches!(
                self.fit(index),
                Err(UnfitReason::NoFreeGpus { .. }
                    | UnfitReason::NotEnoughMemory { .. }
                    | UnfitReason::NoHostMemory { is_crowded: true, .. })
            );
        needs.iter().map(|need| need.count * u32::from(need.share.0)).min().filter(|_| is_full)
    }

    /// The shards of a new replica: a single one on the best node, or several if no node has enough memory for all layers. The error
    /// contains the last condition that no node met.
    pub(super) fn shards(&self) -> Result<Vec<Shard>, ShortfallReason> {
        self.shards_after(&[])
    }

    /// The same for a replica that has had these shards. A group keeps as many of their nodes as it can.
    pub(super) fn shards_after(&self, former: &[Shard]) -> Result<Vec<Shard>, ShortfallReason> {
        if let nodes @ 2.. = self.spec.shape().nodes {
            return self.members(nodes, former);
        }
        if let Some(shard) = self.best() {
            return Ok(vec![shard]);
        }

        let nearest =
            self.usable().filter_map(|index| self.fit(index).err()).max().unwrap_or(UnfitReason::NotLive);
        let may_split = matches!(nearest, UnfitReason::NotEnoughMemory { .. }) && can_be_split(self.spec);
        may_split.then(|| self.split()).flatten().ok_or_else(|| nearest.into_reason(self.spec))
    }

    /// What keeps each node from taking a replica; nodes that could are absent.
    pub(super) fn unfit_nodes(&self) -> BTreeMap<NodeId, UnfitReason> {
        let unfit_reason = |(index, node): (usize, &NodeCapacity<'_>)| {
            Some((node.id, if node.is_usable { self.fit(index).err()? } else { UnfitReason::NotLive }))
        };
        self.capacity.nodes.iter().enumerate().filter_map(unfit_reason).collect()
    }

    pub(super) fn usable(&self) -> impl Iterator<Item = usize> {
        (0..self.capacity.nodes.len()).filter(|index| self.capacity.nodes[*index].is_usable)
    }

    fn needs(&self, node: &NodeCapacity<'_>) -> &GpuNeeds {
        let inventory = self.capacity.inventories[node.inventory];
        self.needs[node.inventory].get_or_init(|| GpuNeeds::of_replica(inventory, self.spec, self.settings))
    }

    /// The shard on the node with the lowest [`Rank`]; among equals, on the one with the lowest id.
    pub(super) fn best(&self) -> Option<Shard> {
        let mut best: Option<(Rank, Shard)> = None;
        for index in self.usable() {
            let node = &self.capacity.nodes[index];

            // Most nodes are full, or no better than the best so far, which is cheap to tell.
            let best_case = match self.needs(node) {
                GpuNeeds::Unmet(_) => continue,
                GpuNeeds::OneOf(needs) => match &needs[..] {
                    [need] if node.gpus.available(need, self.presence[index].gpus).count() < need.count => {
                        continue;
                    }
                    [need] => node.gpus.best_case(need),
                    _ => GpuChoice::default(),
                },
                GpuNeeds::Unassigned => GpuChoice::default(),
            };

            let is_better = |rank: Rank| best.as_ref().is_none_or(|(best, _)| rank < *best);
            if is_better(self.rank(index, best_case))
                && let Ok(choice) = self.fit(index)
                && is_better(self.rank(index, choice))
            {
                best = Some((self.rank(index, choice), self.whole_shard(index, choice)));
            }
        }

        best.map(|(_, shard)| shard)
    }

    pub(super) fn whole_shard(&self, index: usize, choice: GpuChoice) -> Shard {
        let layers = LayerRange { first: 0, end: self.spec.layers };
        Shard { node: self.capacity.nodes[index].id, layers, gpus: choice.claim }
    }

    pub(super) fn rank(&self, index: usize, choice: GpuChoice) -> Rank {
        let node = &self.capacity.nodes[index];
        let presence = &self.presence[index];
        let replicas = self.shards.nodes[index];
        let standby = self.standby(node);
        let sleepers = standby.as_ref().map(|standby| standby.effect(choice.claim.set)).unwrap_or_default();
        Rank {
            is_unsteady: node.is_unsteady,
            lacks_prefill: !self.zones.contain(node),
            is_cold_start: sleepers != SleeperEffect::Wakes,
            sleepers,
            lacks_host_memory: standby
                .is_some_and(|standby| standby.lacks_host_memory(choice.claim, node.free_host_memory())),
            has_failed: presence.failures > 0,
            demand: self.demand_at(node),
            around: self.shards.around(node),
            has_replica: replicas > 0,
            interconnect: choice.interconnect,
            band: choice.band.max(node.heat.band),
            fragmentation: choice.fragmentation,
            replicas,
            left: choice.left,
            lacks_file: !presence.has_file,
            is_uncached: !presence.is_cached,
            load: node.load_with(self.spec.node_memory()),
        }
    }

    fn standby(&self, node: &NodeCapacity<'a>) -> Option<NodeStandby<'a>> {
        Some(NodeStandby { report: node.standby?, inventory: &node.node.inventory, spec: self.spec })
    }

    fn demand_at(&self, node: &NodeCapacity<'_>) -> Reverse<usize> {
        Reverse(self.demand.map_or(0, |demand| self.shards.demand_per_shard(demand, node, 1)))
    }

    /// The GPUs that a live node would give a whole replica, or what keeps the node from taking one.
    pub(super) fn fit(&self, index: usize) -> Result<GpuChoice, UnfitReason> {
        let node = &self.capacity.nodes[index];
        let needs = self.needs(node);
        self.check_node(index, *needs == GpuNeeds::Unassigned)?;

        let choice = self.choose_gpus(index, needs)?;
        let host_tier = reserved_host_memory(self.spec, &node.node.inventory, choice.claim);
        if self.spec.node_memory() > node.free() {
            Err(UnfitReason::NotEnoughMemory { free: node.free() })
        } else if host_tier > Some(node.free_host_memory()) {
            Err(UnfitReason::NoHostMemory {
                is_crowded: host_tier <= node.node.inventory.host_memory,
                free: node.free_host_memory(),
            })
        } else if !self.capacity.can_feed(&[self.whole_shard(index, choice)], self.spec.shape().nodes) {
            Err(UnfitReason::NoPower)
        } else {
            self.presence[index].engine.map_or(Ok(choice), Err)
        }
    }

    /// Checks the conditions that concern a node as a whole. With `is_pooled`, its GPUs count as one device.
    fn check_node(&self, index: usize, is_pooled: bool) -> Result<(), UnfitReason> {
        let node = &self.capacity.nodes[index];
        let presence = &self.presence[index];
        let region = &node.node.region;
        Err(if !self.settings.permits(region) || self.region.is_some_and(|only| only != region) {
            UnfitReason::OutsideRegions
        } else if !node.node.inventory.matches(&self.settings.node_selector) {
            UnfitReason::WrongLabels
        } else if self.zones.are_required && !self.zones.contain(node) {
            UnfitReason::NoDecoder
        } else if is_pooled && self.shards.nodes[index] > 0 {
            UnfitReason::HasReplica
        } else if self.capacity.observed.unreachable.contains(&node.id) {
            UnfitReason::Unreachable
        } else if presence.is_ruled_out || (is_pooled && presence.failures > 0) {
            UnfitReason::Failed
        } else if !node.node.supports(self.spec) {
            UnfitReason::WrongGpus
        } else if presence.engine == Some(UnfitReason::UnfitEngine) {
            UnfitReason::UnfitEngine
        } else if !node.heat.takes_shards() {
            UnfitReason::Restricted(node.heat)
        } else {
            return Ok(());
        })
    }

    fn choose_gpus(&self, index: usize, needs: &GpuNeeds) -> Result<GpuChoice, UnfitReason> {
        let node = &self.capacity.nodes[index];
        let model = self.presence[index].gpus;
        match needs {
            GpuNeeds::Unassigned => Ok(GpuChoice::default()),
            GpuNeeds::Unmet(unfit_reason) => Err(*unfit_reason),
            GpuNeeds::OneOf(_) if node.unknown_shards > 0 => Err(UnfitReason::GpusUnknown),
            GpuNeeds::OneOf(needs) => {
                let choose = |need| match self.standby(node) {
                    Some(standby) => standby.choose(&node.gpus, need, model),
                    None => node.gpus.choose(need, model),
                };

                needs.iter().find_map(choose).ok_or_else(|| {
                    needs
                        .iter()
                        .map(|need| node.gpus.unfit_reason(need, model))
                        .max()
                        .unwrap_or(UnfitReason::WrongGpus)
                })
            }
        }
    }

    /// Splits a replica over nodes of one region, and of one of its zones unless that takes more nodes. Among such places the one with the
    /// fewest shards of the model is chosen.
    fn split(&self) -> Option<Vec<Shard>> {
        let speeds = &self.capacity.observed.speeds;
        let usual_speed = median(speeds.values().copied().collect()).unwrap_or(1);
        let mut candidates: BTreeMap<(&Region, Option<usize>), Vec<Candidate>> = BTreeMap::new();
        for index in self.usable() {
            let node = &self.capacity.nodes[index];
            let Some(free) = self.free_for_part(index) else { continue };
            let candidate = Candidate {
                node: node.id,
                free,
                speed: speeds.get(&node.id).copied().unwrap_or(usual_speed),
            };

            for zone in node.zone.map(Some).into_iter().chain([None]) {
                candidates.entry((&node.node.region, zone)).or_default().push(candidate);
            }
        }

        let memory = self.capacity.state.model_memory(self.key);
        let model = split_model(memory, self.spec, self.settings);
        let splits = candidates.into_iter().filter_map(|((_, zone), nodes)| {
            // A single shard is a whole replica, which may run on another engine and which no node has taken.
            let mut shards = split(&model, nodes).filter(|shards| shards.len() > 1)?;
            for shard in &mut shards {
                let index = self.capacity.index_of(shard.node)?;
                let inventory = &self.capacity.nodes[index].node.inventory;
                let needs = GpuNeeds::of_part(inventory, self.spec, memory.of(shard.layers));
                shard.gpus = self.choose_gpus(index, &needs).ok()?.claim;
            }

            let head = self.capacity.node(shards.first()?.node)?;
            let (in_region, in_zone) = self.shards.around(head);
            Some((
                (shards.len(), self.demand_at(head), in_region, zone.is_none(), zone.map_or(0, |_| in_zone)),
                shards,
            ))
        });

        splits
            .filter(|(_, shards)| self.capacity.can_feed(shards, 1))
            .min_by_key(|(rank, _)| *rank)
            .map(|(_, shards)| shards)
    }

    /// The memory that a node has for one shard of a split replica; `None` if it takes none.
    fn free_for_part(&self, index: usize) -> Option<Bytes> {
        self.check_node(index, true).ok()?;
        let node = &self.capacity.nodes[index];
        let needs = GpuNeeds::of_part(&node.node.inventory, self.spec, Bytes(1));
        self.choose_gpus(index, &needs).ok()?;

        let GpuNeeds::OneOf(needs) = needs else { return Some(node.free()) };
        let on_gpus = needs.iter().filter(|need| need.count == 1 && need.share.0 > 0);
        let on_gpus = on_gpus.map(|need| node.gpus.free_memory(need, self.presence[index].gpus)).max();
        Some(on_gpus.map_or_else(|| node.free(), |free| free.min(node.free())))
    }
}

/// Whether a node has a ready replica of a model.
fn is_ready_on(capacity: &FreeCapacity<'_>, key: &ModelKey, node: NodeId) -> bool {
    let mut replicas = capacity.state.replicas().iter().filter(|(_, replica)| replica.runs_on(node));
    replicas.any(|(id, replica)| {
        let fence = Fence { replica: *id, generation: replica.generation };
        replica.model == *key && capacity.observed.ready.contains(&fence)
    })
}

/// Only the built-in engine computes parts of a model, and not of every one. Requested GPUs are those of one node.
pub(super) fn can_be_split(spec: &ModelSpec) -> bool {
    spec.requires.engine().is_none() && spec.gpus.is_none() && spec.effective_profile().can_be_split
}

/// Returns the weights that a token reads: of a layer, and of the output layer, which is the largest chunk outside the layers.
/// Without chunks it counts as all weights outside them, as it is in a model with tied embeddings.
fn split_model(memory: ModelMemory, spec: &ModelSpec, settings: &VersionSettings) -> SplitModel {
    let outside = settings.chunks.iter().filter(|chunk| chunk.layer.is_none());
    let output =
        outside.map(|chunk| chunk.size).max().map_or(memory.outside, |size| size.min(memory.outside)).0;
    let profile = spec.effective_profile();
    let in_layers =
        profile.weights.0.saturating_sub(memory.outside.0).saturating_sub(profile.inactive_weights.0);
    SplitModel { memory, layer: (in_layers / u64::from(spec.layers.max(1))).max(1), output }
}
