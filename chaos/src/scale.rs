//! The autoscaling study: compares the requests within target and the GPU-hours of HelixFlow's autoscaler with those of other rules, on
//! synthetic demand or on a trace. The simulation is in `helixflow-simulator`.

use helixflow_model::InvalidName;
pub use helixflow_simulator::StartTimes;
use helixflow_simulator::{
    DemandPattern, ModelRequest, ScaleOutcome, Scaler, SimulatedRequest, TracedRequest, compare_scalers,
};
use serde::Serialize;

use crate::ExperimentProgress;
use crate::parallel::run_parallel;

/// The options of a study on synthetic demand.
#[derive(Clone, Debug, PartialEq)]
pub struct ScaleOptions {
    /// The length of each run.
    pub hours: f64,
    /// The seeds of the runs.
    pub seeds: Vec<u64>,
    /// The time from placing a replica until it is ready.
    pub start: StartTimes,
    /// The number of threads.
    pub threads: usize,
}

/// The results of one workload, over all its runs. JSON keys are added, never renamed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ScaleResults {
    /// The workload's name.
    pub workload: &'static str,
    /// The number of requests.
    pub requests: u64,
    /// The results of each rule.
    pub rules: Vec<RuleResults>,
    /// The peers that, in any run, had more requests within target than HelixFlow with fewer GPU-hours.
    pub better_in_both: Vec<&'static str>,
}

/// The results of one rule.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RuleResults {
    /// The rule's name.
    pub rule: &'static str,
    /// The share of the requests whose first token came within the target.
    pub within_target: f64,
    /// The GPU-hours of a run, on average.
    pub gpu_hours: f64,
    /// The GPU-hours relative to the oracle's.
    pub of_oracle: f64,
    /// The replicas that a run started, on average.
    pub starts: f64,
}

/// The number of requests of a run, and the outcome of each rule.
type Run = (u64, Vec<ScaleOutcome>);

/// Runs each synthetic workload with each seed, and calls `on_progress` after each run.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn scale_study(
    options: &ScaleOptions,
    on_progress: &mut dyn FnMut(ExperimentProgress),
) -> Result<Vec<ScaleResults>, InvalidName> {
    let ScaleOptions { hours, seeds, start, threads } = options;
    let jobs: Vec<_> = DemandPattern::ALL
        .into_iter()
        .flat_map(|pattern| seeds.iter().map(move |seed| (pattern, *seed)))
        .collect();

    let simulate = |(pattern, seed): &(DemandPattern, u64)| run(&pattern.requests(*hours, *seed), *start);
    let mut done = 0;
    let runs = run_parallel(&jobs, *threads, simulate, &mut |(pattern, _)| {
        done += 1;
        on_progress(ExperimentProgress { done, steps: jobs.len(), activity: pattern.name().to_owned() });
    });
    let runs: Vec<Run> = runs.into_iter().collect::<Result<_, _>>()?;
    let by_pattern = DemandPattern::ALL.into_iter().zip(runs.chunks(seeds.len().max(1)));
    Ok(by_pattern.map(|(pattern, runs)| summarize(pattern.name(), runs)).collect())
}

/// Replays a trace, whose requests are in order of arrival, as the demand for one model.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn scale_trace(trace: &[TracedRequest], start: StartTimes) -> Result<ScaleResults, InvalidName> {
    let first = trace.first().map_or(0.0, |request| request.arrival);
    let convert = |&TracedRequest { arrival, prompt, answer, .. }: &TracedRequest| ModelRequest {
        model: 0,
        request: SimulatedRequest { arrival: arrival - first, prompt, answer, ..SimulatedRequest::default() },
    };
    Ok(summarize("trace", &[run(&trace.iter().map(convert).collect::<Vec<_>>(), start)?]))
}

fn run(requests: &[ModelRequest], start: StartTimes) -> Result<Run, InvalidName> {
    Ok((requests.len() as u64, compare_scalers(requests, start)?))
}

fn summarize(workload: &'static str, runs: &[Run]) -> ScaleResults {
    let of = |(_, outcomes): &Run, wanted: Scaler| {
        let found = Scaler::ALL.iter().zip(outcomes).find(|(scaler, _)| **scaler == wanted);
        found.map(|(_, outcome)| *outcome).unwrap_or_default()
    };
    let sum = |scaler, figure: fn(ScaleOutcome) -> u64| {
        runs.iter().map(|run| figure(of(run, scaler))).sum::<u64>() as f64
    };

    let requests = runs.iter().map(|(requests, _)| requests).sum::<u64>();
    let count = runs.len() as f64;
    let rule = |scaler: Scaler| RuleResults {
        rule: scaler.name(),
        within_target: sum(scaler, |outcome| outcome.within_target) / requests.max(1) as f64,
        gpu_hours: sum(scaler, |outcome| outcome.gpu_seconds) / 3600.0 / count,
        of_oracle: sum(scaler, |outcome| outcome.gpu_seconds)
            / sum(Scaler::Oracle, |outcome| outcome.gpu_seconds).max(1.0),
        starts: sum(scaler, |outcome| outcome.starts) / count,
    };

    let is_better = |peer: &Scaler| {
        let mut pairs = runs.iter().map(|run| (of(run, *peer), of(run, Scaler::HelixFlow)));
        pairs.any(|(theirs, ours)| {
            theirs.within_target > ours.within_target && theirs.gpu_seconds < ours.gpu_seconds
        })
    };
    let better_in_both =
        [Scaler::Hpa, Scaler::Knative].into_iter().filter(is_better).map(Scaler::name).collect();
    ScaleResults { workload, requests, rules: Scaler::ALL.map(rule).into(), better_in_both }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_is_better_in_both_figures_in_one_run_is_named() {
        let run = |figures: [(u64, u64); 5]| {
            (
                10,
                figures
                    .map(|(within_target, gpu_seconds)| ScaleOutcome {
                        within_target,
                        gpu_seconds,
                        starts: 0,
                    })
                    .into(),
            )
        };

        let runs = [
            run([(8, 5), (10, 1), (9, 6), (7, 4), (10, 1)]),
            run([(8, 5), (10, 1), (8, 4), (9, 4), (10, 4)]),
        ];
        let results = summarize("test", &runs);
        assert_eq!(
            (results.better_in_both, results.rules[0].within_target, results.rules[0].of_oracle),
            (vec!["knative"], 0.8, 2.0)
        );
    }
}
