//! Advice for engines that run with other settings than their nodes have now.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{ModelId, NodeId};

use super::{ClusterProblem, ProblemInputs, ProblemKind};

/// The outdated engines of one model.
#[derive(Default)]
struct OutdatedEngines<'a> {
    nodes: BTreeSet<NodeId>,
    keys: BTreeSet<&'a str>,
}

/// Returns a problem for each model with an engine that awaits a restart.
pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let mut by_model: BTreeMap<&ModelId, OutdatedEngines<'_>> = BTreeMap::new();

    for report in inputs.fresh_reports() {
        for shard in report.replicas.iter().filter(|shard| !shard.changed_settings.is_empty()) {
            let model = inputs.state.pool_owner(&shard.model).unwrap_or(&shard.model);
            let outdated = by_model.entry(model).or_default();

            outdated.nodes.insert(report.node);
            outdated.keys.extend(shard.changed_settings.iter().map(String::as_str));
        }
    }

    by_model.iter().map(|(model, outdated)| advice(model, outdated)).collect()
}

fn advice(model: &ModelId, outdated: &OutdatedEngines<'_>) -> ClusterProblem {
    let nodes = outdated.nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let keys = outdated.keys.iter().map(|key| format!("`{key}`")).collect::<Vec<_>>().join(", ");

    let cause = format!("the engine of {model} on {nodes} awaits a restart, after a change of {keys}");
    let next_step = format!("at a quiet time, run `helixflow model restart {model}`");
    ClusterProblem::of_model(ProblemKind::EngineAwaitsRestart, model, cause, next_step)
}
