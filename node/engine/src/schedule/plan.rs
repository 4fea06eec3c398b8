//! Chunked prefill: divides the token budget of the next step between decoding sequences and prompt chunks. Pure.

use crate::compute::Limits;

/// Most responses are shorter, and most requests allow far more.
const RESERVED_TOKENS: usize = 2048;

/// Limits of one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Maximum running sequences.
    pub sequences: usize,
    /// Maximum tokens of a step.
    pub max_batched_tokens: usize,
    /// Maximum prompt rows of a step in which other sequences generate. It limits the time between their tokens.
    pub prefill_rows: usize,
    /// Maximum tokens of a response for which admission reserves memory.
    pub reserved_tokens: usize,
}

impl Budget {
    /// Creates a budget within the compute limits; every value is at least 1.
    ///
    /// One row of each step is reserved for prompts, so that they always make progress.
    pub fn new(limits: Limits, sequences: usize, prefill_rows: usize) -> Self {
        let rows = limits.max_batched_tokens.max(1);
        let max_sequences = (rows - 1).min(limits.logit_rows).max(1);
        Self {
            sequences: sequences.clamp(1, max_sequences),
            max_batched_tokens: rows,
            prefill_rows: prefill_rows.clamp(1, rows),
            reserved_tokens: RESERVED_TOKENS,
        }
    }
}

/// The rows of one sequence in a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span<K> {
    /// The sequence.
    pub(super) key: K,
    /// The number of its next rows.
    pub(super) rows: usize,
    /// Whether they include its last token, so that the next one can be sampled.
    pub(super) complete: bool,
}

/// Plans the rows of a step. `pending` lists the sequences in order, each with its number of rows to compute.
///
/// All generating sequences, those with one pending row, get it. The others share the remaining rows in order.
pub(super) fn plan<K: Copy>(pending: &[(K, usize)], budget: Budget) -> Vec<Span<K>> {
    let mut spans: Vec<Span<K>> = pending
        .iter()
        .filter(|(_, rows)| *rows == 1)
        .take(budget.max_batched_tokens)
        .map(|&(key, rows)| Span { key, rows, complete: true })
        .collect();

    let mut remaining = budget.max_batched_tokens - spans.len();
    if !spans.is_empty() {
        remaining = remaining.min(budget.prefill_rows);
    }

    for &(key, pending_rows) in pending.iter().filter(|(_, rows)| *rows > 1) {
        let rows = pending_rows.min(remaining);
        if rows == 0 {
            break;
        }
        remaining -= rows;
        spans.push(Span { key, rows, complete: rows == pending_rows });
    }

    spans
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BUDGET: Budget =
        Budget { sequences: 8, max_batched_tokens: 16, prefill_rows: 4, reserved_tokens: RESERVED_TOKENS };

    #[test]
    fn a_long_prompt_leaves_room_for_those_who_generate() {
        let spans = plan(&[('a', 100), ('b', 1), ('c', 1)], BUDGET);
        let rows: Vec<_> = spans.iter().map(|span| (span.key, span.rows, span.complete)).collect();
        assert_eq!(rows, [('b', 1, true), ('c', 1, true), ('a', 4, false)]);
    }

    #[test]
    fn a_prompt_alone_takes_the_whole_step() {
        let spans = plan(&[('a', 10), ('b', 10)], BUDGET);
        let rows: Vec<_> = spans.iter().map(|span| (span.key, span.rows, span.complete)).collect();
        assert_eq!(rows, [('a', 10, true), ('b', 6, false)]);
    }

    #[test]
    fn a_budget_stays_within_the_limits() {
        let limits = Limits { max_batched_tokens: 8, logit_rows: 64, pages: 1 };
        assert_eq!(
            Budget::new(limits, 100, 100),
            Budget { sequences: 7, max_batched_tokens: 8, prefill_rows: 8, ..BUDGET }
        );

        let least = Limits { max_batched_tokens: 1, logit_rows: 1, pages: 1 };
        assert_eq!(
            Budget::new(least, 0, 0),
            Budget { sequences: 1, max_batched_tokens: 1, prefill_rows: 1, ..BUDGET }
        );
    }

    proptest! {
        #[test]
        fn every_step_makes_progress_within_its_budget(
            rows in 2_usize..40,
            prefill_rows in 1_usize..40,
            pending in prop::collection::vec(1_usize..60, 1..30),
        ) {
            let limits = Limits { max_batched_tokens: rows, logit_rows: rows, pages: 1 };
            let budget = Budget::new(limits, usize::MAX, prefill_rows);
            let pending: Vec<_> = pending.into_iter().take(budget.sequences).enumerate().collect();
            let spans = plan(&pending, budget);
            let generating = pending.iter().filter(|(_, rows)| *rows == 1).count();
            let prefill: usize = spans.iter().skip(generating).map(|span| span.rows).sum();

            prop_assert!(spans.iter().take(generating).all(|s| s.rows == 1));
            prop_assert!(generating + prefill <= budget.max_batched_tokens);
            prop_assert!(generating == 0 || prefill <= budget.prefill_rows);
            prop_assert_eq!(prefill > 0, generating < pending.len(), "prompts always make progress");

            for span in &spans {
                prop_assert_eq!(span.complete, span.rows == pending[span.key].1);
            }
        }
    }
}
