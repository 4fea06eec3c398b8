//! Sizing by the memory on each GPU: the tensor-parallel size of a replica, its longest context and its expected concurrency.

use helixflow_model::{
    Bytes, EngineGpus, GpuSizing, KvProfile, ModelSpec, Permille, ReplicaShape, TensorSplit,
};

/// The length of a long conversation, such as that of a coding agent, in tokens.
pub(crate) const LONG_CONVERSATION: u32 = 65_536;
/// The percentage of the estimated KV cache that a derived context may fill. An engine exits if one full sequence does not fit, and it
/// measures its reserve only after loading the weights.
const CONTEXT_PERCENT: u64 = 90;

/// The expected memory of one replica. Sizes are sums over its GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemoryEstimate {
    /// The product name of the GPUs; empty if the estimate does not depend on them.
    pub gpu: String,
    /// The number of GPUs; 0 if the estimate does not depend on them.
    pub gpus: u32,
    /// The context length.
    pub context: u32,
    /// The weights.
    pub weights: Bytes,
    /// The KV cache.
    pub kv_cache: Bytes,
    /// The tokens that the KV cache holds in sequences of full length, which is how vLLM counts them.
    pub kv_tokens: u64,
    /// The number of long conversations that fit at once.
    pub conversations: u32,
    /// The length of each of them in tokens.
    pub conversation_tokens: u32,
}

impl MemoryEstimate {
    /// Returns the estimate for a model without a sizing, whose KV cache has the size that placement reserves.
    pub(super) fn unsized_model(spec: &ModelSpec) -> Self {
        let profile = spec.effective_profile();
        Self { weights: profile.weights, ..Self::of_cache(profile.kv, spec.kv_memory(), spec.context) }
    }

    fn of_cache(kv: KvProfile, kv_cache: Bytes, context: u32) -> Self {
        let conversation_tokens = context.min(LONG_CONVERSATION);
        let length = |tokens: u32| u128::from(kv.sequence(tokens.into()).0.max(1));
        Self {
            context,
            kv_cache,
            kv_tokens: u64::try_from(u128::from(kv_cache.0) * u128::from(context) / length(context))
                .unwrap_or(u64::MAX),
            conversations: u32::try_from(u128::from(kv_cache.0) / length(conversation_tokens))
                .unwrap_or(u32::MAX),
            conversation_tokens,
            ..Self::default()
        }
    }
}

/// A replica on GPUs of one product.
#[derive(Clone, Copy)]
pub(super) struct SizedReplica<'a> {
    sizing: &'a GpuSizing,
    /// The GPUs on each node, and the memory on each of them.
    pub(super) split: TensorSplit,
    shape: ReplicaShape,
    /// The memory for weights and KV cache on each GPU.
    budget: Bytes,
    kv: KvProfile,
}

impl<'a> SizedReplica<'a> {
    /// Returns the replica on the GPUs that the model requests. Without a request, it gets the fewest GPUs that hold its context and its
    /// conversations, or else all that it can use of `available`. `None` for a model without a sizing, or if no split is possible.
    pub(super) fn of(spec: &'a ModelSpec, engine: EngineGpus, gpu: Bytes, available: u32) -> Option<Self> {
        let sizing = spec.sizing.as_ref()?;
        let on = |split: &TensorSplit, share| Self::new(sizing, *split, gpu, share);
        if !spec.shape().is_plain() {
            return Self::in_parallel(spec, spec.shape(), gpu);
        }
        if let Some(request) = spec.gpus {
            return Some(on(sizing.split(request.count())?, request.share()));
        }

        // Other sizes often fail on a dimension that the configuration does not state.
        let is_safe = |gpus: u32| gpus == engine.count || gpus.is_power_of_two();
        let splits = sizing
            .splits
            .iter()
            .filter(|split| split.gpus <= available.max(engine.count) && is_safe(split.gpus));
        let mut replicas = splits.map(|split| on(split, Permille::WHOLE));

        let is_enough = |sized: &Self| {
            sized.split.gpus >= engine.count && sized.holds(1, spec.context) && sized.has_room(spec.context)
        };
        replicas.clone().find(is_enough).or_else(|| replicas.next_back())
    }

    fn new(sizing: &'a GpuSizing, split: TensorSplit, gpu: Bytes, share: Permille) -> Self {
        Self {
            sizing,
            split,
            shape: ReplicaShape::plain(split.gpus),
            budget: sizing.budget(&split, gpu, share),
            kv: sizing.kv(&split, gpu),
        }
    }

    /// Returns the replica with these sizes, as its fullest pipeline stage limits it. That has the most layers, and the embedding or the
    /// output layer.
    pub(super) fn in_parallel(spec: &'a ModelSpec, sizes: ReplicaShape, gpu: Bytes) -> Option<Self> {
        let sizing = spec.sizing.as_ref()?;
        let TensorSplit { weights, reserve, kv, .. } = *sizing.split(sizes.tensor)?;
        let layers = u64::from(spec.layers.max(1));
        let stage =
            |all: Bytes| Bytes(all.0.saturating_mul(layers.div_ceil(sizes.pipeline.into())).div_ceil(layers));
        let outside = (spec.effective_profile().outside_layers.0 / u64::from(sizes.tensor)).min(weights.0);
        let split = TensorSplit {
            gpus: sizes.gpus_per_node(),
            weights: Bytes(stage(Bytes(weights.0 - outside)).0 + outside / u64::from(sizes.pipeline.min(2))),
            // Stages communicate even where each has one GPU.
            reserve: sizing.split(2).map_or(reserve, |pair| reserve.max(pair.reserve)),
            kv: KvProfile {
                per_token: stage(kv.per_token),
                per_window_token: stage(kv.per_window_token),
                per_sequence: stage(kv.per_sequence),
                ..kv
            },
        };
        Some(Self { shape: sizes, ..Self::new(sizing, split, gpu, Permille::WHOLE) })
    }

    fn kv_cache(self) -> Bytes {
        Bytes(self.budget.0.saturating_sub(self.split.weights.0))
    }

    fn needed(self, sequences: u32, tokens: u32) -> u64 {
        let cache = self.kv.sequence(tokens.into()).0.saturating_mul(sequences.into());
        self.split.weights.0.saturating_add(cache)
    }

    /// Returns whether the weights and this many sequences fit.
    pub(super) fn holds(self, sequences: u32, tokens: u32) -> bool {
        self.needed(sequences, tokens) <= self.budget.0
    }

    fn has_room(self, context: u32) -> bool {
        let GpuSizing { conversations, conversation_tokens, sequences, .. } = *self.sizing;
        self.holds(conversations.min(sequences), conversation_tokens.min(context))
    }

    /// Returns the budget on the scale of [`ModelSpec::memory`], which counts a replicated KV cache once, so that messages can compare them.
    pub(super) fn available(self, spec: &ModelSpec) -> Bytes {
        let scaled = u128::from(spec.memory.0) * u128::from(self.budget.0)
            / u128::from(self.needed(1, spec.context).max(1));
        Bytes(u64::try_from(scaled).unwrap_or(u64::MAX))
    }

    /// Returns the longest context up to `most` that safely fits; 0 if none does.
    pub(super) fn longest_context(self, most: u32) -> u32 {
        let cache = self.kv_cache().0 / 100 * CONTEXT_PERCENT;
        let mut fits = 0;
        let mut too_long = u64::from(most) + 1;
        while cache > 0 && too_long - fits > 1 {
            let middle = u64::midpoint(fits, too_long);
            *(if self.kv.sequence(middle).0 <= cache { &mut fits } else { &mut too_long }) = middle;
        }

        u32::try_from(fits).unwrap_or(most)
    }

    pub(super) fn estimate(self, gpu: &str, context: u32) -> MemoryEstimate {
        let gpus = self.shape.gpus();
        let copies = self.shape.data;
        let each = MemoryEstimate::of_cache(self.kv, self.kv_cache(), context);
        let sum = |each: Bytes| Bytes(each.0.saturating_mul(gpus.into()));
        MemoryEstimate {
            gpu: gpu.to_owned(),
            gpus,
            weights: sum(self.split.weights),
            kv_cache: sum(each.kv_cache),
            kv_tokens: each.kv_tokens.saturating_mul(copies.into()),
            conversations: each.conversations.min(self.sizing.sequences).saturating_mul(copies),
            ..each
        }
    }
}
