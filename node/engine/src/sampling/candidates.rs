//! Min-p, top-k and top-p sampling.
//!
//! Sums run in the order of ids or of ranks. Both depend only on the logits, so results are reproducible.

use helixflow_base::Sampling;

use super::draw::{draw, total};
use super::exp::exp;
use super::rank::{Rank, best, rank_front};

/// Number of tokens ranked first for top-p, and the factor by which it grows until enough are found.
const FIRST_RANKED: usize = 256;
const RANKED_GROWTH: usize = 4;

/// The candidate tokens of one sampling; buffers are reused.
#[derive(Debug, Default)]
pub(super) struct Candidates {
    /// The probability of each token relative to the likeliest; 0 for tokens removed by min-p and for logits that are
    /// not finite.
    weights: Vec<f32>,
    /// The tokens that remain after top-k and top-p, and their weights in the same order.
    ranks: Vec<Rank>,
    kept: Vec<f32>,
}

impl Candidates {
    /// Samples a token with the random number `uniform` in [0, 1). The temperature must be above 0, `largest` the largest finite logit.
    pub(super) fn draw(
        &mut self,
        logits: &[f32],
        largest: f32,
        sampling: &Sampling,
        uniform: f64,
    ) -> Option<u32> {
        self.compute_weights(logits, largest, sampling);
        if sampling.top_k == 0 && sampling.top_p >= 1.0 {
            return draw(&self.weights, uniform).and_then(|token| u32::try_from(token).ok());
        }
        self.truncate_ranking(logits, sampling.top_k as usize, f64::from(sampling.top_p));
        draw(&self.kept, uniform).and_then(|index| self.ranks.get(index)).map(|rank| rank.token())
    }

    fn compute_weights(&mut self, logits: &[f32], largest: f32, sampling: &Sampling) {
        self.weights.resize(logits.len(), 0.0);
        for (weight, &logit) in self.weights.iter_mut().zip(logits) {
            let share = exp((logit - largest) / sampling.temperature);
            // A logit above the largest finite one is infinite. `&` instead of `&&`, because a branch would prevent
            // vectorization.
            *weight = if (logit <= largest) & (share >= sampling.min_p) { share } else { 0.0 };
        }
    }

    /// Keeps the `top_k` likeliest tokens (0 for all), and of these the fewest with a total probability of `share`.
    fn truncate_ranking(&mut self, logits: &[f32], top_k: usize, share: f64) {
        let weights = &self.weights;
        let whole = if top_k > 0 {
            best(&mut self.ranks, logits, top_k);
            self.ranks.retain(|&rank| weight(weights, rank) > 0.0);
            self.ranks.iter().map(|&rank| f64::from(weight(weights, rank))).sum()
        } else {
            let whole = total(weights);
            // All tokens below this weight together have less probability than top-p removes, so none of them is kept.
            // Halved, which covers any rounding error.
            let least = (1.0 - share) * whole / logits.len() as f64 / 2.0;
            let least = (least as f32).max(f32::MIN_POSITIVE);
            let likely =
                (0_u32..).zip(logits.iter().zip(weights)).filter(|(_, (_, weight))| **weight >= least);

            self.ranks.clear();
            self.ranks.extend(likely.map(|(token, (&logit, _))| Rank::new(logit, token)));
            whole
        };
        self.keep_until(if share < 1.0 { share * whole } else { f64::INFINITY });
    }

    /// Keeps the first tokens of the ranking until their weights sum to `target`.
    fn keep_until(&mut self, target: f64) {
        self.kept.clear();
        let mut sum = 0.0;
        let mut ranked = 0;
        let mut next_count = FIRST_RANKED;
        while sum < target && self.kept.len() < self.ranks.len() {
            if self.kept.len() == ranked {
                rank_front(&mut self.ranks[ranked..], next_count);
                ranked = self.ranks.len().min(ranked + next_count);
                next_count *= RANKED_GROWTH;
            }

            let weight = weight(&self.weights, self.ranks[self.kept.len()]);
            sum += f64::from(weight);
            self.kept.push(weight);
        }

        self.ranks.truncate(self.kept.len());
    }
}

fn weight(weights: &[f32], rank: Rank) -> f32 {
    weights.get(rank.token() as usize).copied().unwrap_or(0.0)
}

#[cfg(test)]
mod tests;
