//! KV caches that are too small, or whose disks have failed.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{CacheTier, ModelId, NodeId, Permille, decode_model_id};

use super::{ClusterProblem, ProblemInputs, ProblemKind};

/// The share of recomputed tokens from which a larger cache is advised.
const THRESHOLD: Permille = Permille(200);

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    [failed_disks(inputs), small_caches(inputs)].concat()
}

/// Returns a problem for each model with a replica that lacks its disk tier.
fn failed_disks(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let mut by_model: BTreeMap<&ModelId, BTreeSet<NodeId>> = BTreeMap::new();

    for report in inputs.fresh_reports() {
        for shard in report.replicas.iter().filter(|shard| shard.lacks_disk_tier) {
            let model = inputs.state.pool_owner(&shard.model).unwrap_or(&shard.model);
            by_model.entry(model).or_default().insert(report.node);
        }
    }

    by_model.iter().map(|(model, nodes)| failed_disk(model, nodes)).collect()
}

fn failed_disk(model: &ModelId, nodes: &BTreeSet<NodeId>) -> ClusterProblem {
    let nodes = nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");

    let cause =
        format!("{model} runs without its disk tier on {nodes}, whose kv_cache_dir could not be written");
    let next_step = "read the error in the node's log, and check the drive";
    ClusterProblem::of_model(ProblemKind::CacheDiskFailed, model, cause, next_step)
}

/// Returns a problem for each model that a further or a larger tier would help.
fn small_caches(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let shards = inputs.fresh_reports().flat_map(|report| &report.replicas);
    let placed = shards.filter(|shard| inputs.state.replicas().contains_key(&shard.fence.replica));

    let mut worst = BTreeMap::<ModelId, (Permille, CacheTier)>::new();
    for shard in placed {
        for (_, _, cache) in shard.ranks().filter(|(_, _, cache)| cache.losses.recomputed >= THRESHOLD) {
            let slowest = cache.losses.tiers().map(|(tier, _)| tier).max().unwrap_or_default();
            let model = decode_model_id(&shard.model).unwrap_or_else(|| shard.model.clone());
            let known = worst.entry(model).or_default();
            *known = (cache.losses.recomputed, slowest).max(*known);
        }
    }

    worst.iter().map(|(model, (share, slowest))| advice(model, *share, *slowest)).collect()
}

fn advice(model: &ModelId, recomputed: Permille, slowest: CacheTier) -> ClusterProblem {
    let percent = recomputed.0 / 10;
    let cause = format!(
        "{percent} % of the tokens that a replica of {model} has computed lately had been evicted from its cache"
    );

    let next_step = match slowest {
        CacheTier::Gpu => "keep them in host memory with `kv_cache: {host: auto}` in its deployment",
        CacheTier::Host => "raise kv_cache.host in its deployment, or add kv_cache.disk",
        CacheTier::Disk => "raise kv_cache.disk in its deployment",
    };
    ClusterProblem::of_model(ProblemKind::CacheTooSmall, model, cause, next_step)
}
