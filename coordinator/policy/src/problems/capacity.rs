//! Models whose people are about to outgrow their caches.

use std::time::Duration;

use helixflow_model::ModelId;

use super::{ClusterProblem, ProblemInputs, ProblemKind};
use crate::capacity::{PoolCaches, TrafficQuarter, TrafficSpan};

/// The share of the people that fit at which the problem begins.
const WARNING_SHARE: f64 = 0.8;
/// The share below which it ends, so that it does not come and go with each person.
const RELIEF_SHARE: f64 = 0.7;
/// A shorter span is mostly the first prompts of its conversations, and has not seen their longer pauses.
const MIN_LENGTH: Duration = Duration::from_mins(10);
/// Fewer requests say too little about their pauses.
const MIN_REQUESTS: u64 = 100;

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    inputs.traffic.iter().filter_map(|(pool, quarter)| near_capacity(inputs, pool, quarter)).collect()
}

fn near_capacity(
    inputs: &ProblemInputs<'_>,
    pool: &ModelId,
    quarter: &TrafficQuarter,
) -> Option<ClusterProblem> {
    if quarter.length < MIN_LENGTH || quarter.traffic.requests < MIN_REQUESTS {
        return None;
    }

    let shards = inputs.fresh_reports().flat_map(|report| &report.replicas);
    let capacity = PoolCaches::of(inputs.state, pool, shards)?.capacity(None);
    let span = TrafficSpan::new(quarter.traffic.clone(), quarter.length, capacity);

    let people = span.people();
    let fit = span.people_that_fit(capacity);
    let model = inputs.state.pool_owner(pool).unwrap_or(pool);

    let is_open = inputs.is_open(ProblemKind::ModelNearCapacity, model.as_str());
    if people <= fit * if is_open { RELIEF_SHARE } else { WARNING_SHARE } {
        return None;
    }

    let cause =
        format!("about {people:.0} people use {pool}, and its waits grow steeply beyond about {fit:.0}");
    let next_step = format!(
        "`helixflow model capacity {model}` shows what a host tier, an FP8 cache or another replica would change"
    );
    Some(ClusterProblem::of_model(ProblemKind::ModelNearCapacity, model, cause, next_step))
}
