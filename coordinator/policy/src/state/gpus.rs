//! GPU ownership in the replicated state: the inventories of nodes, and the GPUs that shards claim.

use std::{collections::BTreeSet, fmt, sync::Arc};

use helixflow_model::{EngineProfile, GpuId, InventoryGpu, NodeId, NodeInventory, Permille, check_labels};
use serde::{Deserialize, Serialize};

use super::{
    ClusterState, CommandOutcome, CommandRefusal, Field, MAX_ADDRESS_BYTES, MAX_ENGINES, MAX_FEATURES,
    MAX_MODELS,
};

/// A set of a node's GPUs. Bit `n` stands for the GPU with index `n` in the node's inventory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GpuSet(pub u64);

/// The GPUs of a shard. The default names none, and leaves the choice to the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GpuClaim {
    /// The GPUs.
    pub set: GpuSet,
    /// The share of each GPU that is reserved; 0 for a shard that the CPU computes.
    pub share: Permille,
}

impl GpuSet {
    /// Returns the GPUs with these ids; `None` if the inventory lacks one.
    pub fn of_ids<'a>(inventory: &NodeInventory, ids: impl IntoIterator<Item = &'a GpuId>) -> Option<Self> {
        ids.into_iter().map(|id| inventory.gpus.iter().position(|gpu| gpu.id == *id)).collect()
    }

    /// Returns the ids of the GPUs.
    pub fn ids(self, inventory: &NodeInventory) -> impl Iterator<Item = &GpuId> {
        self.indices().filter_map(|index| Some(&inventory.gpus.get(index)?.id))
    }

    /// Returns the indices in ascending order.
    pub fn indices(self) -> impl Iterator<Item = usize> {
        let rest = std::iter::successors(Some(self.0), |rest| Some(rest & rest.wrapping_sub(1)));
        rest.take_while(|rest| *rest != 0).map(|rest| rest.trailing_zeros() as usize)
    }

    /// Returns the number of GPUs.
    pub const fn count(self) -> u32 {
        self.0.count_ones()
    }

    /// Returns whether the set has no GPU.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns whether the set has the GPU with this index.
    pub const fn contains(self, index: usize) -> bool {
        index < NodeInventory::MAX_GPUS && self.0 >> index & 1 == 1
    }

    /// Returns the GPUs that are in both sets.
    #[must_use]
    pub const fn within(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns the GPUs that are not in the other set.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns the GPUs that are in either set.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl FromIterator<usize> for GpuSet {
    fn from_iter<I: IntoIterator<Item = usize>>(indices: I) -> Self {
        let valid = indices.into_iter().filter(|index| *index < NodeInventory::MAX_GPUS);
        Self(valid.fold(0, |set, index| set | 1 << index))
    }
}

impl GpuClaim {
    /// Returns whether the claim names no GPU.
    pub const fn is_empty(&self) -> bool {
        self.set.is_empty()
    }
}

impl fmt::Display for GpuClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if (1..Permille::WHOLE.0).contains(&self.share.0) {
            write!(f, "{} of ", self.share)?;
        }
        let indices: Vec<String> = self.set.indices().map(|index| index.to_string()).collect();
        write!(f, "{} {}", if indices.len() == 1 { "GPU" } else { "GPUs" }, indices.join(","))
    }
}

impl ClusterState {
    /// Records a node's inventory. Claims follow their GPUs to new indices, and a replica on a GPU that is gone is removed. An
    /// inventory without GPUs, as after a downgrade, clears the claims instead, since such a node chooses GPUs itself.
    pub(super) fn register_inventory(
        &mut self,
        id: NodeId,
        inventory: NodeInventory,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if !is_valid(&inventory) {
            return Err(CommandRefusal::InvalidField { field: Field::Inventory });
        }

        let node = self.nodes.get_mut(&id).ok_or(CommandRefusal::UnknownNode { node: id })?;
        if *node.inventory == inventory {
            return Ok(CommandOutcome::Unchanged);
        }

        let before = std::mem::replace(&mut node.inventory, Arc::new(inventory));
        let inventory = &node.inventory;
        self.replicas.retain(|_, replica| {
            let Some(shard) = replica.shards.iter_mut().find(|shard| shard.node == id) else { return true };
            match GpuSet::of_ids(inventory, shard.gpus.set.ids(&before)) {
                Some(set) => shard.gpus.set = set,
                None if inventory.gpus.is_empty() => shard.gpus = GpuClaim::default(),
                None => return false,
            }

            true
        });

        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }
}

fn is_valid(NodeInventory { host, gpus, engines, labels, .. }: &NodeInventory) -> bool {
    let is_name = |name: &String| name.len() <= MAX_ADDRESS_BYTES && !name.contains(char::is_control);
    let mut ids = BTreeSet::new();
    let is_gpu = |gpu: &InventoryGpu| {
        is_name(&gpu.name) && gpu.traits.features.len() <= MAX_FEATURES && ids.insert(gpu.id.clone())
    };

    let is_engine = |engine: &EngineProfile| {
        let has_gpus =
            engine.gpus.is_none_or(|gpus| (1..=NodeInventory::MAX_GPUS).contains(&(gpus.count as usize)));
        is_name(&engine.name) && engine.models.len() <= MAX_MODELS && has_gpus
    };

    is_name(host)
        && check_labels(labels).is_ok()
        && gpus.len() <= NodeInventory::MAX_GPUS
        && gpus.iter().all(is_gpu)
        && engines.len() <= MAX_ENGINES
        && engines.iter().all(is_engine)
}
