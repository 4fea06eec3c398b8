//! Advice for a model whose replicas keep computing what their caches have evicted.

use std::collections::BTreeMap;

use helixflow_model::{CacheTier, ModelId, Permille, ShardReport, decode_model_id};

/// The share of recomputed tokens from which a larger cache is advised.
const THRESHOLD: Permille = Permille(200);

/// Returns a line for each model that a further or a larger tier would help.
pub fn cache_advice<'a>(shards: impl Iterator<Item = &'a ShardReport>) -> impl Iterator<Item = String> {
    let mut worst = BTreeMap::<ModelId, (Permille, CacheTier)>::new();
    for shard in shards {
        for (_, _, cache) in shard.ranks().filter(|(_, _, cache)| cache.losses.recomputed >= THRESHOLD) {
            let slowest = cache.losses.tiers().map(|(tier, _)| tier).max().unwrap_or_default();
            let known = worst
                .entry(decode_model_id(&shard.model).unwrap_or_else(|| shard.model.clone()))
                .or_default();
            *known = (cache.losses.recomputed, slowest).max(*known);
        }
    }

    worst.into_iter().map(|(model, (share, slowest))| {
        let remedy = match slowest {
            CacheTier::Gpu => "keep them in host memory with `kv_cache: {host: auto}` in its deployment",
            CacheTier::Host => "raise kv_cache.host in its deployment, or add kv_cache.disk",
            CacheTier::Disk => "raise kv_cache.disk in its deployment",
        };
        format!("{} % of the tokens that a replica of {model} has computed lately had been evicted from its cache: {remedy}", share.0 / 10)
    })
}
