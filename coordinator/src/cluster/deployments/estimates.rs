//! The memory of a replica that a dry run shows: measured if the version has run, and otherwise estimated.

use helixflow_model::ModelId;
use helixflow_policy::placement::{MemoryEstimate, memory_estimates};
use helixflow_policy::state::{ClusterState, Measurement, ModelKey};
use helixflow_proto::v1::{self, AppliedDeployment};

const ROUGH_ESTIMATE: &str = "warning: the weights nearly fill the GPUs, so the cache and the context may turn out far smaller than estimated";

/// Adds the figures of the version that a request leads to.
pub(super) fn add_estimates(draft: &ClusterState, applied: &mut AppliedDeployment) {
    let Ok(id) = ModelId::new(applied.name.as_str()) else { return };
    let key = ModelKey { id, version: applied.version_after.clone() };
    let Some(spec) = draft.models().get(&key) else { return };

    let estimates = memory_estimates(draft, spec, draft.version_settings(&key));
    applied.estimates = estimates.into_iter().map(to_wire).collect();

    // A measurement is that of the smallest replica, so it says nothing about a further kind of GPU.
    let smallest = applied.estimates.iter_mut().min_by_key(|estimate| estimate.kv_tokens);
    if let Some((estimate, measurement)) = smallest.zip(draft.measurement(&key)) {
        apply_measurement(estimate, measurement);
    }

    // The engine's own needs come out of the cache, so an error of some gigabytes is a large part of a small one.
    let is_rough = |estimate: &v1::MemoryEstimate| {
        !estimate.is_measured && (1..estimate.weight_bytes / 5 * 3).contains(&estimate.kv_bytes)
    };
    if spec.sizing.is_some() && applied.estimates.iter().any(is_rough) {
        applied.notes.push(ROUGH_ESTIMATE.to_owned());
    }
}

fn to_wire(estimate: MemoryEstimate) -> v1::MemoryEstimate {
    v1::MemoryEstimate {
        gpu: estimate.gpu,
        gpus: estimate.gpus,
        context: estimate.context,
        weight_bytes: estimate.weights.0,
        kv_bytes: estimate.kv_cache.0,
        kv_tokens: estimate.kv_tokens,
        conversations: estimate.conversations,
        conversation_tokens: estimate.conversation_tokens,
        is_measured: false,
        estimated_kv_tokens: 0,
    }
}

fn apply_measurement(estimate: &mut v1::MemoryEstimate, Measurement { context, kv_tokens }: Measurement) {
    estimate.context = context;
    estimate.conversation_tokens = estimate.conversation_tokens.min(context);

    // Without the size of its cache, the row stays an estimate.
    let Some(tokens) = kv_tokens else { return };
    let bytes = u128::from(estimate.kv_bytes) * u128::from(tokens) / u128::from(estimate.kv_tokens.max(1));
    let conversations = tokens / u64::from(estimate.conversation_tokens.max(1));

    estimate.kv_bytes = bytes.try_into().unwrap_or(u64::MAX);
    estimate.estimated_kv_tokens = std::mem::replace(&mut estimate.kv_tokens, tokens);
    estimate.conversations = conversations.try_into().unwrap_or(u32::MAX);
    estimate.is_measured = true;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_replaces_the_context_the_cache_and_the_conversations() {
        let estimated = v1::MemoryEstimate {
            context: 400_000,
            kv_bytes: 4000,
            kv_tokens: 400_000,
            conversations: 6,
            conversation_tokens: 65_536,
            ..Default::default()
        };

        let mut row = estimated.clone();
        apply_measurement(&mut row, Measurement { context: 200_000, kv_tokens: Some(200_000) });

        let measured = v1::MemoryEstimate {
            context: 200_000,
            kv_bytes: 2000,
            kv_tokens: 200_000,
            conversations: 3,
            is_measured: true,
            estimated_kv_tokens: 400_000,
            ..estimated
        };
        assert_eq!(row, measured);
    }
}
