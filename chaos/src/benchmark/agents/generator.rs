//! Generates conversations that follow the figures of real ones.
//!
//! The distributions are fitted to 206 conversations of Claude Code with 18,734 requests, from WEKA's traces in
//! <https://github.com/callanjfox/kv-cache-tester> (Apache 2.0).

use std::time::Duration;

use helixflow_env::{Randomness, SeededRandom};

use super::workload::{Part, Turn, tokens_of, usable};

/// Quantiles, between which the logarithm of the value is linear.
type Distribution = &'static [(f64, f64)];

const TURNS: Distribution = &[(0.0, 20.0), (0.25, 42.0), (0.5, 71.0), (0.9, 170.0), (1.0, 400.0)];
/// The first prompt beyond the system prompt. A resumed conversation begins with a long one.
const FIRST_TOKENS: Distribution =
    &[(0.0, 300.0), (0.5, 5000.0), (0.75, 26_000.0), (0.9, 80_000.0), (1.0, 120_000.0)];
/// The tokens that a turn adds: the last answer, and the results of its tools.
const NEW_TOKENS: Distribution =
    &[(0.0, 64.0), (0.1, 190.0), (0.5, 640.0), (0.9, 3300.0), (0.99, 14_000.0), (1.0, 40_000.0)];
const ANSWER_TOKENS: Distribution = &[
    (0.0, 50.0),
    (0.1, 100.0),
    (0.5, 210.0),
    (0.75, 400.0),
    (0.9, 840.0),
    (0.97, 1700.0),
    (0.99, 3800.0),
    (1.0, 8000.0),
];
const PAUSE_SECONDS: Distribution =
    &[(0.0, 2.0), (0.25, 5.0), (0.5, 10.0), (0.75, 35.0), (0.9, 165.0), (0.94, 300.0), (1.0, 300.0)];

/// The system prompt with the tools: the part that all agents share, and the part about the project.
const SHARED_TOKENS: f64 = 10_000.0;
const OWN_TOKENS: f64 = 5000.0;
/// The length at which an agent compacts its conversation, and what it then has beyond the system prompt.
const COMPACTION_TOKENS: u32 = 160_000;
const SUMMARY_TOKENS: f64 = 35_000.0;
/// The share of the turns that change an early message, so that only the system prompt stays cached.
const REWRITES: f64 = 0.01;
/// A shorter context gets conversations in which all sizes shrink in proportion.
const FULL_SIZE_CONTEXT: f64 = 120_000.0;
/// An agent begins after up to this many turns, so that the agents are at all stages of their conversations.
const SKIPPED_TURNS: f64 = 500.0;

/// The requests of one agent.
pub(super) struct Generator {
    random: SeededRandom,
    context: u32,
    prompt: Vec<Part>,
    turns_left: u32,
}

impl Generator {
    pub(super) fn new(seed: u64, context: u32) -> Self {
        let mut agent = Self {
            random: SeededRandom::new(seed),
            context: usable(context),
            prompt: Vec::new(),
            turns_left: 0,
        };

        let skipped = agent.unit() * SKIPPED_TURNS;
        agent.nth(skipped as usize);
        agent
    }

    fn unit(&self) -> f64 {
        (self.random.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    fn draw(&self, distribution: Distribution) -> f64 {
        let share = self.unit();
        let around = distribution.iter().zip(&distribution[1..]).find(|(_, (end, _))| share < *end);
        around.map_or(0.0, |((start, low), (end, high))| {
            low * (high / low).powf((share - start) / (end - start))
        })
    }

    fn scaled(&self, tokens: f64) -> u32 {
        (tokens * (f64::from(self.context) / FULL_SIZE_CONTEXT).min(1.0)).ceil() as u32
    }

    fn push(&mut self, tokens: u32) {
        self.prompt.push(Part { id: self.random.next_u64(), tokens });
    }
}

impl Iterator for Generator {
    type Item = Turn;

    fn next(&mut self) -> Option<Turn> {
        let limit = COMPACTION_TOKENS.min(self.context / 6 * 5);
        if self.turns_left == 0 {
            self.turns_left = self.draw(TURNS) as u32;
            self.prompt = vec![Part { id: 0, tokens: self.scaled(SHARED_TOKENS) }];
            self.push(self.scaled(OWN_TOKENS));
            self.push(self.scaled(self.draw(FIRST_TOKENS)));
        } else {
            self.push(self.scaled(self.draw(NEW_TOKENS)));
        }

        self.turns_left -= 1;
        if tokens_of(&self.prompt) > limit {
            self.prompt.truncate(2);
            self.push(self.scaled(SUMMARY_TOKENS));
        } else if self.unit() < REWRITES {
            self.prompt.iter_mut().skip(2).for_each(|part| part.id = self.random.next_u64());
        }

        let room = self.context.saturating_sub(tokens_of(&self.prompt));
        Some(Turn {
            pause: Duration::from_secs_f64(self.draw(PAUSE_SECONDS)),
            prompt: self.prompt.clone(),
            answer_tokens: self.scaled(self.draw(ANSWER_TOKENS)).min(room).max(2),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_means_are_those_of_the_real_conversations() {
        let mut sums = [0.0; 4];
        for seed in 0..200 {
            let turns: Vec<Turn> = Generator::new(seed, 200_000).take(201).collect();
            for (before, turn) in turns.iter().zip(&turns[1..]) {
                let kept =
                    before.prompt.iter().zip(&turn.prompt).take_while(|(left, right)| left == right).count();
                let sizes = [tokens_of(&turn.prompt), tokens_of(&turn.prompt[kept..]), turn.answer_tokens]
                    .map(f64::from);
                let values = sizes.into_iter().chain([turn.pause.as_secs_f64()]);
                sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value / 40_000.0);
            }
        }

        // Tokens of the prompt, those of them that are new, tokens of the answer, and seconds of the pause.
        for (mean, real) in sums.into_iter().zip([91_700.0, 2917.0, 424.0, 46.0]) {
            assert!((mean / real - 1.0).abs() < 0.1, "{sums:?}");
        }
    }

    #[test]
    fn every_request_fits_into_the_context() {
        for context in [512, 8192, 65_536, 131_072, 1 << 20] {
            let fits = |turn: Turn| tokens_of(&turn.prompt) + turn.answer_tokens <= usable(context);
            assert!(Generator::new(1, context).take(3000).all(fits), "{context}");
        }
    }
}
