//! Simulates a fleet during a part of a day: GPUs, their engines, the inlet air, and a policy for routing and clocks.
//!
//! Every request and every engine step is simulated. GPUs, air and clocks advance in steps of [`TICK`].
//! Simplifications compared with production:
//! - GPUs are read twice a second, not up to ten times: a die warms by a few degrees a second at most, and the
//!   firmware of the physical model checks it four times a second;
//! - clock limits apply at once and are never refused;
//! - all nodes report together once a second, not each on its own one to four times, and the routing table is built
//!   from these reports; a report is half a second old on average, as in production, but its age is treated as 0;
//! - there is one gateway; it learns within a tick of each first token and each completed request;
//!   each of several gateways would know this only of its own requests;
//! - shards never move: placement and rebalancing are not simulated.

mod gpus;
mod routing;

use std::ops::Range;
use std::time::Duration;

use helixflow_model::InvalidName;
use serde::Serialize;

use crate::arrivals::HOUR;
use crate::inlet_air::InletAir;
use crate::outcome::{FleetOutcome, MeasuredTime};
use crate::{Arrivals, CompletedRequest, Objective, Policy, Scenario, Serving, SimulatedRequest};
use gpus::Gpus;
use routing::Routing;
pub(crate) use routing::{InFlightCounts, below, pick_of_two};

/// Simulation step of GPUs and air, in seconds: two firmware ticks of the physical model.
const TICK: f64 = 0.5;
const TICK_DURATION: Duration = Duration::from_millis(500);
/// Ticks between two reports of the nodes.
const TICKS_PER_REPORT: u64 = 2;
/// Ticks between two updates of the inlet air, which changes over minutes.
const TICKS_PER_AIR_UPDATE: u64 = 20;
/// Loads that count for [`FleetOutcome::clock_limits_under_load`].
const UNDER_LOAD: std::ops::RangeInclusive<f64> = 0.7..=0.9;

/// The fleet size and the hours to simulate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Span {
    /// Number of GPUs.
    pub gpus: usize,
    /// First measured hour of the day.
    pub from: f64,
    /// End of the measured time, in hours of the day.
    pub to: f64,
    /// Simulated but unmeasured seconds before it, in which the fleet fills and warms up.
    pub warm_up: f64,
}

/// A policy and its static cap.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Setting {
    /// The policy.
    pub policy: Policy,
    /// A cap that an operator has set on every GPU for the whole day; the governor does not override it.
    pub cap: Option<Cap>,
}

/// A static cap.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cap {
    /// A clock limit, as a share of the highest clock.
    Clock(f64),
    /// A power limit, as a share of the highest limit.
    Power(f64),
}

/// Simulates a scenario under a policy. The same arguments always give the same outcome.
pub fn run(
    scenario: &Scenario,
    span: Span,
    setting: Setting,
    seed: u64,
) -> Result<FleetOutcome, InvalidName> {
    let serving = Serving::of(scenario.product, &scenario.requests);
    let start = span.from * HOUR - span.warm_up;
    let mut air = InletAir::new(scenario, span.gpus, seed);
    air.set_hour(start / HOUR);

    let gpus = Gpus::new(scenario.product.parameters(), &serving, &air, setting, start, seed);
    let mut fleet = Fleet {
        scenario,
        serving: &serving,
        gateway: Gateway {
            routing: Routing::new(setting.policy, &gpus, seed)?,
            outcome: FleetOutcome::default(),
            objective: serving.objective,
            measured: span.from * HOUR..span.to * HOUR,
        },
        gpus,
        air,
    };

    let capacity = serving.capacity * span.gpus as f64;
    fleet.run(Arrivals::new(&scenario.load.share, &scenario.requests, capacity, start, seed), start);
    Ok(fleet.gateway.outcome)
}

/// Routes requests and records their results.
struct Gateway {
    routing: Routing,
    outcome: FleetOutcome,
    objective: Objective,
    /// The measured seconds of the day. GPU metrics cover this time, request metrics the requests that arrive in it.
    measured: Range<f64>,
}

struct Fleet<'a> {
    scenario: &'a Scenario,
    serving: &'a Serving,
    gpus: Gpus,
    air: InletAir<'a>,
    gateway: Gateway,
}

impl Fleet<'_> {
    fn run(&mut self, arrivals: Arrivals<'_>, run_start: f64) {
        let mut arrivals = arrivals.peekable();
        let Range { start, end } = self.gateway.measured;
        let ticks = ((end + self.drain_time() - run_start) / TICK).round() as u64;
        let mut tokens_before = 0;
        let mut tokens_after = None;
        for tick in 0..ticks {
            let now = run_start + tick as f64 * TICK;
            let since_start = TICK_DURATION * u32::try_from(tick).unwrap_or(u32::MAX);

            if tick % TICKS_PER_AIR_UPDATE == 0 {
                self.air.set_hour(now / HOUR);
                self.gpus.update_air(&self.air);
            }

            if tick % TICKS_PER_REPORT == 0 {
                self.gateway.routing.update_reports(&mut self.gpus, self.serving, since_start);
            }

            if now <= start {
                tokens_before = self.gpus.tokens();
            } else if now >= end && tokens_after.is_none() {
                tokens_after = Some(self.gpus.tokens());
            }

            let until = now + TICK;
            while let Some(request) = arrivals.next_if(|request| request.arrival < until) {
                self.submit(request);
            }

            self.advance(now, until, since_start + TICK_DURATION);
        }

        let outcome = &mut self.gateway.outcome;
        outcome.seconds = end - start;
        outcome.tokens = tokens_after.unwrap_or(tokens_before) - tokens_before;
        self.gpus.record_totals(outcome);
    }

    /// Seconds to simulate after the measured time, so that its last requests can still meet the objective.
    fn drain_time(&self) -> f64 {
        let longest_answer = self.scenario.requests.answer.most;
        let objective = self.gateway.objective;
        objective.time_to_first_token + f64::from(longest_answer) * objective.time_per_token
    }

    /// Routes a request to a GPU, or refuses it.
    fn submit(&mut self, request: SimulatedRequest) {
        let is_measured = u64::from(self.gateway.measured.contains(&request.arrival));
        self.gateway.outcome.requests += is_measured;

        let picked = self.gateway.routing.pick(&self.gpus);
        let gpus = &mut self.gpus;
        let gateway = &mut self.gateway;
        let accepted = picked
            .filter(|gpu| gpus.submit(self.serving, *gpu, request, &mut gateway.completion_recorder(*gpu)));
        match accepted {
            Some(gpu) => self.gateway.routing.request_started(gpu),
            None => self.gateway.outcome.refused += is_measured,
        }
    }

    /// Advances all GPUs by one tick.
    fn advance(&mut self, now: f64, until: f64, since_start: Duration) {
        let hour = now / HOUR;
        let under_load = UNDER_LOAD.contains(&self.scenario.load.share.at(hour));
        let time = MeasuredTime { under_load, quarter: (hour * 4.0) as usize };
        for gpu in 0..self.gpus.len() {
            self.gpus.advance(self.serving, gpu, until, &mut self.gateway.completion_recorder(gpu));
            let is_measured = self.gateway.measured.contains(&now);
            let outcome = is_measured.then_some((&mut self.gateway.outcome, time));
            self.gpus.step_physics(gpu, TICK, since_start, outcome);
        }
    }
}

impl Gateway {
    /// Returns a callback that records the completed requests of a GPU.
    fn completion_recorder(&mut self, gpu: usize) -> impl FnMut(CompletedRequest) + '_ {
        move |completed: CompletedRequest| {
            self.routing.request_ended(gpu);
            if self.measured.contains(&completed.request.arrival) {
                self.outcome.record_completion(&completed, &self.objective);
            }
        }
    }
}
