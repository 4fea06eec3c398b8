//! Request arrivals over a day: a Poisson process whose rate follows a curve, with a prompt and output length for each
//! request.
//!
//! Candidates are drawn at the highest rate and thinned to the current one (Lewis and Shedler: "Simulation of
//! nonhomogeneous Poisson processes by thinning", 1979). The n-th candidate is the same for every policy.

use crate::random::{Stream, normal, unit};
use crate::scenario::{Lengths, Requests};
use crate::{Curve, SimulatedRequest};

/// Seconds per hour.
pub(crate) const HOUR: f64 = 3600.0;

/// An endless iterator over the requests of a fleet, in order of arrival.
#[derive(Clone, Debug)]
pub struct Arrivals<'a> {
    share: &'a Curve,
    requests: &'a Requests,
    seed: u64,
    /// Requests per second where the curve is at 1.
    rate: f64,
    at: f64,
    candidate: u64,
}

impl<'a> Arrivals<'a> {
    /// Requests from the second `from` of the day, at `rate` requests per second where the curve is at 1.
    pub fn new(share: &'a Curve, requests: &'a Requests, rate: f64, from: f64, seed: u64) -> Self {
        Self { share, requests, seed, rate, at: from, candidate: 0 }
    }
}

impl Iterator for Arrivals<'_> {
    type Item = SimulatedRequest;

    fn next(&mut self) -> Option<SimulatedRequest> {
        let highest = self.share.highest();
        if highest <= 0.0 || self.rate <= 0.0 {
            return None;
        }

        loop {
            let n = self.candidate;
            self.candidate += 1;
            self.at -= libm::log(unit(self.seed, Stream::InterarrivalTimes, n)) / (self.rate * highest);
            if unit(self.seed, Stream::Thinning, n) * highest <= self.share.at(self.at / HOUR) {
                let prompt = length(&self.requests.prompt, self.seed, Stream::Prompts, n).max(2);
                let answer = length(&self.requests.answer, self.seed, Stream::Answers, n);
                return Some(SimulatedRequest { arrival: self.at, prompt, answer, ..Default::default() });
            }
        }
    }
}

fn length(lengths: &Lengths, seed: u64, stream: Stream, n: u64) -> u32 {
    let drawn = lengths.median * libm::exp(lengths.sigma * normal(seed, stream, n));
    drawn.clamp(1.0, f64::from(lengths.most)) as u32
}

/// The first two moments of a length distribution.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LengthMoments {
    pub(crate) mean: f64,
    pub(crate) mean_square: f64,
}

/// Estimates the moments of a truncated distribution from a fixed sample.
pub(crate) fn length_moments(lengths: &Lengths) -> LengthMoments {
    /// Enough for an error of 0.5 %.
    const SAMPLES: u64 = 20_000;
    let drawn = (0..SAMPLES).map(|n| f64::from(length(lengths, 0, Stream::Answers, n)));
    let (sum, squares) = drawn.fold((0.0, 0.0), |(sum, squares), draw| (sum + draw, squares + draw * draw));
    LengthMoments { mean: sum / SAMPLES as f64, mean_square: squares / SAMPLES as f64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUESTS: Requests = Requests {
        prompt: Lengths { median: 300.0, sigma: 0.5, most: 1000 },
        answer: Lengths { median: 200.0, sigma: 0.5, most: 800 },
    };

    #[test]
    fn arrivals_follow_the_curve() {
        let share = Curve(vec![(0.0, 0.2), (1.0, 1.0)]);
        let arrivals =
            Arrivals::new(&share, &REQUESTS, 50.0, 0.0, 3).take_while(|request| request.arrival < HOUR);
        let (early, late): (Vec<_>, Vec<_>) = arrivals.partition(|request| request.arrival < HOUR / 2.0);
        let expected = [0.4 * 50.0 * 1800.0, 0.8 * 50.0 * 1800.0];
        for (count, expected) in [early.len(), late.len()].into_iter().zip(expected) {
            assert!((count as f64 - expected).abs() < 4.0 * expected.sqrt(), "{count} of {expected}");
        }
    }

    #[test]
    fn a_seed_gives_the_same_requests_and_another_gives_others() {
        let share = Curve(vec![(0.0, 0.5)]);
        let drawn = |seed| Arrivals::new(&share, &REQUESTS, 10.0, 0.0, seed).take(100).collect::<Vec<_>>();
        assert_eq!(drawn(1), drawn(1));
        assert_ne!(drawn(1), drawn(2));
        assert!(drawn(1).windows(2).all(|pair| pair[0].arrival < pair[1].arrival));
    }

    #[test]
    fn lengths_keep_to_their_mean_and_their_bound() {
        let expected = 200.0 * libm::exp(0.125);
        assert!((length_moments(&REQUESTS.answer).mean / expected - 1.0).abs() < 0.02);
        let share = Curve(vec![(0.0, 1.0)]);
        let longest =
            Arrivals::new(&share, &REQUESTS, 1.0, 0.0, 1).take(20_000).map(|request| request.answer).max();
        assert_eq!(longest, Some(800));
    }
}
