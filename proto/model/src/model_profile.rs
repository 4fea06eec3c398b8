//! The task and the memory of a model. Coordinators need nothing else of an architecture, so a new one needs no upgrade of
//! them.

use serde::{Deserialize, Serialize};

use crate::{Bytes, ModelTask};

/// Minimum KV cache of a replica in tokens: enough for several conversations at once.
const MIN_KV_TOKENS: u32 = 16_384;

/// The task and the memory of a model on one engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelProfile {
    /// What it computes.
    pub task: ModelTask,
    /// Whether its layers can run on several nodes.
    pub can_be_split: bool,
    /// The memory of its weights.
    pub weights: Bytes,
    /// The part of them that only the first shard has: the embedding and the output layer.
    pub outside_layers: Bytes,
    /// The size of its KV cache.
    pub kv: KvProfile,
    /// The part of the weights that a token does not read: those of the experts that it has not chosen.
    #[serde(skip_serializing_if = "is_zero")]
    pub inactive_weights: Bytes,
    /// Whether the built-in engine can compute it only on a CPU.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_cpu: bool,
}

fn is_zero(bytes: &Bytes) -> bool {
    bytes.0 == 0
}

impl ModelProfile {
    /// Returns the memory of a replica: the weights, and a KV cache for at least one sequence of full length.
    pub fn memory(&self, context: u32) -> Bytes {
        let cache = u128::from(self.kv.sequence(context.into()).0) * u128::from(context.max(MIN_KV_TOKENS));
        let cache = u64::try_from(cache / u128::from(context.max(1))).unwrap_or(u64::MAX);
        Bytes(self.weights.0.saturating_add(cache))
    }
}

/// How the KV cache of one sequence grows with its length. Each size is the sum over the layers of its kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KvProfile {
    /// For each token, in the layers that attend to the whole context.
    pub per_token: Bytes,
    /// For each token inside the window, in the layers with sliding-window or chunked attention.
    pub per_window_token: Bytes,
    /// The window in tokens.
    pub window: u32,
    /// Independent of the length: the state of linear attention, Mamba and convolution layers.
    pub per_sequence: Bytes,
}

impl KvProfile {
    /// Returns the profile of a model whose layers all attend to the whole context.
    pub const fn dense(per_token: Bytes) -> Self {
        Self { per_token, per_window_token: Bytes(0), window: 0, per_sequence: Bytes(0) }
    }

    /// Returns the KV cache of one sequence of this length.
    pub fn sequence(&self, tokens: u64) -> Bytes {
        let windowed = self.per_window_token.0.saturating_mul(tokens.min(self.window.into()));
        Bytes(
            self.per_token
                .0
                .saturating_mul(tokens)
                .saturating_add(windowed)
                .saturating_add(self.per_sequence.0),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_full_attention_grows_beyond_the_window() {
        let kv = KvProfile {
            per_token: Bytes(10),
            per_window_token: Bytes(50),
            window: 4,
            per_sequence: Bytes(7),
        };
        assert_eq!([2, 4, 100].map(|tokens| kv.sequence(tokens).0), [127, 247, 1207]);
    }

    #[test]
    fn a_short_context_gets_a_cache_for_several_sequences() {
        let profile =
            ModelProfile { weights: Bytes(5), kv: KvProfile::dense(Bytes(1)), ..ModelProfile::default() };
        assert_eq!([4096, 100_000].map(|context| profile.memory(context).0), [16_389, 100_005]);
    }
}
