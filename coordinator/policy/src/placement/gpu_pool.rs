//! The GPUs of one node during planning: which are free, and which of them a shard gets.

use std::collections::BTreeMap;

use helixflow_model::{Band, Bytes, GpuId, InventoryGpu, NodeInventory, Permille};

use super::{
    UnfitReason,
    gpu_needs::{GpuNeed, scaled},
};
use crate::state::{GpuClaim, GpuSet, Heat};

const WHOLE: u32 = Permille::WHOLE.0 as u32;

/// The slowest link between the GPUs of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Interconnect {
    /// NVLink or Infinity Fabric, or a single GPU.
    #[default]
    Fabric,
    /// PCIe within a NUMA node.
    Pcie,
    /// PCIe across NUMA nodes.
    CrossSocket,
}

/// How much a shard reduces the choices of later replicas. The lowest cost is best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fragmentation {
    /// The idle GPUs that it takes.
    taken: u32,
    /// The size of the largest replica, a power of two, that fitted before and does not fit afterwards; else 0.
    lost_size: u32,
}

/// The GPUs that a shard would get, and how good they are.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GpuChoice {
    pub(super) claim: GpuClaim,
    pub(super) interconnect: Interconnect,
    /// The band of the warmest GPU.
    pub(super) band: Band,
    pub(super) fragmentation: Fragmentation,
    /// The idle GPUs that a packed shard leaves on the node.
    pub(super) left: u32,
}

/// What a model has on one node.
#[derive(Clone, Copy, Default)]
pub(super) struct ModelGpus {
    /// The GPUs of its replicas.
    pub(super) held: GpuSet,
    /// The GPUs on which it failed recently.
    pub(super) failed: GpuSet,
}

#[derive(Clone, Copy)]
struct PooledGpu {
    /// The claimed share in thousandths; above the whole for a GPU that a node gave out twice.
    claimed: u32,
    shards: u32,
    heat: Heat,
    nvlink_group: GpuSet,
    pcie_group: GpuSet,
}

/// The GPUs of a node after the moves so far.
#[derive(Default)]
pub(super) struct GpuPool {
    gpus: Vec<PooledGpu>,
    /// The GPUs of which no share is claimed.
    idle: GpuSet,
    /// The GPUs that take new shards.
    open: GpuSet,
}

impl GpuPool {
    /// Creates a pool of idle GPUs. `heat` lacks those that are cool and active.
    pub(super) fn new(inventory: &NodeInventory, heat: Option<&BTreeMap<GpuId, Heat>>) -> Self {
        let group = |gpu: &InventoryGpu, number: fn(&InventoryGpu) -> u32| {
            let members = inventory.gpus.iter().enumerate().filter(|(_, other)| number(other) == number(gpu));
            members.map(|(index, _)| index).collect()
        };

        let pooled = |gpu: &InventoryGpu| PooledGpu {
            claimed: 0,
            shards: 0,
            heat: heat.and_then(|heat| heat.get(&gpu.id)).copied().unwrap_or_default(),
            nvlink_group: group(gpu, |gpu| gpu.nvlink_group),
            pcie_group: group(gpu, |gpu| gpu.pcie_group),
        };
        let gpus: Vec<PooledGpu> = inventory.gpus.iter().map(pooled).collect();
        let open = (0..gpus.len()).filter(|index| gpus[*index].heat.takes_shards()).collect();
        Self { idle: (0..gpus.len()).collect(), open, gpus }
    }

    pub(super) fn add(&mut self, claim: GpuClaim) {
        self.update(claim, u32::saturating_add);
    }

    pub(super) fn remove(&mut self, claim: GpuClaim) {
        self.update(claim, u32::saturating_sub);
    }

    fn update(&mut self, claim: GpuClaim, change: fn(u32, u32) -> u32) {
        for index in claim.set.indices() {
            let Some(gpu) = self.gpus.get_mut(index) else { continue };
            gpu.claimed = change(gpu.claimed, claim.share.0.into());
            gpu.shards = change(gpu.shards, 1);
            let own = GpuSet::from_iter([index]);
            self.idle = if gpu.claimed == 0 { self.idle.with(own) } else { self.idle.without(own) };
        }
    }

    /// Returns the GPUs that have a shard.
    pub(super) fn used(&self) -> GpuSet {
        (0..self.gpus.len()).filter(|index| self.gpus[*index].shards > 0).collect()
    }

    /// Returns the GPUs among `set` that have this share free.
    pub(super) fn with_room(&self, set: GpuSet, share: Permille) -> GpuSet {
        match u32::from(share.0) {
            0 => set,
            WHOLE => set.within(self.idle),
            share => set.indices().filter(|index| self.gpus[*index].claimed + share <= WHOLE).collect(),
        }
    }

    /// Returns the unclaimed thousandths of all GPUs that take new shards.
    pub(super) fn free_share(&self) -> u32 {
        self.open.indices().map(|index| WHOLE.saturating_sub(self.gpus[index].claimed)).sum()
    }

    /// Returns the GPUs that a shard could get.
    pub(super) fn available(&self, need: &GpuNeed, model: ModelGpus) -> GpuSet {
        let allowed = need.candidates.within(self.open).without(model.failed);
        self.with_room(if need.is_packed { allowed } else { allowed.without(model.held) }, need.share)
    }

    /// Returns a bound that no choice for this need beats, at a fraction of the cost of choosing.
    pub(super) fn best_case(&self, need: &GpuNeed) -> GpuChoice {
        let is_exact = need.is_packed && need.share == Permille::WHOLE;
        if is_exact { self.packed(need.count) } else { GpuChoice::default() }
    }

    /// Returns the cost of a packed shard that takes this many idle GPUs.
    fn packed(&self, taken: u32) -> GpuChoice {
        let largest = |count: u32| count.checked_ilog2().map_or(0, |log| 1 << log);
        let before = self.idle.within(self.open).count();
        let left = before.saturating_sub(taken);
        let lost_size = if largest(left) < largest(before) { largest(before) } else { 0 };
        GpuChoice { fragmentation: Fragmentation { taken, lost_size }, left, ..GpuChoice::default() }
    }

    /// Chooses the GPUs of a shard: from the tightest group that has enough, and among such groups from the fullest.
    pub(super) fn choose(&self, need: &GpuNeed, model: ModelGpus) -> Option<GpuChoice> {
        let available = self.available(need, model);
        let is_large_enough = |group: &GpuSet| group.count() >= need.count;
        let groups: [fn(&PooledGpu) -> GpuSet; 4] = [
            |gpu| gpu.nvlink_group.within(gpu.pcie_group),
            |gpu| gpu.nvlink_group,
            |gpu| gpu.pcie_group,
            |_| GpuSet(u64::MAX),
        ];

        let interconnects =
            [Interconnect::Fabric, Interconnect::Fabric, Interconnect::Pcie, Interconnect::CrossSocket];
        groups.into_iter().zip(interconnects).find_map(|(group_of, interconnect)| {
            let group = |index: usize| group_of(&self.gpus[index]).within(available);
            let firsts = available.indices().filter(|index| group(*index).indices().next() == Some(*index));
            let choices =
                firsts.map(group).filter(is_large_enough).map(|group| (self.best_of(group, need), group));
            let (set, _) = choices.min_by_key(|(set, group)| {
                let worst = set.indices().map(|index| self.preference(index, need)).max();
                (worst, group.count(), self.pcie_neighbours(*set).within(available).count())
            })?;

            let band = set.indices().map(|index| self.gpus[index].heat.band).max().unwrap_or_default();
            let cost = if need.is_packed {
                self.packed(set.within(self.idle).count())
            } else {
                GpuChoice::default()
            };
            Some(GpuChoice { claim: GpuClaim { set, share: need.share }, interconnect, band, ..cost })
        })
    }

    fn best_of(&self, group: GpuSet, need: &GpuNeed) -> GpuSet {
        (0..need.count).fold(GpuSet::default(), |chosen, _| {
            let next = group.without(chosen).indices().min_by_key(|index| self.preference(*index, need));
            chosen.with(next.into_iter().collect())
        })
    }

    /// The order in which single GPUs are chosen: cool ones first, then the fullest for a packed shard, else the least used.
    fn preference(&self, index: usize, need: &GpuNeed) -> (Band, u32, u32) {
        let PooledGpu { claimed, shards, heat, .. } = self.gpus[index];
        if need.is_packed {
            (heat.band, WHOLE.saturating_sub(claimed), shards)
        } else {
            (heat.band, claimed, shards)
        }
    }

    fn pcie_neighbours(&self, set: GpuSet) -> GpuSet {
        set.indices().fold(set, |all, index| all.with(self.gpus[index].pcie_group))
    }

    /// Returns why [`Self::choose`] finds no GPUs.
    pub(super) fn unfit_reason(&self, need: &GpuNeed, model: ModelGpus) -> UnfitReason {
        let working = need.candidates.without(model.failed);
        let restricted = working.without(self.open).indices().map(|index| self.gpus[index].heat).min();
        let open = working.within(self.open);
        match restricted {
            _ if working.count() < need.count => UnfitReason::Failed,
            Some(heat) if open.count() < need.count => UnfitReason::Restricted(heat),
            _ if need.is_packed => {
                UnfitReason::NoFreeGpus { needed: need.count, free: self.available(need, model).count() }
            }
            _ if open.without(model.held).count() < need.count => UnfitReason::HasReplica,
            _ => UnfitReason::NotEnoughMemory { free: self.free_memory(need, model) },
        }
    }

    /// Returns the most memory that a shard can get if it takes the same share of each of its GPUs.
    pub(super) fn free_memory(&self, need: &GpuNeed, model: ModelGpus) -> Bytes {
        let available = self.available(&need.with_share(Permille(0)), model);
        let mut rooms: Vec<u32> =
            available.indices().map(|index| WHOLE.saturating_sub(self.gpus[index].claimed)).collect();
        rooms.sort_unstable();

        let sizes =
            (1..).zip(rooms.into_iter().rev()).map(|(count, room)| scaled(need.memory, count, room.into()));
        sizes.max().unwrap_or_default()
    }
}
