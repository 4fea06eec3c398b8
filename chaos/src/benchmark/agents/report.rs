//! The search for the most agents, its results, and the comparison of two searches.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_proto::v1::Usage;
use serde::{Deserialize, Serialize};

use crate::benchmark::comparison::{Difference, compare_figures};
use crate::benchmark::report::{Figure, FigureKind, quantile};

/// The share of the requests that must keep both limits. About 3 % of an agent's requests miss the cache on any engine.
const TARGET: f64 = 0.9;
/// The search ends when the levels around the capacity differ by at most this part of it.
const RESOLUTION: u32 = 10;

/// The workload of a search, and its latency targets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentOptions {
    /// The model.
    pub model: String,
    /// The hash of the trace; `None` for generated conversations.
    pub trace: Option<String>,
    /// The number of agents with which the search begins.
    pub first_agents: u32,
    /// The most agents that the search tries.
    pub max_agents: u32,
    /// The measured seconds of each level.
    pub duration: u32,
    /// The seconds of warm-up before each measurement, once the caches are filled.
    pub warm_up: u32,
    /// A good answer begins within this many milliseconds.
    pub first_token_limit: u32,
    /// A good answer takes at most this many milliseconds for each further token, on average.
    pub token_limit: u32,
    /// The time limit in seconds of a request that fills the caches.
    pub timeout: u32,
    /// The seed of the conversations.
    pub seed: u64,
}

/// A request, as far as it was answered when its level ended.
#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    /// Without a token, the time for which it has waited.
    pub(super) first_token: Duration,
    pub(super) last_token: Duration,
    pub(super) tokens: u32,
    /// The tokens that arrived in the measured time.
    pub(super) measured_tokens: u32,
    pub(super) usage: Usage,
    pub(super) failure: Option<String>,
}

impl Sample {
    fn first_token_ms(&self) -> f64 {
        self.first_token.as_secs_f64() * 1000.0
    }

    fn per_token_ms(&self) -> Option<f64> {
        let decoding = self.last_token.saturating_sub(self.first_token);
        (self.tokens > 1).then(|| decoding.as_secs_f64() * 1000.0 / f64::from(self.tokens - 1))
    }
}

/// Every agent has the same weight. One that starves sends few requests, and would vanish among those of the others.
fn good_share(options: &AgentOptions, agents: &[Vec<Sample>]) -> Option<f64> {
    let is_good = |sample: &&Sample| {
        sample.failure.is_none()
            && sample.tokens > 0
            && sample.first_token_ms() <= options.first_token_limit.into()
            && sample.per_token_ms().is_none_or(|time| time <= options.token_limit.into())
    };

    let active = agents.iter().filter(|samples| !samples.is_empty());
    let shares: Vec<f64> =
        active.map(|samples| samples.iter().filter(is_good).count() as f64 / samples.len() as f64).collect();
    (!shares.is_empty()).then(|| shares.iter().sum::<f64>() / shares.len() as f64)
}

fn percent(share: Option<f64>) -> String {
    share.map_or_else(|| "–".to_owned(), |share| format!("{:.0} %", (share * 100.0).floor()))
}

/// The results with one number of agents.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AgentLevel {
    /// The number of agents.
    pub agents: u32,
    /// Whether 90 % of the requests were good. A level without requests has not failed.
    pub meets_targets: bool,
    /// The number of measured requests.
    pub requests: usize,
    /// The share of an agent's requests that kept both limits, on average; `None` without a request.
    pub good_share: Option<f64>,
    /// The requests that failed, by reason.
    pub failed: BTreeMap<String, usize>,
    /// The share of the prompts' tokens that came from a cache; `None` without a complete answer.
    pub cached_share: Option<f64>,
    /// The latencies of the requests that have not failed, and the throughput.
    pub figures: BTreeMap<FigureKind, Figure>,
}

impl AgentLevel {
    pub(super) fn new(options: &AgentOptions, agents: &[Vec<Sample>]) -> Self {
        let samples = agents.concat();
        let answered = || samples.iter().filter(|sample| sample.failure.is_none());
        let sum =
            |count: fn(&Sample) -> u32| samples.iter().map(|sample| f64::from(count(sample))).sum::<f64>();
        let value = sum(|sample| sample.measured_tokens) / f64::from(options.duration);
        let mut figures = BTreeMap::from([(FigureKind::Tokens, Figure { value, low: None, high: None })]);

        for (kinds, mut times) in [
            (
                [FigureKind::FirstTokenP50, FigureKind::FirstTokenP90],
                answered().map(Sample::first_token_ms).collect::<Vec<_>>(),
            ),
            (
                [FigureKind::PerTokenP50, FigureKind::PerTokenP90],
                answered().filter_map(Sample::per_token_ms).collect(),
            ),
        ] {
            times.sort_by(f64::total_cmp);
            let kinds = kinds.into_iter().zip([0.5, TARGET]).filter(|_| !times.is_empty());
            figures.extend(kinds.map(|(kind, share)| (kind, quantile(&times, share))));
        }

        let mut failed = BTreeMap::new();
        samples
            .iter()
            .filter_map(|sample| sample.failure.clone())
            .for_each(|reason| *failed.entry(reason).or_default() += 1);

        let good_share = good_share(options, agents);
        let prompts = sum(|sample| sample.usage.prompt_tokens);
        Self {
            agents: agents.len() as u32,
            meets_targets: good_share.is_none_or(|share| share >= TARGET),
            requests: samples.len(),
            good_share,
            failed,
            cached_share: (prompts > 0.0).then(|| sum(|sample| sample.usage.cached_tokens) / prompts),
            figures,
        }
    }

    /// The titles of [`Self::cells`].
    pub const COLUMNS: [&str; 8] = [
        "agents",
        "targets",
        "good requests",
        "first token p50 / p90 (ms)",
        "per token p50 / p90 (ms)",
        "tokens/s",
        "cached",
        "failed",
    ];

    /// Returns the level's row in the table of results.
    #[must_use]
    pub fn cells(&self) -> [String; 8] {
        let figure = |kind| {
            self.figures.get(&kind).map_or_else(|| "–".to_owned(), |figure| format!("{:.0}", figure.value))
        };

        let failed: Vec<String> =
            self.failed.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        [
            self.agents.to_string(),
            (if self.meets_targets { "met" } else { "missed" }).to_owned(),
            format!("{} of {}", percent(self.good_share), self.requests),
            format!("{} / {}", figure(FigureKind::FirstTokenP50), figure(FigureKind::FirstTokenP90)),
            format!("{} / {}", figure(FigureKind::PerTokenP50), figure(FigureKind::PerTokenP90)),
            figure(FigureKind::Tokens),
            percent(self.cached_share),
            failed.join(", "),
        ]
    }
}

/// The results of a search. JSON keys are added, never renamed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AgentReport {
    /// The workload and the latency targets.
    pub options: AgentOptions,
    /// The model's context in tokens.
    pub context: u32,
    /// The requests of the trace that exceed the context.
    pub skipped_requests: usize,
    /// The most agents that have met the targets.
    pub agents: u32,
    /// The fewest agents that have missed the targets.
    pub too_many_agents: Option<u32>,
    /// The measured levels, sorted by their number of agents.
    pub levels: Vec<AgentLevel>,
}

impl AgentReport {
    /// Returns the report of a search that has not begun.
    #[must_use]
    pub const fn new(options: AgentOptions) -> Self {
        Self {
            options,
            context: 0,
            skipped_requests: 0,
            agents: 0,
            too_many_agents: None,
            levels: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, level: AgentLevel) {
        if level.meets_targets {
            self.agents = level.agents;
        } else {
            self.too_many_agents = Some(level.agents);
        }
        self.levels.insert(self.levels.partition_point(|listed| listed.agents < level.agents), level);
    }

    /// Doubles the agents until they miss the targets, and then bisects. `None` once the search is complete.
    pub(super) fn next_level(&self) -> Option<u32> {
        let met = self.agents;
        let AgentOptions { first_agents, max_agents, .. } = &self.options;
        match self.too_many_agents {
            None => (met < *max_agents).then(|| (met * 2).max(*first_agents).min(*max_agents)),
            Some(missed) => (missed - met > (met / RESOLUTION).max(1)).then(|| met.midpoint(missed)),
        }
    }

    /// States the result in a sentence.
    #[must_use]
    pub fn summary(&self) -> String {
        let AgentOptions { model, first_token_limit, token_limit, .. } = &self.options;
        let targets = format!(
            "90 % of the requests get their first token within {first_token_limit} ms and each further one within {token_limit} ms"
        );

        let is_measured = self.levels.iter().any(|level| level.requests > 0);
        match (self.agents, self.too_many_agents) {
            _ if !is_measured => "No request was measured: raise --duration.".to_owned(),
            (0, Some(missed)) => format!("With {missed} agents, {model} misses the target that {targets}."),
            (met, Some(missed)) => format!("{model} carries {met} agents, but not {missed}: {targets}."),
            (met, None) => format!("{model} carries at least {met} agents: {targets}."),
        }
    }

    /// Whether two searches had the same load and targets. Where each began does not matter.
    #[must_use]
    pub fn is_comparable(&self, other: &Self) -> bool {
        let AgentOptions { first_agents, max_agents, .. } = self.options;
        self.options == AgentOptions { first_agents, max_agents, ..other.options.clone() }
    }

    /// Compares the capacity, and the latencies with the most agents that both have carried. Returns that number too.
    #[must_use]
    pub fn compare(&self, after: &Self) -> (Vec<Difference>, Option<u32>) {
        let level = |report: &Self, agents| {
            report.levels.iter().find(|level| level.agents == agents && level.meets_targets).cloned()
        };

        let mut counts = self.levels.iter().rev().map(|level| level.agents);
        let common =
            counts.find(|agents| [self, after].iter().all(|report| level(report, *agents).is_some()));
        let [before, after] = [self, after].map(|report| {
            let mut figures = common
                .and_then(|agents| level(report, agents))
                .map(|level| level.figures)
                .unwrap_or_default();

            // Agents wait for their answers, so the throughput follows from their number.
            figures.remove(&FigureKind::Tokens);

            let value = f64::from(report.agents);
            let high = report.too_many_agents.map(f64::from);
            figures.insert(FigureKind::Agents, Figure { value, low: Some(value), high });
            figures
        });
        (compare_figures(&before, &after), common)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::benchmark::Verdict;

    /// Returns the search on a model that carries this many agents.
    pub(in crate::benchmark::agents) fn search(capacity: u32) -> AgentReport {
        let options = AgentOptions {
            model: "<m>".to_owned(),
            trace: None,
            first_agents: 4,
            max_agents: 300,
            duration: 10,
            warm_up: 0,
            first_token_limit: 1000,
            token_limit: 50,
            timeout: 9,
            seed: 1,
        };

        let mut report = AgentReport::new(options.clone());
        while let Some(agents) = report.next_level() {
            let mut samples =
                vec![Sample { tokens: 11, last_token: Duration::from_millis(500), ..Sample::default() }; 100];

            // Each kind of miss is below the limit by itself.
            if agents > capacity {
                samples[0..3].fill(Sample {
                    failure: Some("QUEUE_FULL".to_owned()),
                    tokens: 1,
                    ..Sample::default()
                });

                samples[3..6].fill(Sample::default());
                samples[6..9].iter_mut().for_each(|sample| sample.first_token = Duration::from_millis(1001));
                samples[9..11].iter_mut().for_each(|sample| sample.last_token = Duration::from_millis(501));
            }

            report.add(AgentLevel { agents, ..AgentLevel::new(&options, &[samples]) });
        }

        report
    }

    #[test]
    fn the_search_finds_any_capacity_to_a_tenth_in_few_levels() {
        for capacity in 0..310 {
            let report = search(capacity);
            assert!(
                report.agents <= capacity && report.agents * 11 >= capacity.min(300) * 10,
                "{capacity}: {}",
                report.agents
            );
            assert!(report.levels.len() <= 11 && report.levels.is_sorted_by_key(|level| level.agents));
        }
    }

    #[test]
    fn agents_that_starve_miss_the_targets_although_they_send_few_requests() {
        let mut agents = vec![vec![Sample { tokens: 1, ..Sample::default() }; 100]; 8];
        agents.extend([vec![Sample::default()], vec![Sample::default()], vec![]]);
        let level = AgentLevel::new(&search(0).options, &agents);
        assert_eq!((level.agents, level.good_share, level.meets_targets), (11, Some(0.8), false));
    }

    #[test]
    fn capacities_differ_only_beyond_the_resolution_of_the_search() {
        let verdict = |before, after| search(before).compare(&search(after)).0[0].verdict;
        let verdicts = [verdict(40, 43), verdict(40, 45), verdict(40, 60), verdict(40, 20), verdict(40, 900)];
        assert_eq!(
            verdicts,
            [Verdict::Same, Verdict::Same, Verdict::Better, Verdict::Worse, Verdict::Better]
        );
        assert_eq!(search(40).compare(&search(20)).1, Some(16));
    }
}
