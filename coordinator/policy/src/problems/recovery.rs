//! The problems that follow a restore or a recovery.

use std::time::Duration;

use helixflow_model::UnixMillis;

use super::{ClusterProblem, ProblemInputs, ProblemKind};
use crate::state::{ClusterState, RecoveryKind, RecoveryRecord, ReplicaPool, Succession, UnknownReplica};

/// How long the list tells of a recovery, and of an old coordinator that has returned.
const NOTICE_TIME: Duration = Duration::from_hours(24);

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let state = inputs.state;
    let Some(recovery) = state.recovery() else { return Vec::new() };
    let is_recent =
        |time: UnixMillis| u128::from(inputs.wall_clock.0.abs_diff(time.0)) < NOTICE_TIME.as_millis();

    let mut problems = Vec::new();
    if recovery.succession == Succession::Rehearsal || is_recent(recovery.time) {
        problems.push(ClusterProblem { since: recovery.time, ..notice(recovery) });
    }

    for (id, time) in recovery.stopped.iter().filter(|(_, time)| is_recent(**time)) {
        let cause = format!(
            "{id} of the earlier incarnation has returned and stopped; the changes that it accepted meanwhile are not here"
        );
        let next_step = "on its machine, list them with `helixflow coordinator changes --config FILE`, and repeat those that matter";
        let problem = ClusterProblem::new(ProblemKind::OldCoordinatorStopped, id, cause, next_step);
        problems.push(ClusterProblem { since: *time, ..problem });
    }

    problems.extend(split_cluster(recovery));
    problems.extend(recovery.unknown.iter().map(|replica| unknown_engine(state, replica)));
    problems
}

fn notice(recovery: &RecoveryRecord) -> ClusterProblem {
    let index = recovery.fork.index;

    let (kind, cause, next_step) = match (recovery.succession, recovery.kind) {
        (Succession::Rehearsal, _) => (
            ProblemKind::RestoreRehearsal,
            "this cluster was restored while the original was running, so it takes none of its nodes"
                .to_owned(),
            "to replace the original, stop its coordinators, and restore again",
        ),
        (_, RecoveryKind::Restore) => (
            ProblemKind::ClusterRecovered,
            format!(
                "the cluster was restored from a backup of log index {index}, so keys that were revoked later work again"
            ),
            "check `helixflow key list`, and apply your deployments again",
        ),
        (_, RecoveryKind::Survivor) => (
            ProblemKind::ClusterRecovered,
            format!(
                "the cluster was recovered from one coordinator, without any changes after its log index {index}"
            ),
            "let further coordinators join; the earlier ones stop if they return",
        ),
    };

    ClusterProblem::new(kind, "cluster", cause, next_step)
}

fn split_cluster(recovery: &RecoveryRecord) -> Option<ClusterProblem> {
    let rival = recovery.rival.filter(|_| recovery.succession == Succession::Successor)?;
    let address = recovery.former.get(&rival).map(|address| format!(" at {address}")).unwrap_or_default();

    let cause = format!(
        "{rival}{address} belongs to another incarnation that has a quorum, so two clusters accept writes"
    );
    let next_step = "stop the coordinators of that incarnation";
    Some(ClusterProblem::new(ProblemKind::SplitCluster, "cluster", cause, next_step))
}

fn unknown_engine(state: &ClusterState, replica: &UnknownReplica) -> ClusterProblem {
    let id = replica.fence.replica;
    let model = &replica.spec.id;
    let nodes: Vec<String> = replica.shards.iter().map(|shard| shard.node.to_string()).collect();

    let mut cause = format!(
        "{id} of {model}, version {}, runs on {} but gets no requests, because {}",
        replica.spec.version,
        nodes.join(" and "),
        reason_not_to_adopt(state, replica)
    );

    let mut waiting: Vec<&str> = state
        .pools()
        .filter(|pool| waits_for(state, *pool, replica))
        .map(|pool| pool.key.id.as_str())
        .collect();
    waiting.dedup();
    if !waiting.is_empty() {
        cause = format!("{cause}; waiting for its GPUs: {}", waiting.join(", "));
    }

    let next_step =
        format!("apply its deployment to adopt it, or stop it with `helixflow cluster stop-unknown {id}`");
    let problem = ClusterProblem::new(ProblemKind::UnknownEngine, id, cause, next_step);
    ClusterProblem {
        model: Some(model.clone()),
        node: replica.shards.first().map(|shard| shard.node),
        ..problem
    }
}

fn reason_not_to_adopt(state: &ClusterState, replica: &UnknownReplica) -> String {
    let mut versions: Vec<ReplicaPool<'_>> =
        state.pools().filter(|pool| pool.spec.id == replica.spec.id).collect();
    versions.sort_by_key(|pool| (replica.difference(pool.spec).is_some(), pool.spec.replicas == 0));

    match versions.first().map(|pool| (pool, replica.difference(pool.spec))) {
        None => "the cluster does not know that model".to_owned(),
        Some((_, Some(setting))) => format!("the deployed version differs in the {setting}"),
        Some((pool, None)) if missing_replicas(state, *pool) == 0 => {
            format!("that version is to have only {} replicas", pool.spec.replicas)
        }
        Some(_) => "it lacks a member, or may not run there".to_owned(),
    }
}

fn missing_replicas(state: &ClusterState, pool: ReplicaPool<'_>) -> usize {
    let placed = state.replicas().values().filter(|replica| replica.model == *pool.key).count();
    (pool.spec.replicas as usize).saturating_sub(placed)
}

/// Whether a pool lacks a replica, and could run on a node of the unknown one.
fn waits_for(state: &ClusterState, pool: ReplicaPool<'_>, replica: &UnknownReplica) -> bool {
    let settings = state.version_settings(pool.key);
    let mut nodes = replica.shards.iter().filter_map(|shard| state.nodes().get(&shard.node));

    missing_replicas(state, pool) > 0
        && nodes.any(|node| node.supports(pool.spec) && settings.permits(&node.region))
}
