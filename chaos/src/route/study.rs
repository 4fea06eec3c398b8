//! Simulates each policy on the same requests and collects their times.

use helixflow_model::InvalidName;
use helixflow_simulator::{Balancer, RouteOutcome, RoutedFleet, ideal_hit_ratio, route, shared_hit_ratio};
use serde::Serialize;

use super::WorkloadRequests;
use crate::ExperimentProgress;
use crate::parallel::run_parallel;

/// The options of a study.
#[derive(Clone, Debug, PartialEq)]
pub struct RouteOptions {
    /// The speed of each replica, as a share of the fastest one's.
    pub speeds: Vec<f64>,
    /// The number of gateways.
    pub gateways: usize,
    /// The age of load reports in seconds.
    pub report_age: f64,
    /// The seed of the random picks.
    pub seed: u64,
    /// The number of threads.
    pub threads: usize,
    /// The compared policies.
    pub policies: Vec<Balancer>,
}

/// A complete study. JSON keys are added, never renamed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RouteStudy {
    /// The number of replicas.
    pub replicas: usize,
    /// Whether some of them are slower than others.
    pub is_unequal: bool,
    /// The number of gateways.
    pub gateways: usize,
    /// The age of load reports in seconds.
    pub report_age: f64,
    /// The seed.
    pub seed: u64,
    /// The results of each workload.
    pub workloads: Vec<WorkloadResults>,
}

/// The results of one workload.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct WorkloadResults {
    /// The workload's name.
    pub name: String,
    /// The number of its requests.
    pub requests: usize,
    /// The share of prompt tokens that one unbounded cache for all replicas would have.
    pub ideal_hit_ratio: f64,
    /// The same for one cache of the size of all replicas' caches.
    pub shared_hit_ratio: f64,
    /// The results of each policy.
    pub policies: Vec<PolicyTimes>,
}

/// What clients experience under one policy. Times are in seconds and cover the requests that were answered.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PolicyTimes {
    /// The policy's name.
    pub policy: &'static str,
    /// The median time to first token; `null` if no request was answered.
    pub ttft_p50: Option<f64>,
    /// Its 99th percentile; `null` if more than a hundredth of the requests were refused.
    pub ttft_p99: Option<f64>,
    /// The median time to the last token.
    pub completion_p50: Option<f64>,
    /// Its 99th percentile.
    pub completion_p99: Option<f64>,
    /// The share of prompt tokens that replicas had in their prefix caches.
    pub hit_ratio: f64,
    /// The number of refused requests.
    pub refused: u64,
}

/// Runs a study and calls `on_progress` after each simulation.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn route_study(
    options: &RouteOptions,
    workloads: &[WorkloadRequests],
    on_progress: &mut dyn FnMut(ExperimentProgress),
) -> Result<RouteStudy, InvalidName> {
    let RouteOptions { speeds, gateways, report_age, seed, threads, policies } = options;
    let jobs: Vec<_> = workloads
        .iter()
        .flat_map(|workload| policies.iter().map(move |balancer| (workload, *balancer)))
        .collect();
    let simulate = |(workload, balancer): &(&WorkloadRequests, Balancer)| {
        let fleet = RoutedFleet {
            speeds: speeds.clone(),
            gateways: *gateways,
            report_age: *report_age,
            warm_up: workload.warm_up,
            seed: *seed,
        };
        Ok(times(*balancer, route(&workload.requests, &fleet, *balancer)?))
    };

    let mut done = 0;
    let results = run_parallel(&jobs, *threads, simulate, &mut |(workload, _)| {
        done += 1;
        on_progress(ExperimentProgress { done, steps: jobs.len(), activity: workload.name.clone() });
    });
    let mut results = results.into_iter();
    let workloads = workloads.iter().map(|workload| {
        let start = workload.requests.first().map_or(0.0, |request| request.arrival);
        Ok(WorkloadResults {
            name: workload.name.clone(),
            requests: workload.requests.len(),
            ideal_hit_ratio: ideal_hit_ratio(&workload.requests, start + workload.warm_up),
            shared_hit_ratio: shared_hit_ratio(&workload.requests, start + workload.warm_up, speeds.len()),
            policies: results.by_ref().take(policies.len()).collect::<Result<_, _>>()?,
        })
    });

    let workloads = workloads.collect::<Result<_, _>>()?;
    let is_unequal = speeds.windows(2).any(|pair| pair[0] != pair[1]);
    Ok(RouteStudy {
        replicas: speeds.len(),
        is_unequal,
        gateways: *gateways,
        report_age: *report_age,
        seed: *seed,
        workloads,
    })
}

fn times(balancer: Balancer, outcome: RouteOutcome) -> PolicyTimes {
    let RouteOutcome { mut first_token, mut completion, refused, .. } = outcome;
    first_token.sort_unstable_by(f64::total_cmp);
    completion.sort_unstable_by(f64::total_cmp);
    PolicyTimes {
        policy: balancer.name(),
        ttft_p50: quantile(&first_token, 0.5),
        ttft_p99: quantile(&first_token, 0.99),
        completion_p50: quantile(&completion, 0.5),
        completion_p99: quantile(&completion, 0.99),
        hit_ratio: outcome.cached_tokens as f64 / (outcome.prompt_tokens as f64).max(1.0),
        refused,
    }
}

/// The quantile of sorted times; `None` if it is that of a refused request.
fn quantile(sorted: &[f64], share: f64) -> Option<f64> {
    helixflow_model::quantile(sorted, share).filter(|time| time.is_finite())
}
