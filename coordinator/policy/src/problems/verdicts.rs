//! Replicas that fail their checks, or are far slower than the others.

use helixflow_model::{Fence, ModelId, ReplicaId};

use super::{ClusterProblem, ProblemInputs, ProblemKind};
use crate::health::Condition;
use crate::state::{Conviction, Remedy, RestartObstacle};

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let statuses = inputs.statuses();
    let mut problems = Vec::new();

    for (replica, status) in inputs.state.replicas().values().zip(statuses.placed()) {
        let model = status.pool;

        for condition in &status.conditions {
            let problem = match *condition {
                Condition::ChecksFailed { conviction, is_withdrawn } => {
                    failing_replica(status.fence, model, conviction, is_withdrawn)
                }
                Condition::Slow(factor) => slow_replica(status.fence.replica, model, factor),
                _ => continue,
            };
            problems.push(ClusterProblem { model: Some(model.clone()), node: replica.head(), ..problem });
        }
    }

    problems
}

fn failing_replica(
    fence: Fence,
    model: &ModelId,
    conviction: Conviction,
    is_withdrawn: bool,
) -> ClusterProblem {
    let id = fence.replica;
    let failure = conviction.failure;

    let action = match conviction.remedy {
        _ if conviction.generation != fence.generation => "has been restarted".to_owned(),
        Remedy::ClearCaches => "is out of the routing while it is checked with empty caches".to_owned(),
        Remedy::Restart => "is out of the routing until its restart".to_owned(),
        Remedy::Report(obstacle) if is_withdrawn => {
            format!("is out of the routing, but is not restarted because {obstacle}")
        }
        Remedy::Report(obstacle) => {
            format!(
                "stays in the routing, since no other replica passes; it is not restarted because {obstacle}"
            )
        }
    };

    let next_step = match conviction.remedy {
        Remedy::ClearCaches | Remedy::Restart => format!("`helixflow logs {model}` may show the cause"),
        Remedy::Report(
            RestartObstacle::SeveralFail | RestartObstacle::UsesPrefill | RestartObstacle::LastReplica,
        ) => format!(
            "look at the answers with `helixflow model test {model}`, and try `helixflow model restart {model} --clear-cache`"
        ),
        Remedy::Report(RestartObstacle::RestartFailed | RestartObstacle::TooManyRestarts) => format!(
            "look at the answers with `helixflow model test {model}`, and drain the replica's node if the other replicas pass"
        ),
    };

    let cause = format!("{id} of {model} has failed {failure}, and {action}");
    ClusterProblem::new(ProblemKind::ReplicaFailsChecks, id, cause, next_step)
}

fn slow_replica(id: ReplicaId, model: &ModelId, factor: u32) -> ClusterProblem {
    let cause = format!(
        "{id} of {model} takes {factor} times as long for a token as the other replicas, and gets only the requests that they cannot take"
    );
    let next_step = format!("check the GPUs of its node, and try `helixflow model restart {model} {id}`");

    ClusterProblem::new(ProblemKind::ReplicaSlow, id, cause, next_step)
}
