//! The memory of a model on each GPU of a tensor-parallel engine.
//!
//! The node that reads a model's configuration describes its [`ModelLayout`]. A node with the engine adds the engine's flags and reserve,
//! which gives the [`GpuSizing`] that is stored with a version. That holds figures instead of formulas, so a later release never moves a
//! running model to other GPUs.

use serde::{Deserialize, Serialize};

use crate::{Bytes, KvProfile, Permille};

const MILLION: u128 = 1_000_000;

/// The properties of a model's configuration that decide its memory on several GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelLayout {
    /// The tensor-parallel sizes that divide the model evenly, in ascending order.
    pub splits: Vec<CacheSplit>,
    /// Bytes of a weight in the checkpoint; 0 if it is quantized.
    pub value_bytes: u32,
    /// The number of weights in the embedding and the output layer, which engines do not quantize.
    pub embedding_values: u64,
    /// The size of a LoRA adapter.
    pub adapter: AdapterLayout,
}

/// The number of weights of a LoRA adapter of rank 1 that changes every linear layer, which is what engines reserve memory for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AdapterLayout {
    /// The adapter weights that tensor parallelism divides among the GPUs.
    pub divided: u64,
    /// The adapter weights that are replicated on each GPU.
    pub replicated: u64,
    /// The adapter weights of experts that are replicated on each GPU, unless it has only some of the experts.
    pub replicated_in_experts: u64,
}

/// The KV cache on each GPU at one tensor-parallel size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheSplit {
    /// The tensor-parallel size.
    pub gpus: u32,
    /// The cache with 16 bits per value.
    pub kv: KvProfile,
    /// The cache with 8 bits per value.
    pub kv_8bit: KvProfile,
}

/// The memory of a model version on its engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuSizing {
    /// The tensor-parallel sizes that the engine accepts, in ascending order.
    pub splits: Vec<TensorSplit>,
    /// The fraction of a replica's GPU memory that the engine uses.
    pub usable: Permille,
    /// The part of the engine's reserve that depends on the size of the GPU, in ascending order.
    pub tiers: Vec<ReserveTier>,
    /// The engine's maximum number of concurrent sequences.
    pub sequences: u32,
    /// The number of conversations for which a replica gets GPUs, unless the model requests a number.
    pub conversations: u32,
    /// The length of each of them in tokens, unless the context is shorter.
    pub conversation_tokens: u32,
    /// Whether the engine fits the context to the memory that it measures. The version's context is then only an upper limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fits_context: bool,
}

/// The memory on each GPU at one tensor-parallel size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TensorSplit {
    /// The tensor-parallel size.
    pub gpus: u32,
    /// The weights, including the places for adapters.
    pub weights: Bytes,
    /// The engine's reserve for activations, CUDA graphs and communication.
    pub reserve: Bytes,
    /// The KV cache.
    pub kv: KvProfile,
}

/// An engine's additional reserve on GPUs from a certain size on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReserveTier {
    /// The memory of the smallest such GPU.
    pub from: Bytes,
    /// The reserve.
    pub reserve: Bytes,
    /// The tokens that a layer with a sliding window keeps beyond it, because their batches are still being computed.
    pub in_flight_tokens: u32,
}

impl GpuSizing {
    /// Maximum number of splits, and of tiers.
    pub const MAX_ENTRIES: usize = 64;

    /// Returns the split for a number of GPUs; `None` if the engine would refuse it.
    pub fn split(&self, gpus: u32) -> Option<&TensorSplit> {
        self.splits.iter().find(|split| split.gpus == gpus)
    }

    fn tier(&self, gpu: Bytes) -> ReserveTier {
        self.tiers.iter().rfind(|tier| tier.from <= gpu).copied().unwrap_or_default()
    }

    /// Returns the KV cache of a sequence on each GPU of this size.
    pub fn kv(&self, split: &TensorSplit, gpu: Bytes) -> KvProfile {
        KvProfile { window: split.kv.window.saturating_add(self.tier(gpu).in_flight_tokens), ..split.kv }
    }

    /// Returns the memory for weights and KV cache on a share of one GPU.
    pub fn budget(&self, split: &TensorSplit, gpu: Bytes, share: Permille) -> Bytes {
        let usable = u128::from(gpu.0) * u128::from(share.0) * u128::from(self.usable.0) / MILLION;
        let usable = u64::try_from(usable).unwrap_or(u64::MAX);
        let tier = self.tier(gpu).reserve.0;
        // Reserves suit large models. One that is given a sliver of a GPU also has small activations.
        Bytes(usable - split.reserve.0.saturating_add(tier).min(usable / 2))
    }
}
