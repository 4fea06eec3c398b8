//! Standby resources, with which a node starts a replica sooner: weights on its disk, and sleeping engines.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Bytes, EngineVerdict, GpuId, ModelId, ModelSpec, NodeId, Permille};

/// Short identity of a model's weights: the first 64 bits of their SHA-256. It guides preferences, and never replaces a checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WeightsId(pub u64);

impl WeightsId {
    /// Returns the identity of a version's weights.
    pub fn of(spec: &ModelSpec) -> Self {
        Self::of_hash(&spec.sha256)
    }

    /// Returns the identity of weights with this hash.
    pub fn of_hash(sha256: &str) -> Self {
        Self(sha256.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0))
    }
}

/// The standby resources of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyReport {
    /// The weights of which it has all files.
    pub weights: BTreeSet<WeightsId>,
    /// Its running and recent prefetches.
    pub prefetches: Vec<Prefetch>,
    /// Its sleeping engines.
    pub sleepers: Vec<Sleeper>,
    /// The host memory that is left for further sleepers.
    pub free_sleep_memory: Bytes,
    /// The node's verdicts on the versions that it could get.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine_verdicts: Option<Vec<EngineVerdict>>,
}

/// A download of weights for which the node has no replica yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefetch {
    /// The weights.
    pub weights: WeightsId,
    /// The model that they are for.
    pub model: ModelId,
    /// The phase.
    pub phase: PrefetchPhase,
    /// The progress or the error, as text.
    pub detail: String,
}

/// The phase of a [`Prefetch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PrefetchPhase {
    /// Files are missing.
    Running,
    /// All files are verified.
    Done,
    /// The node has given up.
    Failed,
}

/// An engine whose weights are in host memory. It belongs to no replica, and its GPUs are free for others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sleeper {
    /// The model.
    pub model: ModelId,
    /// The version of the model.
    pub version: String,
    /// The only GPUs on which it can wake.
    pub gpus: BTreeSet<GpuId>,
    /// The size of its weights and its KV cache in host memory.
    pub host_memory: Bytes,
    /// The share of each GPU's memory that it keeps, for its CUDA context and its graphs.
    pub gpu_memory: Permille,
    /// The only nodes with which it can wake, the head first; empty unless it is a member of a group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<NodeId>,
}

impl Sleeper {
    /// Limit of all sleepers on one GPU. Engines leave 8 % by default, and a GPU with more foreign memory is cordoned.
    pub const MAX_GPU_MEMORY: Permille = Permille(70);
    /// The context that an engine creates before it checks the free memory.
    const STARTUP_MEMORY: Permille = Permille(10);

    /// Returns the host memory of a version's sleeper on each node. Each data-parallel rank has a copy of the weights, and the
    /// host tier stays allocated.
    pub fn host_memory_of(spec: &ModelSpec) -> Bytes {
        let weights = spec.effective_profile().weights;
        let shape = spec.shape();
        let weights = weights.0.saturating_mul(shape.data.into()).div_ceil(shape.nodes.max(1).into());
        Bytes(weights.saturating_add(spec.host_tier().unwrap_or_default().0))
    }

    /// Returns the share of a GPU that sleepers may keep beside a replica of this version.
    pub fn allowance(spec: &ModelSpec) -> Permille {
        // An engine without a fraction adapts to the free memory.
        let fraction =
            spec.sizing.as_ref().map(|sizing| sizing.usable).filter(|usable| *usable < Permille::WHOLE);
        let left =
            Permille::WHOLE.0.saturating_sub(fraction.map_or(0, |usable| usable.0) + Self::STARTUP_MEMORY.0);
        Permille(left).min(Self::MAX_GPU_MEMORY)
    }

    /// Returns whether it is an engine of this version.
    pub fn runs(&self, spec: &ModelSpec) -> bool {
        self.model == spec.id && self.version == spec.version
    }
}
