//! Free capacity during planning: memory, the nodes with replicas of each model, and the replicas in each region.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{Band, Bytes, LayerRange, ModelSpec, NodeId, Region, ReplicaId, Zone};

use super::{
    Obstacle, PlacementInputs, ShortfallReason,
    pipeline::{Candidate, SplitModel, split},
};
use crate::state::{ClusterState, ModelKey, ModelMemory, Node, Replica, Shard, VersionSettings};

/// Load is compared in millionths of a node's memory.
const MILLION: u128 = 1_000_000;

/// A model that needs a replica, with what every node is compared with.
struct Wanted<'a> {
    key: &'a ModelKey,
    spec: &'a ModelSpec,
    settings: &'a VersionSettings,
    /// The nodes with a replica of it.
    holders: Option<&'a BTreeSet<(NodeId, u64)>>,
}

/// The order in which nodes get a new replica: the lowest one first, compared field by field.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether it was lost several times lately.
    is_unsteady: bool,
    /// Shards of the model in the node's region.
    in_region: usize,
    /// Shards of the model in the node's zone.
    in_zone: usize,
    /// The thermal band of its best GPU.
    band: Band,
    /// Whether it would have to fetch the model's file.
    lacks_file: bool,
    /// The share of its memory that would be used.
    load: u128,
    node: NodeId,
}

/// The numbers of shards of one model in regions and in their zones.
#[derive(Default)]
pub(super) struct ShardsByPlace<'a> {
    regions: BTreeMap<&'a Region, usize>,
    zones: BTreeMap<(&'a Region, &'a Zone), usize>,
}

impl ShardsByPlace<'_> {
    fn region(&self, region: &Region) -> usize {
        self.regions.get(region).copied().unwrap_or(0)
    }

    fn zone(&self, region: &Region, zone: Option<&Zone>) -> usize {
        zone.and_then(|zone| self.zones.get(&(region, zone)).copied()).unwrap_or(0)
    }
}

/// The nodes after the moves so far.
pub(super) struct FreeCapacity<'a> {
    state: &'a ClusterState,
    /// The nodes that may receive replicas: live in the state and within their lease.
    usable: Vec<(NodeId, &'a Node)>,
    /// Their regions, and for each node the index of its own.
    regions: Vec<&'a Region>,
    region_of: Vec<usize>,
    /// The zones of the nodes that have told theirs.
    zones: &'a BTreeMap<NodeId, Zone>,
    committed: BTreeMap<NodeId, u64>,
    /// The nodes with a shard of each model, once for each replica.
    holders: BTreeMap<&'a ModelKey, BTreeSet<(NodeId, u64)>>,
    /// The models with each file, by its hash.
    models_of_file: BTreeMap<&'a str, Vec<&'a ModelKey>>,
    /// The nodes whose address nobody can connect to.
    unreachable: &'a BTreeSet<NodeId>,
    unsteady: &'a BTreeSet<NodeId>,
    /// The nodes where a model failed recently.
    failed: BTreeSet<(&'a ModelKey, NodeId)>,
    /// The weights that nodes multiply in a second, in bytes.
    speeds: &'a BTreeMap<NodeId, u64>,
    /// The speed of nodes that have not measured theirs.
    usual_speed: u64,
    /// The next temporary number for a replica without an id.
    next_holder: u64,
}

impl<'a> FreeCapacity<'a> {
    pub(super) fn of(state: &'a ClusterState, observed: &'a PlacementInputs) -> Self {
        let usable = |id: &NodeId, node: &Node| !state.is_lost(node) && observed.live.contains(id);
        let usable: Vec<(NodeId, &Node)> =
            state.nodes().iter().filter(|(id, n)| usable(id, n)).map(|(id, n)| (*id, n)).collect();
        let regions: BTreeSet<&Region> = usable.iter().map(|(_, node)| &node.region).collect();
        let regions: Vec<&Region> = regions.into_iter().collect();
        let region_of = |(_, node): &(NodeId, &Node)| regions.binary_search(&&node.region).unwrap_or(0);
        let mut capacity = Self {
            state,
            region_of: usable.iter().map(region_of).collect(),
            regions,
            zones: &observed.zones,
            usable,
            committed: state.committed().into_iter().map(|(node, memory)| (node, memory.0)).collect(),
            holders: BTreeMap::new(),
            models_of_file: BTreeMap::new(),
            unreachable: &observed.unreachable,
            unsteady: &observed.unsteady,
            failed: observed.failures.iter().map(|failure| (&failure.model, failure.node)).collect(),
            speeds: &observed.speeds,
            usual_speed: median(observed.speeds.values().copied().collect()),
            next_holder: u64::MAX,
        };
        for (key, spec) in state.models() {
            capacity.models_of_file.entry(&spec.sha256).or_default().push(key);
        }
        for (id, replica) in state.replicas() {
            let nodes = replica.shards.iter().map(|shard| (shard.node, id.0));
            capacity.holders.entry(&replica.model).or_default().extend(nodes);
        }
        capacity
    }

    /// Frees the memory of a replica.
    pub(super) fn release(&mut self, id: ReplicaId, replica: &'a Replica) {
        let holders = self.holders.entry(&replica.model).or_default();
        for (node, memory) in replica.memory(self.state.model_memory(&replica.model)) {
            let committed = self.committed.entry(node).or_default();
            *committed = committed.saturating_sub(memory.0);
            holders.remove(&(node, id.0));
        }
    }

    /// Undoes [`Self::release`], for a replica that stays.
    pub(super) fn restore(&mut self, id: ReplicaId, replica: &'a Replica) {
        let holders = self.holders.entry(&replica.model).or_default();
        for (node, memory) in replica.memory(self.state.model_memory(&replica.model)) {
            let committed = self.committed.entry(node).or_default();
            *committed = committed.saturating_add(memory.0);
            holders.insert((node, id.0));
        }
    }

    /// Reserves the memory of a new replica.
    pub(super) fn reserve(&mut self, key: &'a ModelKey, shards: &[Shard]) {
        let memory = self.state.model_memory(key);
        for shard in shards {
            let committed = self.committed.entry(shard.node).or_default();
            *committed = committed.saturating_add(memory.of(shard.layers).0);
            self.holders.entry(key).or_default().insert((shard.node, self.next_holder));
        }
        self.next_holder = self.next_holder.saturating_sub(1);
    }

    /// The shards of a new replica: a single one on the best node, or several if no node has enough memory for all layers.
    pub(super) fn shards(&self, key: &ModelKey, spec: &ModelSpec) -> Result<Vec<Shard>, ShortfallReason> {
        match self.best(key, spec) {
            Ok(node) => Ok(vec![Shard { node, layers: LayerRange { first: 0, end: spec.layers } }]),
            Err(reason @ ShortfallReason::NotEnoughMemory { .. }) if can_be_split(spec) => {
                self.split(key, spec).ok_or(reason)
            }
            Err(reason) => Err(reason),
        }
    }

    /// Splits a replica over nodes of one region, and of one of its zones unless that takes more nodes. Among such places the one with the
    /// fewest shards of the model is chosen.
    fn split(&self, key: &ModelKey, spec: &ModelSpec) -> Option<Vec<Shard>> {
        let wanted = self.wanted(key, spec);
        let mut candidates: BTreeMap<(&Region, Option<&Zone>), Vec<Candidate>> = BTreeMap::new();
        for (id, node) in &self.usable {
            let obstacle = self.obstacle(&wanted, *id, node);
            if matches!(obstacle, None | Some(Obstacle::NotEnoughMemory { .. })) {
                let speed = self.speeds.get(id).copied().unwrap_or(self.usual_speed);
                let candidate = Candidate { node: *id, free: self.free(*id, node), speed };
                let zone = self.zones.get(id).map(|zone| (&node.region, Some(zone)));
                for place in zone.into_iter().chain([(&node.region, None)]) {
                    candidates.entry(place).or_default().push(candidate);
                }
            }
        }
        let model = split_model(self.state.model_memory(key), spec, wanted.settings);
        let shards_in = self.shards_by_place(key);
        let splits = candidates.into_iter().filter_map(|((region, zone), nodes)| {
            let shards = split(&model, nodes)?;
            let (in_region, in_zone) = (shards_in.region(region), shards_in.zone(region, zone));
            Some(((shards.len(), in_region, zone.is_none(), in_zone), shards))
        });
        splits.min_by_key(|(rank, _)| *rank).map(|(_, shards)| shards)
    }

    /// The best node for a new replica by its [`Rank`]. The error contains the last condition that no node met.
    fn best(&self, key: &ModelKey, spec: &ModelSpec) -> Result<NodeId, ShortfallReason> {
        let shards_in = self.shards_by_place(key);
        let wanted = self.wanted(key, spec);
        let in_region: Vec<usize> = self.regions.iter().map(|region| shards_in.region(region)).collect();
        let with_file = self.with_file(key, spec);
        let (mut best, mut nearest) = (None, Obstacle::NotLive);
        for ((id, node), region) in self.usable.iter().zip(&self.region_of) {
            let rank = Rank {
                is_unsteady: self.unsteady.contains(id),
                in_region: in_region[*region],
                in_zone: shards_in.zone(&node.region, self.zones.get(id)),
                band: node.heat.heat.band,
                lacks_file: !with_file.contains(id),
                load: self.load_with(*id, node, spec.memory),
                node: *id,
            };
            // Most nodes are no better than the best so far, whatever their obstacles.
            if best.is_some_and(|best| rank >= best) {
                continue;
            }
            match self.obstacle(&wanted, *id, node) {
                Some(obstacle) => nearest = nearest.max(obstacle),
                None => best = Some(rank),
            }
        }
        best.map(|rank| rank.node).ok_or_else(|| nearest.into_reason(spec))
    }

    /// The nodes that have a model's file or a part of it, because they run another model or version with the same one.
    fn with_file(&self, key: &ModelKey, spec: &ModelSpec) -> BTreeSet<NodeId> {
        let models = self.models_of_file.get(spec.sha256.as_str()).into_iter().flatten();
        let models = models.filter(|other| **other != key);
        models.filter_map(|key| self.holders.get(key)).flatten().map(|(node, _)| *node).collect()
    }

    /// What keeps each node from taking a replica of a model; nodes that could are absent.
    pub(super) fn obstacles(&self, key: &ModelKey, spec: &ModelSpec) -> BTreeMap<NodeId, Obstacle> {
        let (nodes, wanted) = (self.state.nodes().iter(), self.wanted(key, spec));
        let mut obstacles: BTreeMap<_, _> = nodes.map(|(id, _)| (*id, Obstacle::NotLive)).collect();
        for (id, node) in &self.usable {
            match self.obstacle(&wanted, *id, node) {
                Some(obstacle) => obstacles.insert(*id, obstacle),
                None => obstacles.remove(id),
            };
        }
        obstacles
    }

    fn wanted<'b>(&'b self, key: &'b ModelKey, spec: &'b ModelSpec) -> Wanted<'b> {
        Wanted { key, spec, settings: self.state.version_settings(key), holders: self.holders.get(key) }
    }

    /// What keeps a live node from taking a replica of a model.
    fn obstacle(&self, wanted: &Wanted<'_>, id: NodeId, node: &Node) -> Option<Obstacle> {
        let Wanted { key, spec, settings, holders } = *wanted;
        let is_holder = |holders: &BTreeSet<_>| holders.range((id, 0)..=(id, u64::MAX)).next().is_some();
        let heat = self.state.effective_heat(id, node);
        let free = self.free(id, node);
        Some(if !settings.permits(&node.region) {
            Obstacle::OutsideRegions
        } else if holders.is_some_and(is_holder) {
            Obstacle::HasReplica
        } else if self.unreachable.contains(&id) {
            Obstacle::Unreachable
        } else if self.failed.contains(&(key, id)) {
            Obstacle::Failed
        } else if !node.supports(spec) {
            Obstacle::WrongGpus
        } else if !heat.takes_shards() {
            Obstacle::Restricted(heat)
        } else if spec.memory > free {
            Obstacle::NotEnoughMemory { free }
        } else {
            return None;
        })
    }

    /// The order in which surplus replicas are removed: from the fullest region first, then from its fullest zone, then from the most
    /// loaded node.
    pub(super) fn crowding(&self, shards: &ShardsByPlace<'_>, replica: &Replica) -> (usize, usize, u128) {
        let head = replica.head().and_then(|id| self.state.nodes().get(&id).map(|node| (id, node)));
        head.map_or((0, 0, 0), |(id, node)| {
            let in_zone = shards.zone(&node.region, self.zones.get(&id));
            (shards.region(&node.region), in_zone, self.load_with(id, node, Bytes(0)))
        })
    }

    /// Counts the shards of a model in each region and zone.
    pub(super) fn shards_by_place(&self, key: &ModelKey) -> ShardsByPlace<'a> {
        let mut shards = ShardsByPlace::default();
        for (id, _) in self.holders.get(key).into_iter().flatten() {
            let Some(node) = self.state.nodes().get(id) else { continue };
            *shards.regions.entry(&node.region).or_default() += 1;
            if let Some(zone) = self.zones.get(id) {
                *shards.zones.entry((&node.region, zone)).or_default() += 1;
            }
        }
        shards
    }

    fn free(&self, id: NodeId, node: &Node) -> Bytes {
        Bytes(node.capacity.memory.0.saturating_sub(self.committed.get(&id).copied().unwrap_or(0)))
    }

    /// The share of a node's memory that would be used, in millionths.
    fn load_with(&self, id: NodeId, node: &Node, more: Bytes) -> u128 {
        let committed = u128::from(self.committed.get(&id).copied().unwrap_or(0)) + u128::from(more.0);
        committed * MILLION / u128::from(node.capacity.memory.0.max(1))
    }
}

/// Only the built-in engine computes parts of a model, and not of every one.
pub(super) fn can_be_split(spec: &ModelSpec) -> bool {
    spec.requires.engine().is_none() && spec.effective_profile().can_be_split
}

/// The middle one of some speeds; 1 if there are none.
fn median(mut speeds: Vec<u64>) -> u64 {
    let middle = speeds.len() / 2;
    if speeds.is_empty() { 1 } else { *speeds.select_nth_unstable(middle).1 }
}

/// Returns the weights that a token reads: of a layer, and of the output layer, which is the largest chunk outside the layers.
/// Without chunks it counts as all weights outside them, as it is in a model with tied embeddings.
fn split_model(memory: ModelMemory, spec: &ModelSpec, settings: &VersionSettings) -> SplitModel {
    let outside = settings.chunks.iter().filter(|chunk| chunk.layer.is_none());
    let output =
        outside.map(|chunk| chunk.size).max().map_or(memory.outside, |size| size.min(memory.outside)).0;
    let in_layers = spec.effective_profile().weights.0.saturating_sub(memory.outside.0);
    SplitModel { memory, layer: (in_layers / u64::from(spec.layers.max(1))).max(1), output }
}
