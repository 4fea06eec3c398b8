//! Simulates a fleet in which some replicas compute the long prompts of the others. One gateway routes with the production code.
//!
//! No prompt is cached. A transfer takes the time of its bytes, and slows neither engine.

use std::time::Duration;

use helixflow_control::LoadEstimate;
use helixflow_model::{InvalidName, LoadReport};
use helixflow_policy::routing::{InFlight, KnownPrefix};

use crate::production::ProductionRouting;
use crate::random::{Stream, bits, unit};
use crate::token_rate::TokenRate;
use crate::{
    CompletedRequest, EngineSpec, Histogram, Objective, ProductName, Serving, SimulatedEngine,
    SimulatedRequest,
};

const REPLICAS: usize = 8;
/// The simulated steps, in seconds.
const TICK: f64 = 0.02;
const TICKS_PER_REPORT: u32 = 12;
/// The tokens of a step, as vLLM sets them on a large GPU.
const BATCHED_TOKENS: usize = 8192;
/// The mean lengths of a short prompt, a long one and an answer. Each varies evenly by half.
const LENGTHS: [f64; 3] = [600.0, 20_000.0, 300.0];
/// The KV cache of one token.
const BITS_PER_TOKEN: f64 = 131_072.0 * 8.0;
const OBJECTIVE: Objective = Objective { time_to_first_token: 5.0, time_per_token: 0.03 };

/// The requests and the network of a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PromptMix {
    /// Requests per second.
    pub rate: f64,
    /// The share of them with a long prompt.
    pub long_share: f64,
    /// The speed of a transfer, in Gbit/s.
    pub gigabits: f64,
}

/// The results of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RoleOutcome {
    /// Times to first token.
    pub first_token: Histogram,
    /// The mean time per token of each request.
    pub per_token: Histogram,
    /// All requests.
    pub requests: u32,
    /// Those with a first token within 5 s, and 30 ms for each further one.
    pub good: u32,
    /// Those whose prompt a prefill replica has computed.
    pub separated: u32,
}

struct Replica {
    engine: SimulatedEngine,
    rate: TokenRate,
    load: LoadEstimate,
    /// The requests that wait for a prefill replica or for their transfer.
    awaiting: u32,
}

struct Fleet {
    spec: EngineSpec,
    replicas: Vec<Replica>,
    routing: ProductionRouting,
    /// Each request that has gone to a prefill replica, with its decode replica.
    separated: Vec<(SimulatedRequest, usize)>,
    /// The running transfers: the end of each, and its index in `separated`.
    transfers: Vec<(f64, usize)>,
    outcome: RoleOutcome,
}

/// Serves the requests of some seconds on eight GPUs, of which `prefill` compute only prompts.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn serve_with_roles(
    mix: PromptMix,
    prefill: usize,
    seconds: f64,
    seed: u64,
) -> Result<RoleOutcome, InvalidName> {
    let spec = EngineSpec {
        rows: BATCHED_TOKENS,
        prefill_rows: BATCHED_TOKENS,
        ..Serving::engine(ProductName::H100)
    };

    let replica = |_| Replica {
        engine: SimulatedEngine::new(&spec, 0.0),
        rate: TokenRate::default(),
        load: LoadEstimate::default(),
        awaiting: 0,
    };

    let mut fleet = Fleet {
        replicas: (0..REPLICAS).map(replica).collect(),
        routing: ProductionRouting::new(REPLICAS, &ProductName::H100.parameters())?,
        spec,
        separated: Vec::new(),
        transfers: Vec::new(),
        outcome: RoleOutcome::default(),
    };
    fleet.routing.assign_roles(prefill);

    let mut requests = requests(mix, seed).take_while(|request| request.arrival < seconds).peekable();
    let mut tick = 0_u32;
    while requests.peek().is_some() || fleet.replicas.iter().any(|replica| replica.open() > 0) {
        let now = f64::from(tick) * TICK;
        if tick.is_multiple_of(TICKS_PER_REPORT) {
            fleet.report(now);
        }
        while let Some(request) = requests.next_if(|request| request.arrival <= now) {
            fleet.submit(request, bits(seed, Stream::Picks, request.number.into()));
        }

        fleet.advance(now + TICK, prefill, mix.gigabits);
        tick += 1;
    }

    Ok(RoleOutcome { separated: fleet.separated.len() as u32, ..fleet.outcome })
}

fn requests(mix: PromptMix, seed: u64) -> impl Iterator<Item = SimulatedRequest> {
    (0..u32::MAX).scan(0.0, move |arrival, number| {
        let [short, long, answer] = LENGTHS;
        let draw = |stream| unit(seed, stream, number.into());
        *arrival -= libm::log(draw(Stream::InterarrivalTimes)) / mix.rate;
        let prompt = if draw(Stream::Thinning) <= mix.long_share { long } else { short };
        let [prompt, answer] = [(prompt, Stream::Prompts), (answer, Stream::Answers)]
            .map(|(mean, stream)| (mean * (0.5 + draw(stream))) as u32);
        Some(SimulatedRequest { arrival: *arrival, prompt, answer, number, ..SimulatedRequest::default() })
    })
}

impl Replica {
    fn open(&self) -> u32 {
        self.engine.open_requests() as u32 + self.awaiting
    }
}

impl Fleet {
    fn report(&mut self, now: f64) {
        let own: Vec<u32> = self.replicas.iter().map(Replica::open).collect();
        self.routing.update_reports(
            Duration::ZERO,
            |number| own[number],
            |number, _, report| {
                let Replica { engine, rate, load, awaiting } = &mut self.replicas[number];
                rate.update(
                    engine.tokens(),
                    engine.take_activity().busy * TICK * f64::from(TICKS_PER_REPORT),
                );

                let mut latest =
                    LoadReport { millitokens_per_second: rate.smoothed(), ..engine.load(&self.spec) };
                latest.active += *awaiting;
                report.load = load.update(latest, Duration::from_secs_f64(now));
            },
        );
    }

    fn submit(&mut self, request: SimulatedRequest, random: u64) {
        self.outcome.requests += 1;

        let in_flight = |number: usize| {
            let replica = &self.replicas[number];
            InFlight {
                requests: replica.open(),
                awaiting_first_token: replica.engine.without_first_token() + replica.awaiting,
                prompt_tokens: replica.engine.load(&self.spec).prefill_backlog,
                is_silent: false,
            }
        };
        let Some((decoder, _)) = self.routing.pick(KnownPrefix::default(), in_flight, random) else { return };

        let prompt = SimulatedRequest { answer: 1, number: self.separated.len() as u32, ..request };
        let prefill = self.routing.pick_prefill(decoder, request.prompt, in_flight, !random);
        if prefill.is_some_and(|prefill| self.replicas[prefill].engine.submit(&self.spec, prompt)) {
            self.separated.push((SimulatedRequest { transferred: request.prompt - 1, ..request }, decoder));
            self.replicas[decoder].awaiting += 1;
        } else {
            self.replicas[decoder].engine.submit(&self.spec, request);
        }
    }

    fn advance(&mut self, until: f64, prefill: usize, gigabits: f64) {
        for (number, replica) in self.replicas.iter_mut().enumerate() {
            replica.engine.advance(&self.spec, until, 1.0, &mut |done: CompletedRequest| {
                if number < prefill {
                    let time = f64::from(done.request.prompt) * BITS_PER_TOKEN / (gigabits * 1e9);
                    return self.transfers.push((done.last_token + time, done.request.number as usize));
                }

                let first = done.time_to_first_token();
                let each = done.time_per_token().unwrap_or_default();
                self.outcome.first_token.add(first);
                self.outcome.per_token.add(each);
                self.outcome.good +=
                    u32::from(first <= OBJECTIVE.time_to_first_token && each <= OBJECTIVE.time_per_token);
            });
        }

        for (_, index) in self.transfers.extract_if(.., |(end, _)| *end <= until) {
            let (request, decoder) = self.separated[index];
            self.replicas[decoder].awaiting -= 1;
            self.replicas[decoder].engine.submit(&self.spec, request);
        }
    }
}
