//! Warns of models whose engines hold a much shorter context than was estimated, and too short a one for coding agents.

use helixflow_model::ModelTask;

use super::{ClusterProblem, ProblemInputs, ProblemKind};
use crate::measurement::Measurements;

/// The context from which coding agents work well.
const AGENT_CONTEXT: u32 = 131_072;

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let state = inputs.state;
    let measurements = Measurements::new(state, inputs.fresh_reports().flat_map(|report| &report.replicas));
    let mut problems: Vec<ClusterProblem> = Vec::new();

    for (key, spec) in state.models().iter().filter(|(_, spec)| spec.task() == ModelTask::Generate) {
        let is_current =
            || state.deployment(&key.id).is_some_and(|deployment| deployment.version == key.version);

        // A model that was planned with a short context is no surprise, and some engines keep a few tokens back.
        let is_short = |context: &u32| *context < AGENT_CONTEXT.min(spec.context / 10 * 9);
        let measured = measurements.of(key).map(|measurement| measurement.context);
        let Some(context) = measured.filter(is_short).filter(|_| is_current()) else { continue };

        let name = &key.id;
        let cause = format!(
            "the engines of {name} hold a context of only {context} tokens in place of {}, and coding agents work best with {AGENT_CONTEXT} or more",
            spec.context
        );
        let next_step = format!(
            "make room with an FP8 cache, more `gpus` or a smaller variant, or accept it with `helixflow model rollout {name} --context {context}`"
        );
        problems.push(ClusterProblem::of_model(ProblemKind::ShortContext, name, cause, next_step));
    }

    problems
}
