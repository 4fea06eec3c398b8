//! Simulates how several gateways spread requests over replicas, without heat: for routing policies and prefix caches.
//!
//! ```text
//! workload      the requests: their own lengths, times and prefixes, or those of a trace
//! balancer      picks a replica for each request, with what one gateway knows
//! replica       an engine with its prefix cache
//! ```
//!
//! Simplifications compared with production:
//! - gateways learn of first tokens and completed requests within a [`TICK`], about the time of a decoding step;
//! - all replicas report at the same moment, which makes it more likely that gateways follow an old report together;
//! - the prompt's cached part is determined when a request arrives, not when it enters the batch;
//! - a refused request is not tried elsewhere.

mod balancer;
mod prefix_cache;
mod replica;
mod workload;

use std::time::Duration;

use helixflow_model::InvalidName;

use crate::random::{Stream, bits};
use crate::{CompletedRequest, ProductName, Serving};
pub use balancer::Balancer;
use balancer::Gateways;
use replica::Replica;
pub use workload::{
    AGENTS, CHATS, CODING_AGENTS, Conversations, SHARED_INSTRUCTIONS, TracedRequest, ideal_hit_ratio,
    shared_hit_ratio, unrelated,
};

/// The simulated steps, in seconds.
const TICK: f64 = 0.02;
/// Ticks between two reports: a busy node reports up to four times a second.
const TICKS_PER_REPORT: u64 = 12;

/// The replicas and gateways that serve the requests.
#[derive(Clone, Debug, PartialEq)]
pub struct RoutedFleet {
    /// The speed of each replica, as a share of the fastest one's.
    pub speeds: Vec<f64>,
    /// The number of gateways. Each request reaches a random one.
    pub gateways: usize,
    /// The age of a load report when it reaches the gateways, in seconds.
    pub report_age: f64,
    /// Seconds from the first request whose results are ignored, while the fleet fills.
    pub warm_up: f64,
    /// The seed of all random picks.
    pub seed: u64,
}

/// What the clients of a fleet experience.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RouteOutcome {
    /// Times to first token, in seconds.
    pub first_token: Vec<f64>,
    /// Times to the last token, in seconds.
    pub completion: Vec<f64>,
    /// Requests that were refused by a full replica. Both times are infinite for them.
    pub refused: u64,
    /// The prompt tokens of all requests.
    pub prompt_tokens: u64,
    /// Those that their replica had in its prefix cache.
    pub cached_tokens: u64,
}

/// Simulates these requests, in order of their arrival, until the last one has ended.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn route(
    requests: &[TracedRequest],
    fleet: &RoutedFleet,
    balancer: Balancer,
) -> Result<RouteOutcome, InvalidName> {
    let start = requests.first().map_or(0.0, |request| request.arrival);
    let spec = Serving::engine(ProductName::H100);
    let replicas = fleet.speeds.iter().map(|speed| Replica::new(&spec, *speed, start)).collect();
    let gateways = Gateways::new(balancer, fleet)?;
    let mut simulation = Simulation {
        requests,
        fleet,
        spec,
        start,
        replicas,
        gateways,
        outcome: RouteOutcome::default(),
        open: 0,
    };

    let mut next = 0;
    let mut tick = 0_u64;
    while next < requests.len() || simulation.open > 0 {
        let now = start + tick as f64 * TICK;
        if tick.is_multiple_of(TICKS_PER_REPORT) {
            simulation.gateways.update_reports(&mut simulation.replicas, &simulation.spec, now - start);
        }

        while requests.get(next).is_some_and(|request| request.arrival < now + TICK) {
            simulation.submit(next);
            next += 1;
        }

        simulation.advance(now + TICK);
        tick += 1;
    }

    Ok(simulation.outcome)
}

struct Simulation<'a> {
    requests: &'a [TracedRequest],
    fleet: &'a RoutedFleet,
    spec: crate::EngineSpec,
    start: f64,
    replicas: Vec<Replica>,
    gateways: Gateways,
    outcome: RouteOutcome,
    /// The number of requests that have not ended.
    open: usize,
}

impl Simulation<'_> {
    fn gateway(&self, number: usize) -> usize {
        let random = bits(self.fleet.seed, Stream::Gateways, number as u64);
        (random % self.fleet.gateways.max(1) as u64) as usize
    }

    fn submit(&mut self, number: usize) {
        let Some(request) = self.requests.get(number) else { return };
        let gateway = self.gateway(number);
        let is_measured = request.arrival >= self.start + self.fleet.warm_up;

        let picked = self.gateways.pick(
            gateway,
            number,
            request,
            &self.replicas,
            &self.spec,
            Duration::from_secs_f64(request.arrival - self.start),
        );
        let Some((replica, state)) = picked.and_then(|n| Some((n, self.replicas.get_mut(n)?))) else {
            return;
        };

        let cached = state.submit(&self.spec, number, request);
        if is_measured {
            self.outcome.prompt_tokens += u64::from(request.prompt);
            self.outcome.cached_tokens += u64::from(cached.unwrap_or_default());
        }

        if cached.is_some() {
            self.open += 1;
            self.gateways.request_started(gateway, replica, number);
        } else if is_measured {
            self.outcome.refused += 1;
            self.outcome.first_token.push(f64::INFINITY);
            self.outcome.completion.push(f64::INFINITY);
        }
    }

    fn advance(&mut self, until: f64) {
        let now = Duration::from_secs_f64(until - self.start);
        let mut completed: Vec<CompletedRequest> = Vec::new();
        for replica in 0..self.replicas.len() {
            let Some(state) = self.replicas.get_mut(replica).filter(|state| state.is_busy()) else {
                continue;
            };

            state.advance(&self.spec, until, &mut completed);
            while let Some(number) = self
                .replicas
                .get_mut(replica)
                .and_then(|target| target.next_answered(self.requests, &self.spec, now))
            {
                self.gateways.request_answered(self.gateway(number), replica, number);
            }

            for done in completed.drain(..) {
                if let Some(state) = self.replicas.get_mut(replica) {
                    state.release(&done, self.requests, now);
                }

                self.open -= 1;
                self.gateways.request_ended(self.gateway(done.request.number as usize), replica);
                if done.request.arrival >= self.start + self.fleet.warm_up {
                    self.outcome.first_token.push(done.time_to_first_token());
                    self.outcome.completion.push(done.last_token - done.request.arrival);
                }
            }
        }
    }
}
