//! The health of a new version's prefill pool. A vLLM answers without it, so the requests of clients do not show its failure.

use helixflow_model::{Fence, NodeId, NodeReport, PoolRole, RequestCounts, ShardPhase};

use super::health::PartsHealth;
use super::verdict::fails_mostly;
use crate::placement::{PlacementInputs, PlacementPlan};
use crate::state::{ClusterState, ModelKey, Move};

/// A pool without room holds up nothing, since it may get only the GPUs of the last old replicas.
pub(super) fn judge<'r>(
    state: &ClusterState,
    version: &ModelKey,
    observed: &PlacementInputs,
    plan: &PlacementPlan,
    reports: &impl Fn(NodeId) -> Option<&'r NodeReport>,
) -> PartsHealth {
    let Some(pool) = state.pool_of(version, PoolRole::Prefill).map(|pool| pool.key) else {
        return PartsHealth::Sound;
    };

    let places_one = |step: &Move| matches!(step, Move::PlaceReplica { model, version, .. } if (model, version) == (&pool.id, &pool.version));
    let mut is_starting = plan.moves.iter().any(places_one);
    let mut is_ready = false;
    let mut failure = None;
    let mut requests = RequestCounts::default();
    for (id, replica) in state.replicas().iter().filter(|(_, replica)| replica.model == *pool) {
        if replica.shards.iter().any(|shard| state.is_node_lost(shard.node)) {
            continue;
        }

        is_starting = true;
        is_ready = is_ready || observed.is_serving(*id, replica);

        let fence = Fence { replica: *id, generation: replica.generation };
        let report = |node| Some((node, reports(node)?.replicas.iter().find(|shard| shard.fence == fence)?));
        for (node, shard) in replica.shards.iter().filter_map(|shard| report(shard.node)) {
            requests = requests.plus(shard.requests);
            if shard.phase == ShardPhase::Failed {
                failure = Some(format!("failed to start in its prefill replica on {node}: {}", shard.detail));
            }
        }
    }

    match failure {
        Some(failure) if !is_ready => PartsHealth::Defective(failure),
        _ if fails_mostly(requests) => PartsHealth::Defective(format!(
            "failed {} of {} prompts in its prefill replicas",
            requests.failed,
            requests.total()
        )),
        _ if is_starting && !is_ready => PartsHealth::Pending,
        _ => PartsHealth::Sound,
    }
}
