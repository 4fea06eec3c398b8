//! Simulates people with coding agents, who send the next turn of a conversation only after the last answer and a pause.
//!
//! Routing, the node's queue and the counts for the forecast are the production code. The engines are those of `make bench-agents`.
//!
//! ```text
//! conversations  recorded and synthetic conversations, as the messages of each request
//! user           one person, who goes through one conversation after the other
//! cache          one tier of a prefix cache
//! replica        a node's queue, and its engine
//! ```
//!
//! Simplifications compared with production:
//! - there is one gateway and one tenant;
//! - a load from the host tier delays the other prompts, as a computation does;
//! - answers take the same time in any batch.

mod cache;
mod conversations;
mod replica;
mod user;

use std::time::Duration;

use helixflow_model::{InvalidName, ModelId, ReplicaId, quantile};
use helixflow_policy::capacity::{AnsweredPrompt, CacheCapacity, PromptTraffic, TrafficSpan};
use helixflow_policy::routing::{InFlight, KnownPrefix, PrefixMemory};

pub use self::conversations::{RecordedRequest, synthetic_conversations};
use self::replica::{Progress, Replica, Turn};
use self::user::User;
use crate::ProductName;
use crate::production::ProductionRouting;
use crate::random::{Stream, bits};

/// The simulated steps.
const TICK: Duration = Duration::from_millis(50);
/// Ticks between two reports: a busy node reports four times a second.
const TICKS_PER_REPORT: u32 = 5;
/// After the measured time, open requests get so much longer.
const GRACE: Duration = Duration::from_secs(60);

/// The replicas of one model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgentFleet {
    /// The number of replicas.
    pub replicas: u32,
    /// The tokens in the GPUs' cache of each.
    pub gpu_tokens: u32,
    /// The tokens in the host tier of each; 0 without one.
    pub host_tokens: u32,
    /// The prompt tokens that each computes in a second.
    pub prefill_rate: u32,
}

impl AgentFleet {
    /// Four replicas of MiniMax M2.5, each on four H200s.
    pub const MINIMAX: Self =
        Self { replicas: 4, gpu_tokens: 1_200_000, host_tokens: 0, prefill_rate: 15_000 };

    /// Returns the fleet with a host tier of 800 GB for each replica of MiniMax M2.5.
    #[must_use]
    pub const fn with_host_tier(self) -> Self {
        Self { host_tokens: 3_150_000, ..self }
    }

    /// Returns the fleet with an FP8 cache, which holds twice the tokens.
    #[must_use]
    pub const fn with_fp8_cache(self) -> Self {
        Self { gpu_tokens: 2 * self.gpu_tokens, host_tokens: 2 * self.host_tokens, ..self }
    }

    /// Returns the sums that a forecast needs.
    pub fn capacity(self) -> CacheCapacity {
        let of_all = |each: u32| f64::from(each) * f64::from(self.replicas);

        CacheCapacity {
            gpu_tokens: of_all(self.gpu_tokens),
            tokens: of_all(self.gpu_tokens.max(self.host_tokens)),
            prefill_rate: of_all(self.prefill_rate),
            replicas: self.replicas.into(),
        }
    }
}

/// The people of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgentCrowd {
    /// The number of people.
    pub users: u32,
    /// The limit to which longer pauses are cut.
    pub longest_pause: Duration,
    /// The time whose results are ignored, while the caches fill.
    pub warm_up: Duration,
    /// The time after the warm-up in which requests are sent.
    pub measured: Duration,
    /// The seed of their conversations.
    pub seed: u64,
}

impl AgentCrowd {
    /// Returns so many people with the times of `make bench-agents`.
    pub const fn of(users: u32, seed: u64) -> Self {
        Self {
            users,
            longest_pause: Duration::from_secs(300),
            warm_up: Duration::from_secs(225),
            measured: Duration::from_secs(550),
            seed,
        }
    }

    /// Returns the same people for an hour, with pauses of up to an hour.
    #[must_use]
    pub const fn with_breaks(self) -> Self {
        let hour = Duration::from_hours(1);
        Self { longest_pause: hour, warm_up: Duration::from_mins(30), measured: hour, ..self }
    }
}

/// The results of one run, after its warm-up.
#[derive(Clone, Debug, PartialEq)]
pub struct AgentOutcome {
    /// The requests that have got their first token.
    pub answers: u32,
    /// The people whose request was still without one at the end.
    pub unanswered: u32,
    /// The times to the first token in ascending order. The unanswered people count with their wait so far.
    pub waits: Vec<Duration>,
    /// The computed prompt tokens, divided by the new ones.
    pub prefill_ratio: f64,
    /// The gateway's counts, from which a forecast is made.
    pub observed: TrafficSpan,
}

impl AgentOutcome {
    /// Returns the wait that this percentage of the requests has not exceeded.
    pub fn wait_percentile(&self, percent: usize) -> Duration {
        quantile(&self.waits, percent as f64 / 100.0).unwrap_or_default()
    }
}

/// Lets a crowd replay some conversations on a fleet.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn serve_agents(
    conversations: &[Vec<RecordedRequest>],
    crowd: AgentCrowd,
    fleet: AgentFleet,
) -> Result<AgentOutcome, InvalidName> {
    let mut simulation = Simulation {
        crowd,
        model: ModelId::new("simulated")?,
        users: (0..crowd.users).map(|number| User::new(conversations, crowd, number)).collect(),
        replicas: (0..fleet.replicas).map(|_| Replica::new(fleet)).collect(),
        routing: ProductionRouting::new(fleet.replicas as usize, &ProductName::H100.parameters())?,
        prefixes: PrefixMemory::default(),
        requests: 0,
        waits: Vec::new(),
        new_tokens: 0,
        computed_tokens: 0,
        traffic: PromptTraffic::default(),
    };

    let end = crowd.warm_up + crowd.measured + GRACE;
    for tick in (0..).take_while(|tick| TICK * *tick < end) {
        let now = TICK * tick;
        if tick.is_multiple_of(TICKS_PER_REPORT) {
            simulation.report(now);
        }

        simulation.send_due_turns(now);
        simulation.advance_replicas(now);
    }

    Ok(simulation.outcome(fleet, end))
}

struct Simulation<'a> {
    crowd: AgentCrowd,
    model: ModelId,
    users: Vec<User<'a>>,
    replicas: Vec<Replica>,
    routing: ProductionRouting,
    prefixes: PrefixMemory,
    requests: u64,
    waits: Vec<Duration>,
    new_tokens: u64,
    computed_tokens: u64,
    traffic: PromptTraffic,
}

impl Simulation<'_> {
    fn report(&mut self, now: Duration) {
        let in_flight: Vec<InFlight> = self.replicas.iter().map(Replica::in_flight).collect();

        self.routing.update_reports(
            Duration::ZERO,
            |number| in_flight[number].requests,
            |number, _, shard| {
                shard.load = self.replicas[number].load();
                shard.cache = self.replicas[number].cache_report(now);
            },
        );

        for report in self.routing.reports() {
            self.prefixes.learn(report, now);
        }
    }

    fn send_due_turns(&mut self, now: Duration) {
        if now >= self.crowd.warm_up + self.crowd.measured {
            return;
        }

        for user in 0..self.users.len() {
            let Some(prompt) = self.users[user].take_due_prompt(now) else { continue };
            self.requests += 1;

            let hashes = prompt.hashes(&self.model);
            let known = KnownPrefix::new(&self.prefixes, &hashes, now);
            let reuse = known.reuse();

            let in_flight = |number: usize| self.replicas[number].in_flight();
            let random = bits(self.crowd.seed, Stream::Picks, self.requests);
            let Some((replica, hit)) = self.routing.pick(known, in_flight, random) else { continue };

            self.prefixes.record(&hashes, ReplicaId(replica as u64).into(), hit.cached, now);
            self.replicas[replica]
                .submit(self.requests, Turn { user, prompt, hashes, hit, reuse, arrival: now });
        }
    }

    fn advance_replicas(&mut self, now: Duration) {
        let is_measured = now >= self.crowd.warm_up;

        for replica in &mut self.replicas {
            for progress in replica.advance(now, TICK) {
                match progress {
                    Progress::FirstToken { waited, new_tokens, computed_tokens } if is_measured => {
                        self.waits.push(waited);
                        self.new_tokens += u64::from(new_tokens);
                        self.computed_tokens += u64::from(computed_tokens);
                    }
                    Progress::FirstToken { .. } => {}
                    Progress::End { turn, cached, waited } => {
                        self.users[turn.user].pause(now);

                        if is_measured && now < self.crowd.warm_up + self.crowd.measured {
                            let tokens = turn.prompt.tokens();
                            let answered = AnsweredPrompt {
                                tokens,
                                cached,
                                waited,
                                answered_in: turn.prompt.answer_time,
                            };
                            self.traffic.add(&PromptTraffic::of(&turn.reuse, answered));
                        }
                    }
                }
            }
        }
    }

    fn outcome(self, fleet: AgentFleet, end: Duration) -> AgentOutcome {
        let answers = self.waits.len();

        let mut waits = self.waits;
        waits.extend(self.replicas.iter().flat_map(Replica::unanswered).map(|turn| end - turn.arrival));
        waits.sort_unstable();

        AgentOutcome {
            answers: answers as u32,
            unanswered: (waits.len() - answers) as u32,
            waits,
            prefill_ratio: self.computed_tokens as f64 / self.new_tokens.max(1) as f64,
            observed: TrafficSpan::new(self.traffic, self.crowd.measured, fleet.capacity()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    /// Half of the benchmark's fleet, on which the cliff comes at about 45 people.
    const FLEET: AgentFleet = AgentFleet { replicas: 2, ..AgentFleet::MINIMAX };

    static BELOW_THE_CLIFF: LazyLock<AgentOutcome> = LazyLock::new(|| run(32, FLEET));
    static BEYOND_THE_CLIFF: LazyLock<AgentOutcome> = LazyLock::new(|| run(56, FLEET));

    fn run(users: u32, fleet: AgentFleet) -> AgentOutcome {
        let crowd = AgentCrowd {
            warm_up: Duration::from_mins(10),
            measured: Duration::from_mins(20),
            ..AgentCrowd::of(users, 1)
        };
        serve_agents(&synthetic_conversations(1), crowd, fleet).unwrap()
    }

    fn assert_within_a_fifth(forecast: f64, simulated: f64) {
        assert!(
            (forecast / simulated - 1.0).abs() < 0.2,
            "the forecast is {forecast}, and the simulation has {simulated}"
        );
    }

    #[test]
    fn more_people_get_more_answers() {
        let answers = [BELOW_THE_CLIFF.answers, BEYOND_THE_CLIFF.answers, run(80, FLEET).answers];

        assert!(answers.is_sorted(), "{answers:?}");
    }

    #[test]
    fn nobody_waits_a_minute_just_beyond_the_cliff() {
        let longest = BEYOND_THE_CLIFF.wait_percentile(100);

        assert!(longest < Duration::from_mins(1), "{longest:?}");
    }

    #[test]
    fn the_forecast_finds_the_prefill_ratio_of_more_people() {
        let observed = &BELOW_THE_CLIFF.observed;
        let forecast = observed.work(FLEET.capacity(), observed.growth_to(56.0));

        assert_within_a_fifth(forecast.ratio(), BEYOND_THE_CLIFF.prefill_ratio);
    }

    #[test]
    fn the_forecast_finds_the_prefill_ratio_of_a_larger_cache() {
        let larger = FLEET.with_fp8_cache();
        let forecast = BELOW_THE_CLIFF.observed.work(larger.capacity(), 1.0);

        assert_within_a_fifth(forecast.ratio(), run(32, larger).prefill_ratio);
    }

    #[test]
    fn the_forecast_counts_the_people() {
        assert_within_a_fifth(BELOW_THE_CLIFF.observed.people(), 32.0);
    }
}
