//! Simulates autoscaling: the same requests under HelixFlow's autoscaler and under other rules.
//!
//! ```text
//! workload   daily cycles, bursts, many rarely used models, and long prompts
//! fleet      engines and a gateway, with the production routing
//! leader     the replicated state, with the production autoscaler and placement
//! peers      the rules of Kubernetes' HPA and of Knative
//! oracle     the replicas that each minute needs, found by simulating it beforehand
//! ```
//!
//! Simplifications compared with production: there is one gateway, no heat and no prefix cache, GPUs never run out, and reports and
//! decisions come once a second. Under every rule a replica drains before it stops, and requests wait while their model has none.

mod fleet;
mod leader;
mod oracle;
mod peers;
mod workload;

use std::time::Duration;

use helixflow_model::InvalidName;

use crate::{CompletedRequest, EngineSpec, ProductName, Serving, SimulatedRequest};
use fleet::ElasticFleet;
use leader::SimulatedLeader;
use oracle::Schedule;
use peers::{Hpa, Knative};
pub use workload::DemandPattern;

/// The target for the time to first token: the autoscaler's default queue time, plus the time for the prompt at this rate.
const QUEUE_SECONDS: f64 = 2.0;
const PROMPT_TOKENS_PER_SECOND: f64 = 8000.0;
/// Every rule may use this many times the replicas that the peak needs.
const MAX_FACTOR: u32 = 2;

/// A request for one of several models, which are numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ModelRequest {
    /// The model.
    pub model: usize,
    /// The request.
    pub request: SimulatedRequest,
}

/// A rule for the number of replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scaler {
    /// The production autoscaler with a minimum of 0 and its default targets.
    HelixFlow,
    /// A fixed number that suffices for the peak.
    Peak,
    /// Kubernetes' Horizontal Pod Autoscaler on the queue length.
    Hpa,
    /// Knative's autoscaler on the concurrency.
    Knative,
    /// Knows all future requests.
    Oracle,
}

impl Scaler {
    /// All rules.
    pub const ALL: [Self; 5] = [Self::HelixFlow, Self::Peak, Self::Hpa, Self::Knative, Self::Oracle];

    /// The name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::HelixFlow => "helixflow",
            Self::Peak => "peak",
            Self::Hpa => "hpa",
            Self::Knative => "knative",
            Self::Oracle => "oracle",
        }
    }
}

/// The seconds from placing a replica until it is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StartTimes {
    /// The time of a cold start.
    pub cold: u32,
    /// The time on a GPU where an engine of the model sleeps; `None` without sleep. It applies under every rule.
    pub wake: Option<u32>,
}

/// The results and the costs of a rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScaleOutcome {
    /// The requests that got their first token within the target.
    pub within_target: u64,
    /// The time in which GPUs had a replica that starts, serves or drains.
    pub gpu_seconds: u64,
    /// The number of replicas that were started.
    pub starts: u64,
}

/// Simulates requests, which are in order of arrival from second 0, under each of [`Scaler::ALL`].
/// Each model begins with the replicas that its first minutes need.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn compare_scalers(
    requests: &[ModelRequest],
    start: StartTimes,
) -> Result<Vec<ScaleOutcome>, InvalidName> {
    let spec = Serving::engine(ProductName::H100);
    let models = requests.iter().map(|arrival| arrival.model + 1).max().unwrap_or(0);
    let of_model = |model| {
        requests
            .iter()
            .filter(|arrival| arrival.model == model)
            .map(|arrival| arrival.request)
            .collect::<Vec<_>>()
    };
    let schedules: Vec<_> =
        (0..models).map(|model| Schedule::of(&of_model(model), &spec, start.cold)).collect();
    Scaler::ALL.into_iter().map(|scaler| simulate(requests, scaler, &schedules, &spec, start)).collect()
}

fn simulate(
    requests: &[ModelRequest],
    scaler: Scaler,
    schedules: &[Schedule],
    spec: &EngineSpec,
    start: StartTimes,
) -> Result<ScaleOutcome, InvalidName> {
    let most: Vec<u32> = schedules.iter().map(|schedule| schedule.peak() * MAX_FACTOR).collect();
    let first = |schedule: &Schedule| if scaler == Scaler::Peak { schedule.peak() } else { schedule.at(0) };
    let mut leader = SimulatedLeader::new(
        schedules.iter().map(first).zip(most.iter().copied()),
        scaler == Scaler::HelixFlow,
    )?;
    let mut fleet = ElasticFleet::new(spec, &leader, start);

    let mut peers: Vec<_> = schedules.iter().map(|_| (Hpa::default(), Knative::default())).collect();
    let end = requests.last().map_or(0, |last| last.request.arrival as u32 + 1);
    let mut rest = requests;
    let mut second = 0;
    while second < end || fleet.has_requests() {
        let (arrivals, later) =
            rest.split_at(rest.partition_point(|arrival| arrival.request.arrival < f64::from(second + 1)));
        fleet.run_second(&leader, second, arrivals, second < end);
        rest = later;
        second += 1;

        for (model, (hpa, knative)) in peers.iter_mut().enumerate() {
            let replicas = leader.replicas(model);
            let load = || fleet.load(model);
            let wanted = match scaler {
                Scaler::HelixFlow | Scaler::Peak => continue,
                Scaler::Hpa => hpa.decide(second, replicas, load()),
                Scaler::Knative => knative.decide(second, replicas, load(), spec.sequences),
                Scaler::Oracle => schedules[model].at(second).max(u32::from(load().open > 0)),
            };
            leader.scale(model, wanted.min(most[model]));
        }

        let demand = fleet.take_demand(&leader, second);
        leader.run_round(fleet.reports(), &fleet.standby, demand, Duration::from_secs(second.into()));
    }

    Ok(fleet.outcome)
}

fn is_within_target(completed: &CompletedRequest) -> bool {
    completed.time_to_first_token()
        <= QUEUE_SECONDS + f64::from(completed.request.prompt) / PROMPT_TOKENS_PER_SECOND
}
