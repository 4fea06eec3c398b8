//! The failures that the state or a node has recorded about a model: crashes, rollbacks, failed starts and invalid settings.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{EngineCrashes, ModelId, NodeId, Recipe};

use super::{ClusterProblem, ProblemInputs, ProblemKind};
use crate::state::{ClusterState, Deployment, StartStatus};
use crate::validation;

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let state = inputs.state;
    let mut problems = crashed_engines(inputs);

    for (name, deployment) in state.deployments() {
        problems.extend(rollback(name, deployment));
        problems.extend(halt(name, deployment));
        problems.extend(regression(name, deployment));
        problems.extend(failed_start(state, name, deployment));
    }

    problems.extend(invalid_deployments(state));
    problems.extend(invalid_recipes(state));
    problems.extend(failed_adapters(state));
    problems
}

/// The crashes of a model's engines on one node, with their ages at this coordinator.
struct NodeCrashes<'a> {
    node: NodeId,
    crashes: &'a EngineCrashes,
    first_age: Duration,
    last_age: Duration,
}

fn crashed_engines(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let state = inputs.state;

    // The last report of a silent node counts too, so that its crashes do not seem to be mended.
    let mut by_model: BTreeMap<&ModelId, Vec<NodeCrashes<'_>>> = BTreeMap::new();
    for (node, timed) in &inputs.reports {
        for crashes in &timed.report.crashes {
            let first_age = crashes.first_age.saturating_add(timed.age);
            let last_age = crashes.last_age.saturating_add(timed.age);
            let model = state.pool_owner(&crashes.model).unwrap_or(&crashes.model);

            if last_age < EngineCrashes::MEMORY && !state.versions(model).is_empty() {
                by_model.entry(model).or_default().push(NodeCrashes {
                    node: *node,
                    crashes,
                    first_age,
                    last_age,
                });
            }
        }
    }

    by_model.iter().filter_map(|(model, nodes)| crashed_engine(inputs, model, nodes)).collect()
}

fn crashed_engine(
    inputs: &ProblemInputs<'_>,
    model: &ModelId,
    nodes: &[NodeCrashes<'_>],
) -> Option<ClusterProblem> {
    let latest = nodes.iter().min_by_key(|node| node.last_age)?;
    let first_age = nodes.iter().map(|node| node.first_age).max()?;
    let count = nodes.iter().map(|node| node.crashes.count).fold(0, u32::saturating_add);

    let node = latest.node;
    let error = &latest.crashes.last_error;
    let cause = match count {
        1 => format!("an engine of {model} has crashed on {node}: {error}"),
        _ => format!("engines of {model} have crashed {count} times, last on {node}: {error}"),
    };

    let next_step = format!("`helixflow logs {model}` shows what it printed");
    let problem = ClusterProblem::of_model(ProblemKind::EngineCrashed, model, cause, next_step);
    Some(ClusterProblem { since: inputs.before_now(first_age), count, node: Some(node), ..problem })
}

fn rollback(name: &ModelId, deployment: &Deployment) -> Option<ClusterProblem> {
    let reason = deployment.rollback_reason.as_ref()?;
    let cause = format!("{name} was rolled back, because {reason}");
    Some(ClusterProblem::of_model(
        ProblemKind::RolledBack,
        name,
        cause,
        "correct the deployment and apply it again",
    ))
}

fn halt(name: &ModelId, deployment: &Deployment) -> Option<ClusterProblem> {
    let cause = format!("the rollout of {name} is halted, because {}", deployment.halt_reason()?);
    let next_step = format!(
        "return with `helixflow model rollback {name}`, or go on with `helixflow model resume {name}`"
    );
    Some(ClusterProblem::of_model(ProblemKind::RolloutHalted, name, cause, next_step))
}

fn regression(name: &ModelId, deployment: &Deployment) -> Option<ClusterProblem> {
    let regression = deployment.findings.regression.as_ref()?;
    let cause = format!("{name} {regression}");
    let next_step = format!(
        "`helixflow model rollback {name}` returns to that version, and applying it again dismisses this"
    );
    Some(ClusterProblem::of_model(ProblemKind::Regression, name, cause, next_step))
}

fn failed_start(state: &ClusterState, name: &ModelId, deployment: &Deployment) -> Option<ClusterProblem> {
    let StartStatus::Failed(error) = &deployment.start else { return None };

    // The error of a placed replica is a part of the model's outage.
    if state.replicas().values().any(|replica| replica.model.id == *name) {
        return None;
    }

    let cause = format!("{name} has not been ready since it failed {error}");
    Some(ClusterProblem::of_model(ProblemKind::StartFailed, name, cause, "correct that, and apply it again"))
}

fn invalid_deployments(state: &ClusterState) -> Vec<ClusterProblem> {
    let mut invalid = validation::problems(state);
    invalid.dedup_by(|later, first| later.name == first.name);

    let describe = |validation::Problem { name, setting, .. }| {
        let cause = format!("the deployment {name} is invalid: {setting}");
        ClusterProblem::of_model(ProblemKind::InvalidDeployment, &name, cause, "then apply it again")
    };
    invalid.into_iter().map(describe).collect()
}

fn invalid_recipes(state: &ClusterState) -> Vec<ClusterProblem> {
    let describe = |(name, recipe): (String, Recipe)| {
        let cause = format!("the recipe {name} is invalid: {}", recipe.mistakes().first()?);
        Some(ClusterProblem::new(
            ProblemKind::InvalidRecipe,
            format!("recipe {name}"),
            cause,
            "then add it again",
        ))
    };

    state.recipes().into_iter().filter_map(describe).collect()
}

fn failed_adapters(state: &ClusterState) -> impl Iterator<Item = ClusterProblem> {
    state.adapters().iter().filter_map(|(name, adapter)| {
        let cause = format!("the adapter {name} cannot be loaded {}", adapter.health.failure.as_ref()?);
        let next_step = "correct its files and add it again, or remove it";
        Some(ClusterProblem::of_model(ProblemKind::AdapterFailed, name, cause, next_step))
    })
}
