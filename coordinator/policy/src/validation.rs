//! The validation of all deployments of a cluster, which every command of an admin passes before it is proposed.
//!
//! An earlier release, an automatic rollback or two concurrent admins may have left a problem, so a command is refused only for a new
//! one. The state machine never validates, because a log must replay alike in every release.

use std::collections::BTreeSet;

use helixflow_model::{Capabilities, DeploymentSpec, InvalidSetting, ModelId, ModelTask};

use crate::adapter_fit::check_base;
use crate::state::{ClusterState, Command, CommandOutcome, ModelKey};

/// An invalid setting of a deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The deployment.
    pub name: ModelId,
    /// The setting, with the next step.
    pub setting: InvalidSetting,
    /// The base or the fallback that the setting names.
    pub dependency: Option<ModelId>,
}

impl Problem {
    /// Describes the problem as the result of a command that does not change its deployment's settings.
    pub fn as_consequence(&self) -> String {
        let Self { name, setting: InvalidSetting { key, problem }, dependency } = self;
        match dependency {
            Some(_) if *key == "base" => {
                format!("the adapter {name} would stop working, so remove it first, or else: {problem}")
            }
            Some(other) => format!(
                "{other} could no longer be the fallback of {name}: remove `fallback` from {name} first"
            ),
            None => format!("{name} would be invalid: {}", self.setting),
        }
    }
}

/// Returns the problems of all deployments and adapters.
pub fn problems(state: &ClusterState) -> Vec<Problem> {
    let names: BTreeSet<&ModelId> = state.models().keys().map(|key| &key.id).collect();
    let of_models = names.into_iter().filter_map(|name| Some((name, state.deployment(name)?))).flat_map(
        |(name, deployment)| {
            let version = state.models().get(&ModelKey { id: name.clone(), version: deployment.version });
            let own = check_name(state, name)
                .and_then(|()| deployment.spec.check())
                .and_then(|()| version.map_or(Ok(()), |spec| Capabilities::ALL.check(spec)));
            [
                (name, own, None),
                (name, check_fallback(state, name, &deployment.spec), deployment.spec.fallback),
            ]
        },
    );

    let of_adapters = state.adapters().iter().map(|(name, adapter)| {
        let fit = check_base(state, &adapter.base, &adapter.weights.traits);
        (name, fit.map_err(|problem| InvalidSetting::new("base", problem)), Some(adapter.base.clone()))
    });
    let results = of_models.chain(of_adapters);
    results
        .filter_map(|(name, result, dependency)| {
            Some(Problem { name: name.clone(), setting: result.err()?, dependency })
        })
        .collect()
}

/// Applies a command to a draft of the state. Returns its outcome, or the first problem that it adds.
pub fn validate(draft: &mut ClusterState, command: Command) -> Result<CommandOutcome, Problem> {
    let known = problems(draft);
    let outcome = draft.apply(draft.epoch().0.saturating_add(1), command);
    problems(draft).into_iter().find(|problem| !known.contains(problem)).map_or(Ok(outcome), Err)
}

fn check_name(state: &ClusterState, name: &ModelId) -> Result<(), InvalidSetting> {
    let taken = |owner| {
        InvalidSetting::new("name", format!("the prefill replicas of {owner} have it: choose another"))
    };
    state.pool_owner(name).map(taken).map_or(Ok(()), Err)
}

fn check_fallback(state: &ClusterState, name: &ModelId, spec: &DeploymentSpec) -> Result<(), InvalidSetting> {
    let Some(fallback) = &spec.fallback else { return Ok(()) };
    let generates = |model| {
        state.versions(model).first().is_some_and(|(_, version)| version.task() == ModelTask::Generate)
    };

    let own = &spec.template.regions;
    let problem = match state.deployment(fallback).map(|other| other.spec.template.regions) {
        _ if fallback == name => "a model cannot stand in for itself: name another one".to_owned(),
        None if state.adapters().contains_key(fallback) => {
            format!("{fallback} is an adapter: name a whole model")
        }
        None => format!(
            "{fallback} is not served: deploy it under that name and not as an alias, or remove `fallback`"
        ),
        Some(_) if !generates(name) || !generates(fallback) => {
            "both models must generate text: remove this key".to_owned()
        }
        Some(regions) if !own.is_empty() && (regions.is_empty() || !regions.is_subset(own)) => {
            format!("{fallback} may run outside the regions of {name}: give it the same `regions`")
        }
        Some(_) => return Ok(()),
    };
    Err(InvalidSetting::new("fallback", problem))
}
