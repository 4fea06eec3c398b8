//! The room for conversations that a version would have with a host tier or an FP8 cache, from the estimate of its memory.

use helixflow_model::{Bytes, Capabilities, KvCacheOptions, ModelSpec, Permille, Tuning};

use crate::placement::{MemoryEstimate, memory_estimates};
use crate::state::{ClusterState, VersionSettings, automatic_host_tier};

/// The flag of vLLM and SGLang for the type of the KV cache.
const CACHE_TYPE_FLAG: &str = "--kv-cache-dtype";
const VLLM_FP8: &str = "--kv-cache-dtype=fp8";

/// The expected room of one replica, on the GPUs on which it has the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaRoom {
    /// The GPUs of the replica.
    pub gpus: u32,
    /// The size of its host tier, if it has one.
    pub host_tier: Option<Bytes>,
    /// The long conversations that stay cached between their turns.
    pub conversations: u32,
    /// The length of each in tokens.
    pub conversation_tokens: u32,
}

impl ReplicaRoom {
    /// Returns the room of a version's replicas; `None` if they would own no GPUs, or have no KV cache.
    pub fn of(state: &ClusterState, spec: &ModelSpec, settings: &VersionSettings) -> Option<Self> {
        let estimates = memory_estimates(state, spec, settings).into_iter();
        let estimate = estimates
            .filter(|estimate| estimate.gpus > 0 && estimate.kv_tokens > 0)
            .min_by_key(|estimate| estimate.conversations)?;

        let automatic = || {
            let gpus_per_node = u64::from(estimate.gpus / spec.shape().nodes.max(1));
            let nodes = state.nodes().values().filter(|node| settings.selects(node));
            let with_such_gpus = nodes.filter(|node| node.inventory.gpus.len() as u64 >= gpus_per_node);

            with_such_gpus
                .map(|node| {
                    automatic_host_tier(spec, &node.inventory, gpus_per_node * u64::from(Permille::WHOLE.0))
                })
                .min()
        };
        let host_tier = spec.launch.kv_cache.and_then(|tiers| tiers.host.or_else(automatic));

        let conversation_bytes = token_bytes_of(&estimate) * f64::from(estimate.conversation_tokens);
        let in_host_tier = host_tier.map_or(0, |size| (size.0 as f64 / conversation_bytes) as u32);

        Some(Self {
            gpus: estimate.gpus,
            host_tier,
            conversations: estimate.conversations.max(in_host_tier),
            conversation_tokens: estimate.conversation_tokens,
        })
    }
}

/// Returns the engine argument for an FP8 cache, if a version has no type of cache yet and is expected to start with that one.
///
/// A recipe knows on which GPUs its family has kernels for it. Without a recipe, only plain attention is safe.
pub fn fp8_argument(spec: &ModelSpec, offered: &Tuning) -> Option<String> {
    if cache_type(spec).is_some() {
        return None;
    }

    let kv = spec.effective_profile().kv;
    let is_plain = kv.per_window_token == Bytes(0) && kv.per_sequence == Bytes(0);
    let of_recipe = offered.arguments.values().find(|argument| argument.starts_with(VLLM_FP8));

    of_recipe.cloned().or_else(|| (spec.recipe.is_none() && is_plain).then(|| format!("{VLLM_FP8}_e4m3")))
}

/// Returns the type of cache that a version's arguments name. Those of the deployment override those of its recipe.
fn cache_type(spec: &ModelSpec) -> Option<&str> {
    let sections = spec.recipe.iter().flat_map(|recipe| &recipe.settings);
    let mut words = sections.flat_map(|section| &section.arguments).chain(&spec.launch.engine_args);
    let mut found = None;

    while let Some(word) = words.next() {
        let (flag, value) =
            word.split_once('=').map_or((word.as_str(), None), |(flag, value)| (flag, Some(value)));
        if flag.replace('_', "-") == CACHE_TYPE_FLAG {
            found = value.or_else(|| words.next().map(String::as_str));
        }
    }

    found
}

pub(super) fn has_fp8_cache(spec: &ModelSpec) -> bool {
    cache_type(spec).is_some_and(|name| name.starts_with("fp8"))
}

/// Whether a version has no host tier, and no feature that rules one out.
pub(super) fn can_add_host_tier(spec: &ModelSpec) -> bool {
    let mut with_tier = spec.clone();
    let had_tier = with_tier.launch.kv_cache.replace(KvCacheOptions::default()).is_some();

    !had_tier && spec.shape().pipeline <= 1 && Capabilities::ALL.check(&with_tier).is_ok()
}

/// Returns the bytes that a token takes in a tier, which stores the part of each GPU.
pub(super) fn bytes_per_token(state: &ClusterState, spec: &ModelSpec) -> f64 {
    let estimates = memory_estimates(state, spec, &VersionSettings::default());
    let of_profile = || spec.effective_profile().kv.per_token.0.max(1) as f64;

    estimates.iter().find(|estimate| estimate.kv_tokens > 0).map_or_else(of_profile, token_bytes_of)
}

fn token_bytes_of(estimate: &MemoryEstimate) -> f64 {
    (estimate.kv_cache.0 as f64 / estimate.kv_tokens.max(1) as f64).max(1.0)
}
