//! Free capacity during planning: the memory and the GPUs of each node, and where the shards of each model are.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{Bytes, Fence, NodeId, NodeInventory, Region, ReplicaId, StandbyReport};

use super::{ElasticDemand, PlacementInputs, gpu_pool::GpuPool};
use crate::state::{
    ClusterState, GpuClaim, GpuSet, Heat, ModelKey, Node, Replica, Shard, UnknownReplica,
    reserved_host_memory,
};

/// Load is compared in millionths of a node's memory.
const MILLION: u128 = 1_000_000;

/// Thermal headroom is compared in steps of this many thousandths of a degree, so that noise does not override the spread over zones.
const HEADROOM_STEP: i32 = 3000;

/// A node after the moves so far.
pub(super) struct NodeCapacity<'a> {
    pub(super) id: NodeId,
    pub(super) node: &'a Node,
    /// Whether the node may receive replicas: it is live in the state, within its lease, and has said what it runs.
    pub(super) is_usable: bool,
    /// Whether it was lost several times lately.
    pub(super) is_unsteady: bool,
    pub(super) heat: Heat,
    /// The numbers of its region and of its zone, if it has told one.
    pub(super) region: usize,
    pub(super) zone: Option<usize>,
    /// Its index in [`FreeCapacity::inventories`].
    pub(super) inventory: usize,
    pub(super) gpus: GpuPool,
    pub(super) standby: Option<&'a StandbyReport>,
    /// The number of its shards that use GPUs which are not known yet.
    pub(super) unknown_shards: usize,
    committed: u64,
    /// The host memory that the KV caches of its shards take.
    host_tiers: u64,
}

/// The GPUs of a shard where they differ from its claim in the state.
#[derive(Clone, Copy)]
pub(super) enum ActualGpus {
    /// The plan replaces the claim with these.
    Adopted(GpuClaim),
    /// It runs on these, but cannot claim them.
    Unclaimed(GpuClaim),
    /// Its node has not reported them yet.
    Unknown,
}

/// The numbers of shards of one model in each region, zone and node.
pub(super) struct ShardsByPlace {
    regions: Vec<usize>,
    zones: Vec<usize>,
    /// By the index of the node.
    pub(super) nodes: Vec<usize>,
}

impl ShardsByPlace {
    /// Returns the shards in a node's region, and in its zone.
    pub(super) fn around(&self, node: &NodeCapacity<'_>) -> (usize, usize) {
        (self.regions[node.region], node.zone.map_or(0, |zone| self.zones[zone]))
    }

    /// Returns the demand in a node's region for each shard there, with this many more of them.
    pub(super) fn demand_per_shard(
        &self,
        demand: &ElasticDemand,
        node: &NodeCapacity<'_>,
        more: usize,
    ) -> usize {
        let weight = demand.regions.get(&node.node.region).map_or(0, |weight| *weight as usize);
        weight / (self.regions[node.region] + more).max(1)
    }
}

/// The nodes after the moves so far.
pub(super) struct FreeCapacity<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) observed: &'a PlacementInputs,
    /// All nodes, in the order of their ids.
    pub(super) nodes: Vec<NodeCapacity<'a>>,
    /// One inventory of each kind. A fleet has few, so a model's needs are derived once for many nodes.
    pub(super) inventories: Vec<&'a NodeInventory>,
    /// The watts for each limit in [`PlacementInputs::power`].
    pub(super) allowances: Vec<u64>,
    region_count: usize,
    zone_count: usize,
    /// For each shard of a model: the index of its node, and its GPUs.
    holders: BTreeMap<&'a ModelKey, Vec<(usize, GpuSet)>>,
    /// The models with each file, by its hash.
    models_of_file: BTreeMap<&'a str, Vec<&'a ModelKey>>,
    actual: BTreeMap<(ReplicaId, NodeId), ActualGpus>,
}

impl NodeCapacity<'_> {
    pub(super) fn free(&self) -> Bytes {
        Bytes(self.node.capacity.memory.0.saturating_sub(self.committed))
    }

    /// Returns the host memory that is left for KV caches. Sleeping engines yield to those.
    pub(super) fn free_host_memory(&self) -> Bytes {
        Bytes(self.node.inventory.host_memory.unwrap_or_default().0.saturating_sub(self.host_tiers))
    }

    fn host_tier(&self, state: &ClusterState, key: &ModelKey, shard: &Shard) -> u64 {
        state
            .pool(key)
            .and_then(|pool| reserved_host_memory(pool.spec, &self.node.inventory, shard.gpus))
            .unwrap_or_default()
            .0
    }

    /// The share of the node's memory that would be used, in millionths.
    pub(super) fn load_with(&self, more: Bytes) -> u128 {
        (u128::from(self.committed) + u128::from(more.0)) * MILLION
            / u128::from(self.node.capacity.memory.0.max(1))
    }
}

impl<'a> FreeCapacity<'a> {
    pub(super) fn of(state: &'a ClusterState, observed: &'a PlacementInputs) -> Self {
        let regions: BTreeSet<&Region> = state.nodes().values().map(|node| &node.region).collect();
        let regions: Vec<&Region> = regions.into_iter().collect();
        let mut zones = BTreeMap::new();

        let mut kinds = BTreeMap::new();
        let mut inventories = Vec::new();
        let mut nodes = Vec::with_capacity(state.nodes().len());
        for (id, node) in state.nodes() {
            let NodeInventory { gpus, engines, built_in_uses_gpus, .. } = &*node.inventory;
            let gpus: Vec<_> =
                gpus.iter().map(|gpu| (gpu.memory, gpu.is_partitioned, &gpu.name, &gpu.traits)).collect();
            let inventory = *kinds.entry((gpus, engines, built_in_uses_gpus)).or_insert_with(|| {
                inventories.push(&*node.inventory);
                inventories.len() - 1
            });

            let next_zone = zones.len();
            nodes.push(NodeCapacity {
                id: *id,
                node,
                is_usable: !state.is_lost(node) && observed.live.contains(id) && !state.awaits(*id),
                is_unsteady: observed.unsteady.contains(id),
                heat: state.effective_heat(*id, node),
                region: regions.binary_search(&&node.region).unwrap_or(0),
                zone: observed
                    .zones
                    .get(id)
                    .map(|zone| *zones.entry((&node.region, zone)).or_insert(next_zone)),
                inventory,
                gpus: GpuPool::new(&node.inventory, observed.gpu_heat.get(id)),
                standby: observed.standby.get(id),
                unknown_shards: 0,
                committed: 0,
                host_tiers: 0,
            });
        }

        let mut capacity = Self {
            state,
            observed,
            nodes,
            inventories,
            allowances: Vec::new(),
            region_count: regions.len(),
            zone_count: zones.len(),
            holders: BTreeMap::new(),
            models_of_file: BTreeMap::new(),
            actual: BTreeMap::new(),
        };

        for pool in state.pools() {
            capacity.models_of_file.entry(&pool.spec.sha256).or_default().push(pool.key);
        }

        for replica in state.replicas().values() {
            capacity.reserve(&replica.model, &replica.shards);
        }

        for replica in state.unknown_replicas() {
            capacity.reserve_unknown(replica);
        }

        capacity.allowances = capacity.initial_allowances();
        capacity
    }

    /// Takes the memory and the GPUs of an engine that the cluster has not adopted. No step of a plan releases them.
    fn reserve_unknown(&mut self, replica: &UnknownReplica) {
        for shard in &replica.shards {
            let Some(index) = self.index_of(shard.node) else { continue };
            let node = &mut self.nodes[index];
            let claim = shard.claim(&node.node.inventory);
            let host_tier =
                reserved_host_memory(&replica.spec, &node.node.inventory, claim).unwrap_or_default();

            node.committed = node.committed.saturating_add(replica.memory(shard).0);
            node.host_tiers = node.host_tiers.saturating_add(host_tier.0);
            node.gpus.add(claim);
        }
    }

    pub(super) fn index_of(&self, id: NodeId) -> Option<usize> {
        self.nodes.binary_search_by_key(&id, |node| node.id).ok()
    }

    pub(super) fn node(&self, id: NodeId) -> Option<&NodeCapacity<'a>> {
        self.nodes.get(self.index_of(id)?)
    }

    /// Frees the memory and the GPUs of a replica.
    pub(super) fn release(&mut self, id: ReplicaId, replica: &'a Replica) {
        for shard in &replica.shards {
            self.release_shard(&replica.model, shard, self.actual.get(&(id, shard.node)).copied());
        }
    }

    /// Undoes [`Self::release`], for a replica that stays.
    pub(super) fn restore(&mut self, id: ReplicaId, replica: &'a Replica) {
        for shard in &replica.shards {
            self.reserve_shard(&replica.model, shard, self.actual.get(&(id, shard.node)).copied());
        }
    }

    /// Reserves the memory and the GPUs of a new replica.
    pub(super) fn reserve(&mut self, key: &'a ModelKey, shards: &[Shard]) {
        for shard in shards {
            self.reserve_shard(key, shard, None);
        }
    }

    /// Undoes [`Self::reserve`] for one shard.
    pub(super) fn cancel(&mut self, key: &'a ModelKey, shard: &Shard) {
        self.release_shard(key, shard, None);
    }

    /// Counts a shard with the GPUs that it really uses.
    pub(super) fn set_actual(&mut self, id: ReplicaId, key: &'a ModelKey, shard: &Shard, actual: ActualGpus) {
        let before = self.actual.insert((id, shard.node), actual);
        self.release_shard(key, shard, before);
        self.reserve_shard(key, shard, Some(actual));
    }

    /// Returns whether a shard could exchange its claim for this one.
    pub(super) fn can_claim(&mut self, shard: &Shard, claim: GpuClaim) -> bool {
        let Some(index) = self.index_of(shard.node) else { return false };
        let pool = &mut self.nodes[index].gpus;
        pool.remove(shard.gpus);
        let has_room = pool.with_room(claim.set, claim.share) == claim.set;
        pool.add(shard.gpus);
        has_room
    }

    fn reserve_shard(&mut self, key: &'a ModelKey, shard: &Shard, actual: Option<ActualGpus>) {
        let Some(index) = self.index_of(shard.node) else { return };
        let node = &mut self.nodes[index];
        let [claim, other] = claims(shard, actual);

        node.committed = node.committed.saturating_add(self.state.model_memory(key).of(shard.layers).0);
        node.host_tiers = node.host_tiers.saturating_add(node.host_tier(self.state, key, shard));
        node.unknown_shards += usize::from(matches!(actual, Some(ActualGpus::Unknown)));
        node.gpus.add(claim);
        node.gpus.add(other);
        self.holders.entry(key).or_default().push((index, claim.set.with(other.set)));
    }

    fn release_shard(&mut self, key: &'a ModelKey, shard: &Shard, actual: Option<ActualGpus>) {
        let Some(index) = self.index_of(shard.node) else { return };
        let node = &mut self.nodes[index];
        let [claim, other] = claims(shard, actual);

        node.committed = node.committed.saturating_sub(self.state.model_memory(key).of(shard.layers).0);
        node.host_tiers = node.host_tiers.saturating_sub(node.host_tier(self.state, key, shard));
        node.unknown_shards =
            node.unknown_shards.saturating_sub(matches!(actual, Some(ActualGpus::Unknown)).into());
        node.gpus.remove(claim);
        node.gpus.remove(other);

        let holders = self.holders.entry(key).or_default();
        if let Some(position) =
            holders.iter().position(|holder| *holder == (index, claim.set.with(other.set)))
        {
            holders.swap_remove(position);
        }
    }

    /// Returns for each shard of a model the index of its node, and its GPUs.
    pub(super) fn holders(&self, key: &ModelKey) -> &[(usize, GpuSet)] {
        self.holders.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the indices of the nodes that have a file or a part of it, because they run a model with it.
    pub(super) fn with_file(&self, sha256: &str) -> impl Iterator<Item = usize> {
        let models = self.models_of_file.get(sha256).into_iter().flatten();
        models.flat_map(|key| self.holders(key)).map(|(index, _)| *index)
    }

    /// The order in which surplus replicas are removed: from the fullest region first, then from its fullest zone, then from the node
    /// with the most replicas of the model, then from the most loaded node.
    pub(super) fn crowding(
        &self,
        shards: &ShardsByPlace,
        replica: &Replica,
    ) -> ((usize, usize), usize, u128) {
        let Some(index) = replica.head().and_then(|id| self.index_of(id)) else { return ((0, 0), 0, 0) };
        (shards.around(&self.nodes[index]), shards.nodes[index], self.nodes[index].load_with(Bytes(0)))
    }

    /// The order in which autoscaling removes replicas: from the region with the least demand for each, and there the hottest. With a
    /// minimum of several, the only replica of a region goes last, so that the model survives the loss of another region.
    pub(super) fn scale_down_order(
        &self,
        shards: &ShardsByPlace,
        demand: &ElasticDemand,
        min: u32,
        id: ReplicaId,
        replica: &Replica,
    ) -> (bool, Reverse<(usize, i32)>) {
        let Some(node) = replica.head().and_then(|id| self.node(id)) else { return (true, Reverse((0, 0))) };
        let fence = Fence { replica: id, generation: replica.generation };
        let headroom =
            replica.shards.iter().filter_map(|shard| self.observed.headroom.get(&(fence, shard.node))).min();
        let headroom = headroom.map_or(i32::MAX, |least| least.0.div_euclid(HEADROOM_STEP));
        (min < 2 || shards.around(node).0 > 1, Reverse((shards.demand_per_shard(demand, node, 0), headroom)))
    }

    /// Counts the shards of a model in each region, zone and node.
    pub(super) fn shards_by_place(&self, key: &ModelKey) -> ShardsByPlace {
        let mut shards = ShardsByPlace {
            regions: vec![0; self.region_count],
            zones: vec![0; self.zone_count],
            nodes: vec![0; self.nodes.len()],
        };

        for (index, _) in self.holders(key) {
            let node = &self.nodes[*index];
            shards.nodes[*index] += 1;
            shards.regions[node.region] += 1;
            if let Some(zone) = node.zone {
                shards.zones[zone] += 1;
            }
        }

        shards
    }
}

/// Returns the GPUs that a shard keeps from others.
fn claims(shard: &Shard, actual: Option<ActualGpus>) -> [GpuClaim; 2] {
    match actual {
        Some(ActualGpus::Adopted(claim)) => [claim, GpuClaim::default()],
        Some(ActualGpus::Unclaimed(claim)) => [shard.gpus, claim],
        Some(ActualGpus::Unknown) | None => [shard.gpus, GpuClaim::default()],
    }
}
