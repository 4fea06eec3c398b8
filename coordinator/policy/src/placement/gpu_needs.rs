//! The number of GPUs, and the share of each, that a shard needs on a node.

use helixflow_model::{
    Bytes, EngineGpus, EngineProfile, GpuScaling, GpuUse, ModelSource, ModelSpec, NodeId, NodeInventory,
    Permille, WeightFormat,
};

use super::{UnfitReason, sizing::SizedReplica};
use crate::state::{ClusterState, GpuClaim, GpuSet, Replica, VersionSettings};

/// The part of a GPU's memory that the weights and the KV cache of a model without a sizing may fill, in thousandths.
pub(super) const USABLE: u128 = 900;
const WHOLE: u128 = Permille::WHOLE.0 as u128;

/// One way to run a shard on a node's GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GpuNeed {
    /// The GPUs to choose from, all of one product.
    pub(super) candidates: GpuSet,
    /// The memory of each candidate.
    pub(super) memory: Bytes,
    pub(super) count: u32,
    pub(super) share: Permille,
    /// Whether the shard is packed to keep other GPUs free. Otherwise it goes to the least used GPUs without a replica of its model.
    pub(super) is_packed: bool,
    /// The count with which a node starts the shard if no GPUs are assigned.
    configured: u32,
}

/// The needs of a shard on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum GpuNeeds {
    /// No GPU is assigned.
    Unassigned,
    /// The ways to run it, the best first.
    OneOf(Vec<GpuNeed>),
    /// It would not run even if all GPUs were free.
    Unmet(UnfitReason),
}

/// GPUs of one product.
#[derive(Clone, Copy)]
struct Product {
    gpus: GpuSet,
    /// The memory of the smallest one.
    memory: Bytes,
}

impl GpuNeeds {
    /// Returns the needs of a whole replica, or of each member of a group.
    pub(super) fn of_replica(
        inventory: &NodeInventory,
        spec: &ModelSpec,
        settings: &VersionSettings,
    ) -> Self {
        let engine = inventory.engine(spec, weight_format(spec, settings));
        Self::of(inventory, spec, engine, spec.node_memory())
    }

    /// Returns the needs of one shard of a split replica, which the built-in engine computes.
    pub(super) fn of_part(inventory: &NodeInventory, spec: &ModelSpec, memory: Bytes) -> Self {
        Self::of(inventory, spec, None, memory)
    }

    fn of(
        inventory: &NodeInventory,
        spec: &ModelSpec,
        engine: Option<&EngineProfile>,
        memory: Bytes,
    ) -> Self {
        if engine.is_none() && inventory.built_in_uses_gpus && spec.effective_profile().needs_cpu {
            return Self::Unmet(UnfitReason::NeedsCpu);
        }

        let gpu_use = inventory.gpu_use(spec, engine);
        if !spec.shape().is_plain() && !matches!(gpu_use, GpuUse::Owned(engine) if engine.runs_ranks) {
            return Self::Unmet(UnfitReason::CannotRunGroups);
        }

        if gpu_use == GpuUse::Unassigned {
            return if spec.gpus.is_some() {
                Self::Unmet(UnfitReason::CannotAssignGpus)
            } else {
                Self::Unassigned
            };
        }

        let mut needs = Vec::new();
        let mut unfit_reason = UnfitReason::WrongGpus;
        for product in products(inventory, spec) {
            match product.needs(spec, gpu_use, memory) {
                Ok(more) => needs.extend(more),
                Err(other) => unfit_reason = unfit_reason.max(other),
            }
        }

        needs.sort_by_key(|need| need.count);
        if needs.is_empty() { Self::Unmet(unfit_reason) } else { Self::OneOf(needs) }
    }

    /// Returns whether a shard with this claim can keep it. The needs change when its node restarts with other engines.
    pub(super) fn accept(&self, claim: GpuClaim) -> bool {
        let accepts = |need: &GpuNeed| {
            if need.is_packed {
                claim.share == need.share && [need.count, need.configured].contains(&claim.set.count())
            } else {
                (claim.share.0 == 0) == (need.share.0 == 0)
            }
        };

        match self {
            Self::Unassigned | Self::Unmet(UnfitReason::CannotRunGroups) => false,
            Self::OneOf(needs) => needs.iter().any(accepts),
            Self::Unmet(_) => true,
        }
    }

    /// Returns the share that a shard takes of each of its GPUs; `None` if no GPU is assigned.
    pub(super) fn share(&self, count: u32) -> Option<Permille> {
        match self {
            Self::Unassigned => None,
            Self::OneOf(needs) => {
                needs.iter().min_by_key(|need| need.count.abs_diff(count)).map(|need| need.share)
            }
            Self::Unmet(_) => Some(Permille::WHOLE),
        }
    }
}

impl GpuNeed {
    pub(super) fn within(self, set: GpuSet) -> Self {
        Self { candidates: self.candidates.within(set), ..self }
    }

    pub(super) const fn with_share(self, share: Permille) -> Self {
        Self { share, ..self }
    }
}

impl Product {
    fn needs(self, spec: &ModelSpec, gpu_use: GpuUse, memory: Bytes) -> Result<Vec<GpuNeed>, UnfitReason> {
        let need = |count, share, is_packed| GpuNeed {
            candidates: self.gpus,
            memory: self.memory,
            count,
            share,
            is_packed,
            configured: count,
        };

        let sized = self.sized(spec, gpu_use);
        let (need, must_fit) = match (spec.gpus, gpu_use) {
            (Some(gpus), GpuUse::Owned(engine)) if gpus.share() < Permille::WHOLE && !engine.can_share => {
                return Err(UnfitReason::CannotShareGpus);
            }
            (Some(gpus), _) => (need(gpus.count(), gpus.share(), true), gpu_use != GpuUse::Paced),
            (None, GpuUse::Owned(engine)) => {
                let count = sized.map_or_else(|| self.derive_count(engine, memory), |sized| sized.split.gpus);
                let need = need(count, Permille::WHOLE, true);
                // Other engines offload layers to the CPU, or have weights of their own.
                (GpuNeed { configured: engine.count, ..need }, engine.scaling == GpuScaling::PowerOfTwo)
            }
            (None, GpuUse::ByMemory) => {
                let with = |count| Some(need(count, self.share_of(memory, count)?, false));
                let needs: Vec<GpuNeed> = (1..=self.gpus.count()).filter_map(with).collect();
                let free = scaled(self.memory, self.gpus.count(), WHOLE);
                return if needs.is_empty() { Err(UnfitReason::NotEnoughMemory { free }) } else { Ok(needs) };
            }
            (None, GpuUse::Paced | GpuUse::Unassigned) => (need(1, Permille(0), false), false),
        };

        let all = scaled(self.memory, need.count, need.share.0.into());
        let (fits, available) =
            sized.map_or((memory <= all, all), |sized| (sized.holds(1, spec.context), sized.available(spec)));
        if need.count > self.gpus.count() {
            Err(UnfitReason::TooFewGpus { needed: need.count, found: self.gpus.count() })
        } else if !must_fit || fits {
            Ok(vec![need])
        } else if spec.gpus.is_some() {
            Err(UnfitReason::GpusTooSmall { available })
        } else {
            Err(UnfitReason::NotEnoughMemory { free: available })
        }
    }

    fn sized(self, spec: &ModelSpec, gpu_use: GpuUse) -> Option<SizedReplica<'_>> {
        let GpuUse::Owned(engine) = gpu_use else { return None };
        SizedReplica::of(spec, engine, self.memory, self.gpus.count())
    }

    /// Returns the fewest GPUs that the engine can use and that hold the model; the most that it can use if none do.
    fn derive_count(self, engine: EngineGpus, memory: Bytes) -> u32 {
        let is_possible = |count: &u32| match engine.scaling {
            GpuScaling::Fixed => false,
            GpuScaling::PowerOfTwo => count.is_power_of_two(),
            GpuScaling::Any => true,
        };

        let mut count = engine.count;
        for larger in (engine.count + 1..=self.gpus.count()).filter(is_possible) {
            if memory > scaled(self.memory, count, USABLE) {
                count = larger;
            }
        }

        count
    }

    /// Returns the share of each of `count` GPUs that holds this much memory; `None` if they are too small.
    fn share_of(self, memory: Bytes, count: u32) -> Option<Permille> {
        let total = u128::from(self.memory.0.max(1)) * u128::from(count);
        let share = (u128::from(memory.0) * WHOLE).div_ceil(total).max(1);
        u16::try_from(share).ok().map(Permille).filter(|share| *share <= Permille::WHOLE)
    }
}

/// Returns the memory that a replica may fill on the GPUs that it would own on a node; `None` if it would own none.
pub(super) fn owned_memory(inventory: &NodeInventory, spec: &ModelSpec) -> Option<Bytes> {
    let engine = inventory.engine(spec, weight_format(spec, &VersionSettings::default()));
    let gpu_use = inventory.gpu_use(spec, engine);
    let of_product = |product: Product| match (spec.gpus, gpu_use) {
        (_, GpuUse::Unassigned | GpuUse::Paced) | (None, GpuUse::ByMemory) => None,
        (Some(gpus), _) => {
            let count = spec.shape().tensor * spec.shape().pipeline;
            Some(scaled(product.memory, count, u128::from(gpus.share().0) * USABLE / WHOLE))
        }
        (None, GpuUse::Owned(engine)) => {
            Some(scaled(product.memory, product.derive_count(engine, spec.memory), USABLE))
        }
    };
    products(inventory, spec).into_iter().filter_map(of_product).max()
}

/// Returns the replica of a model with a sizing on each product of a node, with the product's name.
pub(super) fn sized_replicas<'a>(
    inventory: &'a NodeInventory,
    spec: &'a ModelSpec,
) -> Vec<(&'a str, SizedReplica<'a>)> {
    let engine = inventory.engine(spec, weight_format(spec, &VersionSettings::default()));
    let gpu_use = inventory.gpu_use(spec, engine);
    let on = |product: Product| {
        let sized = product.sized(spec, gpu_use).filter(|sized| sized.split.gpus <= product.gpus.count())?;
        Some((inventory.gpus.get(product.gpus.indices().next()?)?.name.as_str(), sized))
    };
    products(inventory, spec).into_iter().filter_map(on).collect()
}

/// Returns the name, the number and the memory of each product on which a node can run groups of a model.
pub(super) fn group_products<'a>(
    inventory: &'a NodeInventory,
    spec: &ModelSpec,
) -> Vec<(&'a str, u32, Bytes)> {
    let engine = inventory.engine(spec, weight_format(spec, &VersionSettings::default()));
    let runs_ranks = engine.and_then(|engine| engine.gpus).is_some_and(|gpus| gpus.runs_ranks);
    let describe = |Product { gpus, memory }| {
        Some((inventory.gpus.get(gpus.indices().next()?)?.name.as_str(), gpus.count(), memory))
    };
    products(inventory, spec).into_iter().filter(|_| runs_ranks).filter_map(describe).collect()
}

/// Returns the memory of `count` GPUs times a share in thousandths.
pub(super) fn scaled(memory: Bytes, count: u32, share: u128) -> Bytes {
    Bytes(u64::try_from(u128::from(memory.0) * u128::from(count) * share / WHOLE).unwrap_or(u64::MAX))
}

/// Groups the GPUs that a model can use by product, since the GPUs of one replica must be alike.
fn products(inventory: &NodeInventory, spec: &ModelSpec) -> Vec<Product> {
    let mut products: Vec<(&str, Product)> = Vec::new();
    let gpus = inventory.gpus.iter().enumerate();
    for (index, gpu) in gpus.filter(|(_, gpu)| !gpu.is_partitioned && spec.requires.is_met_by(&gpu.traits)) {
        let own = Product { gpus: GpuSet::from_iter([index]), memory: gpu.memory };
        match products.iter_mut().find(|(name, _)| *name == gpu.name) {
            Some((_, known)) => {
                *known = Product { gpus: known.gpus.with(own.gpus), memory: known.memory.min(own.memory) }
            }
            None => products.push((&gpu.name, own)),
        }
    }

    products.into_iter().map(|(_, product)| product).collect()
}

/// A folder that an earlier release added has no list of files. Nodes look at their disks; here the source has to tell.
pub(super) fn weight_format(spec: &ModelSpec, settings: &VersionSettings) -> WeightFormat {
    let is_folder = |source: &ModelSource| match source {
        ModelSource::Path(path) => {
            spec.profile.is_none() && settings.chunks.is_empty() && !path.ends_with(".gguf")
        }
        ModelSource::Hf { file, .. } => file.is_empty(),
        ModelSource::Pypi { .. } | ModelSource::Store(_) => false,
    };
    let is_unlisted = spec.files.is_empty() && spec.sources.iter().any(is_folder);
    if spec.has_safetensors() || is_unlisted { WeightFormat::Safetensors } else { WeightFormat::Gguf }
}

/// Whether a node computes its shard of a replica on an attached engine, and not on the built-in one.
pub(crate) fn is_on_attached_engine(state: &ClusterState, replica: &Replica, node: NodeId) -> bool {
    let Some((pool, node)) = state.pool(&replica.model).zip(state.nodes().get(&node)) else { return false };

    let format = weight_format(pool.spec, state.version_settings(pool.key));
    node.inventory.engine(pool.spec, format).is_some()
}
