//! The layout of a model, and its memory on each GPU.

use helixflow_model::{
    AdapterLayout, Bytes, CacheSplit, GpuSizing, KvProfile, ModelLayout, Permille, ReserveTier, TensorSplit,
};

use super::InvalidMessage;
use crate::v1;

convert_structs! {
    AdapterLayout { divided, replicated, replicated_in_experts }
}

impl From<KvProfile> for v1::KvProfile {
    fn from(KvProfile { per_token, per_window_token, window, per_sequence }: KvProfile) -> Self {
        Self {
            bytes_per_token: per_token.0,
            bytes_per_window_token: per_window_token.0,
            window,
            bytes_per_sequence: per_sequence.0,
        }
    }
}

fn kv_profile(wire: Option<v1::KvProfile>) -> KvProfile {
    let wire = wire.unwrap_or_default();
    KvProfile {
        per_token: Bytes(wire.bytes_per_token),
        per_window_token: Bytes(wire.bytes_per_window_token),
        window: wire.window,
        per_sequence: Bytes(wire.bytes_per_sequence),
    }
}

/// Checks a list of tensor-parallel sizes.
fn check_sizes(field: &'static str, sizes: &[u32]) -> Result<(), InvalidMessage> {
    let most = GpuSizing::MAX_ENTRIES;
    let is_valid = sizes.is_sorted_by(|previous, next| previous < next)
        && sizes.iter().all(|gpus| (1..=most).contains(&(*gpus as usize)));
    is_valid.then_some(()).ok_or_else(|| {
        InvalidMessage::new(field, format!("its splits must have 1 to {most} GPUs, in ascending order"))
    })
}

impl From<ModelLayout> for v1::ModelLayout {
    fn from(ModelLayout { splits, value_bytes, embedding_values, adapter }: ModelLayout) -> Self {
        let split = |CacheSplit { gpus, kv, kv_8bit }| v1::CacheSplit {
            gpus,
            kv: Some(kv.into()),
            kv_8bit: Some(kv_8bit.into()),
        };

        Self {
            splits: splits.into_iter().map(split).collect(),
            value_bytes,
            embedding_values,
            adapter: Some(adapter.into()),
        }
    }
}

impl TryFrom<v1::ModelLayout> for ModelLayout {
    type Error = InvalidMessage;

    fn try_from(wire: v1::ModelLayout) -> Result<Self, InvalidMessage> {
        let v1::ModelLayout { splits, value_bytes, embedding_values, adapter } = wire;
        check_sizes("layout", &splits.iter().map(|split| split.gpus).collect::<Vec<_>>())?;
        let split = |v1::CacheSplit { gpus, kv, kv_8bit }| CacheSplit {
            gpus,
            kv: kv_profile(kv),
            kv_8bit: kv_profile(kv_8bit),
        };

        Ok(Self {
            splits: splits.into_iter().map(split).collect(),
            value_bytes,
            embedding_values,
            adapter: adapter.unwrap_or_default().into(),
        })
    }
}

impl From<GpuSizing> for v1::GpuSizing {
    fn from(sizing: GpuSizing) -> Self {
        let GpuSizing { splits, usable, tiers, sequences, conversations, conversation_tokens, fits_context } =
            sizing;
        let split = |TensorSplit { gpus, weights, reserve, kv }| v1::TensorSplit {
            gpus,
            weight_bytes: weights.0,
            reserve_bytes: reserve.0,
            kv: Some(kv.into()),
        };

        let tier = |ReserveTier { from, reserve, in_flight_tokens }| v1::ReserveTier {
            from_bytes: from.0,
            in_flight_tokens,
            reserve_bytes: reserve.0,
        };
        Self {
            splits: splits.into_iter().map(split).collect(),
            usable_permille: usable.0.into(),
            tiers: tiers.into_iter().map(tier).collect(),
            sequences,
            conversations,
            conversation_tokens,
            fits_context,
        }
    }
}

impl TryFrom<v1::GpuSizing> for GpuSizing {
    type Error = InvalidMessage;

    fn try_from(wire: v1::GpuSizing) -> Result<Self, InvalidMessage> {
        let v1::GpuSizing {
            splits,
            usable_permille,
            tiers,
            sequences,
            conversations,
            conversation_tokens,
            fits_context,
        } = wire;

        check_sizes("sizing", &splits.iter().map(|split| split.gpus).collect::<Vec<_>>())?;
        if tiers.len() > Self::MAX_ENTRIES {
            return Err(InvalidMessage::new(
                "sizing",
                format!("must have at most {} tiers", Self::MAX_ENTRIES),
            ));
        }

        let split = |v1::TensorSplit { gpus, weight_bytes, reserve_bytes, kv }| TensorSplit {
            gpus,
            weights: Bytes(weight_bytes),
            reserve: Bytes(reserve_bytes),
            kv: kv_profile(kv),
        };

        let tier = |v1::ReserveTier { from_bytes, reserve_bytes, in_flight_tokens }| ReserveTier {
            from: Bytes(from_bytes),
            in_flight_tokens,
            reserve: Bytes(reserve_bytes),
        };

        Ok(Self {
            splits: splits.into_iter().map(split).collect(),
            usable: Permille::clamped(usable_permille),
            tiers: tiers.into_iter().map(tier).collect(),
            sequences,
            conversations,
            conversation_tokens,
            fits_context,
        })
    }
}
