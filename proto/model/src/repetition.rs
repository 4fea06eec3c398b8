//! Notices an answer that only repeats itself, as those of an engine whose logits are not numbers do.

/// The most tokens of a cycle that is noticed.
const MAX_PERIOD: usize = 4;
/// The repeated tokens from which an answer is suspicious. Sound answers have such runs too, as in a table, so this proves nothing.
const MIN_RUN: u32 = 32;

/// Follows the tokens of one answer.
#[derive(Clone, Debug, Default)]
pub struct RepetitionDetector {
    /// The latest tokens, the newest first.
    recent: [Option<u32>; MAX_PERIOD],
    /// For each of those distances, the number of tokens in a row that have equalled the one so far back.
    runs: [u32; MAX_PERIOD],
    has_repeated: bool,
}

impl RepetitionDetector {
    /// Adds the next tokens of the answer.
    pub fn push(&mut self, tokens: &[u32]) {
        for &token in tokens {
            for (earlier, run) in self.recent.iter().zip(&mut self.runs) {
                *run = if *earlier == Some(token) { run.saturating_add(1) } else { 0 };
                self.has_repeated |= *run >= MIN_RUN;
            }

            self.recent.rotate_right(1);
            self.recent[0] = Some(token);
        }
    }

    /// Whether the answer has repeated one token, or a cycle of a few, for a long stretch.
    pub const fn has_repeated(&self) -> bool {
        self.has_repeated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn repeats(tokens: impl Iterator<Item = u32>) -> bool {
        let mut detector = RepetitionDetector::default();
        tokens.for_each(|token| detector.push(&[token]));
        detector.has_repeated()
    }

    #[test]
    fn a_long_run_of_one_token_or_a_short_cycle_is_a_repetition() {
        for period in 1..=4 {
            assert!(repeats((0..40).map(|index| index % period)), "a cycle of {period}");
        }
    }

    #[test]
    fn short_runs_and_long_cycles_are_none() {
        assert!(!repeats((0..1000).map(|index| index / 30)));
        assert!(!repeats((0..1000).map(|index| index % 5)));
    }
}
