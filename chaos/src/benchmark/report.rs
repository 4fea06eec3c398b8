//! The benchmark report: each metric with its 95 % confidence interval.
//!
//! Latency and goodput intervals assume independent requests. Near saturation requests share a queue, so the intervals are
//! too narrow.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::BenchmarkOptions;
use super::measurement::{MeasuredAnswer, Outcome, PARTS};
use crate::heat::Interval;

/// The factor of a two-sided 95 % interval of a normal distribution.
const NORMAL: f64 = 1.96;

/// What a figure tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FigureKind {
    /// The most agents that meet the latency targets.
    Agents,
    /// The median of the time to first token.
    FirstTokenP50,
    /// The 90th percentile of the time to first token.
    FirstTokenP90,
    /// The 99th percentile of the time to first token.
    FirstTokenP99,
    /// The median of the mean time between two tokens of an answer.
    PerTokenP50,
    /// The 90th percentile of the time per output token.
    PerTokenP90,
    /// The 99th percentile of the time per output token.
    PerTokenP99,
    /// The median of the time to the end of an answer.
    CompletionP50,
    /// The 99th percentile of the time to the end of an answer.
    CompletionP99,
    /// Tokens that arrived per second.
    Tokens,
    /// Requests per second whose answers kept both limits.
    GoodRequests,
    /// Joules that the GPUs of the model drew for each token that arrived.
    EnergyPerToken,
}

impl FigureKind {
    /// Returns the figure's name, with its unit.
    #[must_use]
    pub const fn title(self) -> &'static str {
        match self {
            Self::FirstTokenP50 => "first token, p50 (ms)",
            Self::Agents => "agents",
            Self::FirstTokenP90 => "first token, p90 (ms)",
            Self::PerTokenP90 => "time per token, p90 (ms)",
            Self::FirstTokenP99 => "first token, p99 (ms)",
            Self::PerTokenP50 => "time per token, p50 (ms)",
            Self::PerTokenP99 => "time per token, p99 (ms)",
            Self::CompletionP50 => "completion, p50 (ms)",
            Self::CompletionP99 => "completion, p99 (ms)",
            Self::Tokens => "tokens per second",
            Self::GoodRequests => "good requests per second",
            Self::EnergyPerToken => "energy per token (J)",
        }
    }

    /// Whether a higher value is better.
    #[must_use]
    pub const fn is_better_higher(self) -> bool {
        matches!(self, Self::Agents | Self::Tokens | Self::GoodRequests)
    }
}

/// A value with its 95 % confidence interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Figure {
    /// The value.
    pub value: f64,
    /// The lower end of the interval; `None` if there were too few requests to know it.
    pub low: Option<f64>,
    /// The upper end.
    pub high: Option<f64>,
}

/// The results of a benchmark. A failed request counts as one that took the whole time limit. JSON keys are added, never renamed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BenchmarkReport {
    /// What was sent.
    pub options: BenchmarkOptions,
    /// The number of measured requests.
    pub requests: usize,
    /// How many of them failed, by reason.
    pub failed: BTreeMap<String, usize>,
    /// The tokens of all answered prompts.
    pub prompt_tokens: u64,
    /// The tokens of all answers.
    pub answer_tokens: u64,
    /// The figures; none without a request.
    pub figures: BTreeMap<FigureKind, Figure>,
}

impl BenchmarkReport {
    /// `tokens` arrived in each part of the measured time.
    pub(super) fn new(options: BenchmarkOptions, outcomes: Vec<Outcome>, tokens: [u64; PARTS]) -> Self {
        let limit = f64::from(options.timeout) * 1000.0;
        let failure =
            MeasuredAnswer { first_token: limit, per_token: limit, total: limit, ..Default::default() };
        let mut failed = BTreeMap::new();
        let answer = |outcome: Outcome| {
            outcome.unwrap_or_else(|reason| {
                *failed.entry(reason).or_default() += 1;
                failure
            })
        };

        let answers: Vec<_> = outcomes.into_iter().map(answer).collect();
        let sum =
            |count: fn(&MeasuredAnswer) -> u32| answers.iter().map(|answer| u64::from(count(answer))).sum();
        Self {
            requests: answers.len(),
            failed,
            prompt_tokens: sum(|answer| answer.prompt_tokens),
            answer_tokens: sum(|answer| answer.tokens),
            figures: if answers.is_empty() { BTreeMap::new() } else { figures(&options, &answers, tokens) },
            options,
        }
    }

    /// Adds the energy of a token, from the power and the tokens in each part of the measured time.
    pub(super) fn with_energy(mut self, watts: Option<[f64; PARTS]>, tokens: [u64; PARTS]) -> Self {
        let mean_tokens = tokens.iter().sum::<u64>() as f64 / PARTS as f64;
        let Some(watts) = watts.filter(|_| mean_tokens > 0.0) else { return self };
        let joules = watts.map(|watts| watts * f64::from(self.options.duration) / PARTS as f64);
        let value = joules.iter().sum::<f64>() / PARTS as f64 / mean_tokens;

        // The interval of a ratio by the delta method, since a part may have no token.
        let linearised =
            |(joules, tokens): (&f64, u64)| value + (joules - value * tokens as f64) / mean_tokens;
        let Interval { low, high, .. } =
            Interval::of(&Vec::from_iter(joules.iter().zip(tokens).map(linearised)));
        self.figures
            .insert(FigureKind::EnergyPerToken, Figure { value, low: Some(low.max(0.0)), high: Some(high) });
        self
    }

    /// The number of requests that failed.
    #[must_use]
    pub fn failures(&self) -> usize {
        self.failed.values().sum()
    }
}

fn figures(
    options: &BenchmarkOptions,
    answers: &[MeasuredAnswer],
    tokens: [u64; PARTS],
) -> BTreeMap<FigureKind, Figure> {
    let times = |time: fn(&MeasuredAnswer) -> f64| {
        let mut times: Vec<f64> = answers.iter().map(time).collect();
        times.sort_by(f64::total_cmp);
        times
    };

    let first = times(|answer| answer.first_token);
    let per_token = times(|answer| answer.per_token);
    let completion = times(|answer| answer.total);
    let is_good = |answer: &&MeasuredAnswer| {
        answer.tokens > 0
            && answer.first_token <= options.first_token_limit.into()
            && answer.per_token <= options.token_limit.into()
    };

    let part = f64::from(options.duration) / PARTS as f64;
    let Interval { mean, low, high } = Interval::of(&tokens.map(|tokens| tokens as f64 / part));
    BTreeMap::from([
        (FigureKind::FirstTokenP50, quantile(&first, 0.5)),
        (FigureKind::FirstTokenP99, quantile(&first, 0.99)),
        (FigureKind::PerTokenP50, quantile(&per_token, 0.5)),
        (FigureKind::PerTokenP99, quantile(&per_token, 0.99)),
        (FigureKind::CompletionP50, quantile(&completion, 0.5)),
        (FigureKind::CompletionP99, quantile(&completion, 0.99)),
        (FigureKind::Tokens, Figure { value: mean, low: Some(low.max(0.0)), high: Some(high) }),
        (
            FigureKind::GoodRequests,
            share(answers.iter().filter(is_good).count(), answers.len(), options.rate),
        ),
    ])
}

/// Returns a quantile of sorted values, not empty. Its interval lies between two of them, whatever their distribution.
pub(super) fn quantile(sorted: &[f64], share: f64) -> Figure {
    let last = sorted.len() - 1;
    let middle = last as f64 * share;
    let half = NORMAL * (sorted.len() as f64 * share * (1.0 - share)).sqrt();
    let low = (middle - half).floor();
    Figure {
        value: sorted[middle.round() as usize],
        low: (low >= 0.0).then(|| sorted[low as usize]),
        high: sorted.get((middle + half).ceil() as usize).copied(),
    }
}

/// Returns the share of `count` in `all`, times `factor`, with Wilson's interval.
fn share(count: usize, all: usize, factor: f64) -> Figure {
    let all = all as f64;
    let share = count as f64 / all;
    let square = NORMAL * NORMAL;
    let middle = (share + square / (2.0 * all)) / (1.0 + square / all);
    let half =
        NORMAL * (share * (1.0 - share) / all + square / (4.0 * all * all)).sqrt() / (1.0 + square / all);
    Figure {
        value: share * factor,
        low: Some((middle - half) * factor),
        high: Some((middle + half) * factor),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::benchmark) fn options() -> BenchmarkOptions {
        BenchmarkOptions {
            model: "m".to_owned(),
            rate: 10.0,
            duration: 100,
            warm_up: 0,
            prompt_words: 1,
            answer_tokens: 4,
            first_token_limit: 1000,
            token_limit: 100,
            timeout: 300,
            seed: 1,
        }
    }

    /// Returns the outcomes of a thousand requests, whose first tokens take up to `slowest` milliseconds.
    pub(in crate::benchmark) fn outcomes(slowest: f64) -> Vec<Outcome> {
        let answer = |number: u32| {
            let first_token = f64::from(number) / 1000.0 * slowest;
            let total = first_token + 150.0;
            Ok(MeasuredAnswer { first_token, per_token: 50.0, total, tokens: 4, prompt_tokens: 2 })
        };
        (0..1000).map(answer).collect()
    }

    #[test]
    fn a_quantile_lies_within_its_interval_and_few_values_leave_an_end_open() {
        let sorted: Vec<f64> = (0..1001).map(f64::from).collect();
        assert_eq!(quantile(&sorted, 0.5), Figure { value: 500.0, low: Some(468.0), high: Some(532.0) });
        assert_eq!(quantile(&sorted, 0.99), Figure { value: 990.0, low: Some(983.0), high: Some(997.0) });
        assert_eq!(quantile(&sorted[..100], 0.99).high, None);
        assert_eq!(quantile(&[7.0], 0.5), Figure { value: 7.0, low: None, high: None });
    }

    #[test]
    fn the_energy_of_idle_times_counts_for_the_tokens_of_the_others() {
        let tokens = std::array::from_fn(|part| part as u64 % 2 * 200);
        let report =
            |watts| BenchmarkReport::new(options(), outcomes(1.0), tokens).with_energy(watts, tokens);
        let Figure { value, low, high } = report(Some([50.0; PARTS])).figures[&FigureKind::EnergyPerToken];
        assert!(value == 5.0 && low < Some(5.0) && high > Some(5.0), "{value}");
        assert!(!report(None).figures.contains_key(&FigureKind::EnergyPerToken));
    }

    #[test]
    fn failed_requests_are_the_slowest_and_none_of_them_is_good() {
        let mut outcomes = outcomes(2000.0);
        outcomes.iter_mut().take(600).for_each(|outcome| *outcome = Err("QUEUE_FULL".to_owned()));
        let report = BenchmarkReport::new(options(), outcomes, [40; PARTS]);
        assert_eq!(report.failed, [("QUEUE_FULL".to_owned(), 600)].into());
        assert_eq!((report.requests, report.answer_tokens, report.prompt_tokens), (1000, 1600, 800));

        let value = |kind| report.figures[&kind].value;
        assert_eq!((value(FigureKind::FirstTokenP50), value(FigureKind::Tokens)), (300_000.0, 4.0));

        let good = report.figures[&FigureKind::GoodRequests];
        assert_eq!(good.value, 0.0);
        assert!(good.low.is_some_and(|low| low.abs() < 1e-9) && good.high.is_some_and(|high| high < 0.1));
        assert_eq!(BenchmarkReport::new(options(), Vec::new(), [0; PARTS]).figures, BTreeMap::new());
    }
}
