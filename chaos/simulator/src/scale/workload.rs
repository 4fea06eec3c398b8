//! The synthetic demand of the autoscaling study.

use std::f64::consts::PI;

use super::ModelRequest;
use crate::arrivals::HOUR;
use crate::random::{Stream, bits, unit};
use crate::{Arrivals, Curve, Lengths, Requests};

/// A replica serves about 2.3 of these in a second.
const LENGTHS: Requests = Requests {
    prompt: Lengths { median: 1500.0, sigma: 0.8, most: 16_000 },
    answer: Lengths { median: 300.0, sigma: 0.8, most: 4000 },
};
/// Prefill takes most of a replica's time, as with coding agents.
const LONG_PROMPTS: Requests =
    Requests { prompt: Lengths { median: 10_000.0, sigma: 0.9, most: 100_000 }, answer: LENGTHS.answer };
const LONG_PROMPTS_PEAK: f64 = 5.0;
/// Requests per second at the peak of the day, and the share of that at night.
const DAILY_PEAK: f64 = 25.0;
const NIGHT: f64 = 0.08;
/// Requests per second between bursts.
const BASE_RATE: f64 = 5.0;
/// Each period of this many seconds has one burst.
const BURST_PERIOD: f64 = 1800.0;
const BURST_SECONDS: [f64; 2] = [120.0, 600.0];
const BURST_FACTOR: [f64; 2] = [2.0, 5.0];
const RARE_MODELS: usize = 20;
/// The n-th model is used in one of n + 1 periods of this many seconds, at this many requests per second.
const SESSION_PERIOD: f64 = 1800.0;
const SESSION_SECONDS: [f64; 2] = [300.0, 1500.0];
const SESSION_RATE: [f64; 2] = [0.02, 0.2];

/// How the demand changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DemandPattern {
    /// One cycle from night to day and back.
    Daily,
    /// A steady load that suddenly multiplies for some minutes.
    Bursts,
    /// Many models, each of which is used in a few short sessions.
    RareModels,
    /// A daily cycle of requests with long prompts.
    LongPrompts,
}

impl DemandPattern {
    /// All patterns.
    pub const ALL: [Self; 4] = [Self::Daily, Self::Bursts, Self::RareModels, Self::LongPrompts];

    /// The name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Daily => "daily-cycle",
            Self::Bursts => "bursts",
            Self::RareModels => "rare-models",
            Self::LongPrompts => "long-prompts",
        }
    }

    /// Returns the requests of some hours, in order of arrival. A daily cycle takes that time, however long it is.
    pub fn requests(self, hours: f64, seed: u64) -> Vec<ModelRequest> {
        let seconds = hours * HOUR;
        match self {
            Self::Daily => daily_cycle(&LENGTHS, DAILY_PEAK, seconds, seed),
            Self::LongPrompts => daily_cycle(&LONG_PROMPTS, LONG_PROMPTS_PEAK, seconds, seed),
            Self::Bursts => thinned(0, &LENGTHS, BASE_RATE * BURST_FACTOR[1], seconds, seed, |at| {
                BASE_RATE * episode(at, BURST_PERIOD, BURST_SECONDS, BURST_FACTOR, seed).unwrap_or(1.0)
            }),
            Self::RareModels => {
                let mut all: Vec<_> =
                    (0..RARE_MODELS).flat_map(|model| sessions(model, seconds, seed)).collect();
                all.sort_by(|left, right| left.request.arrival.total_cmp(&right.request.arrival));
                all
            }
        }
    }
}

fn daily_cycle(lengths: &Requests, peak: f64, seconds: f64, seed: u64) -> Vec<ModelRequest> {
    thinned(0, lengths, peak, seconds, seed, |at| {
        peak * (NIGHT + (1.0 - NIGHT) * libm::sin(PI * at / seconds).powi(4))
    })
}

fn sessions(model: usize, seconds: f64, seed: u64) -> Vec<ModelRequest> {
    let seed = bits(seed, Stream::Sessions, model as u64);
    thinned(model, &LENGTHS, SESSION_RATE[1], seconds, seed, |at| {
        let is_used = unit(seed, Stream::Sessions, (at / SESSION_PERIOD) as u64) * (model + 2) as f64 <= 1.0;
        episode(at, SESSION_PERIOD, SESSION_SECONDS, SESSION_RATE, seed).filter(|_| is_used).unwrap_or(0.0)
    })
}

/// Each period has one episode at a random time. Returns its level if it lasts at this time.
fn episode(at: f64, period: f64, lengths: [f64; 2], levels: [f64; 2], seed: u64) -> Option<f64> {
    let draw = |n: u64, [low, high]: [f64; 2]| {
        low + (high - low) * unit(seed, Stream::Bursts, (at / period) as u64 * 3 + n)
    };
    let length = draw(0, lengths);
    let begin = draw(1, [0.0, period - length]);
    (begin..begin + length).contains(&(at % period)).then(|| draw(2, levels))
}

/// Returns Poisson arrivals whose rate depends on the time, and is at most `highest`.
fn thinned(
    model: usize,
    lengths: &Requests,
    highest: f64,
    seconds: f64,
    seed: u64,
    rate: impl Fn(f64) -> f64,
) -> Vec<ModelRequest> {
    let steady = Curve(vec![(0.0, 1.0)]);
    let candidates =
        Arrivals::new(&steady, lengths, highest, 0.0, seed).take_while(|request| request.arrival < seconds);
    let kept = candidates
        .zip(0..)
        .filter(|(request, n)| unit(seed, Stream::Pauses, *n) * highest <= rate(request.arrival));
    kept.map(|(request, _)| ModelRequest { model, request }).collect()
}
