//! The memory that the shards of a model need.

use helixflow_model::{Bytes, LayerRange, ModelSpec};

use super::{ClusterState, ModelKey, VersionSettings};

/// The memory of one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ModelMemory {
    /// The number of layers.
    pub layers: u32,
    /// What all layers need together.
    pub in_layers: Bytes,
    /// What the first shard needs in addition: the embedding and the output layer. 0 where neither the profile nor the chunks of
    /// the file tell; then every layer counts for a part of it.
    pub outside: Bytes,
}

impl ModelMemory {
    pub(super) fn new(spec: &ModelSpec, settings: &VersionSettings) -> Self {
        if spec.parallelism.is_some() {
            return Self { layers: spec.layers, in_layers: spec.node_memory(), outside: Bytes(0) };
        }

        let chunks = settings.chunks.iter().filter(|chunk| chunk.layer.is_none());
        // The profile comes first: weights that are quantized while they are loaded need less memory than their chunks.
        let outside = match spec.effective_profile().outside_layers.0 {
            0 => chunks.fold(0_u64, |sum, chunk| sum.saturating_add(chunk.size.0)),
            outside => outside,
        };
        let outside = outside.min(spec.memory.0);
        Self { layers: spec.layers, in_layers: Bytes(spec.memory.0 - outside), outside: Bytes(outside) }
    }

    /// The memory of a shard with these layers, rounded up.
    pub fn of(&self, layers: LayerRange) -> Bytes {
        let share = u128::from(self.in_layers.0) * u128::from(layers.count());
        let share = u64::try_from(share.div_ceil(u128::from(self.layers.max(1)))).unwrap_or(u64::MAX);
        Bytes(if layers.first == 0 { share.saturating_add(self.outside.0) } else { share })
    }

    /// The number of layers for which a node has memory.
    pub fn layers_in(&self, free: Bytes, is_first: bool) -> u32 {
        let free = if is_first { free.0.saturating_sub(self.outside.0) } else { free.0 };
        let layers = u128::from(free) * u128::from(self.layers) / u128::from(self.in_layers.0.max(1));
        u32::try_from(layers).unwrap_or(u32::MAX)
    }
}

impl ClusterState {
    /// The memory of a model's replicas; none for a model that is not served.
    pub fn model_memory(&self, key: &ModelKey) -> ModelMemory {
        self.pool(key).map(|pool| ModelMemory::new(pool.spec, self.version_settings(key))).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn as_many_layers_as_fit_need_no_more_than_the_free_memory(
            layers in 1_u32..200,
            in_layers in 1_u64..1 << 40,
            outside in 0_u64..1 << 36,
            free in 0_u64..1 << 41,
        ) {
            let memory = ModelMemory { layers, in_layers: Bytes(in_layers), outside: Bytes(outside) };
            for first in [0, 7] {
                let count = memory.layers_in(Bytes(free), first == 0);
                let needed = |count| memory.of(LayerRange { first, end: first + count });
                prop_assert!(count == 0 || needed(count).0 <= free);
                prop_assert!(count > layers || needed(count + 1).0 > free);
            }
        }
    }
}
