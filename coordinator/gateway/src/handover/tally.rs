//! The outcome of each conversation in the handover of one replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::HandoverProgress;
use helixflow_proto::v1::Usage;
use tokio::time::Instant;

/// The last progress is repeated for this long, in case an update is lost.
const REPETITION: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Tally {
    /// Each conversation counts as one: pending, warm or cold.
    outcomes: BTreeMap<u64, HandoverProgress>,
    /// The last reported progress, and when it changed.
    reported: Option<(HandoverProgress, Instant)>,
}

impl Tally {
    /// Counts a conversation that is still at the replica. One that is warm stays so, although its newer turns have to follow.
    pub(super) fn add(&mut self, id: u64) {
        self.outcomes.entry(id).or_insert(HandoverProgress { pending: 1, ..HandoverProgress::default() });
    }

    pub(super) fn record_warm(&mut self, id: u64, usage: &Usage) {
        let Some(outcome) = self.outcomes.get_mut(&id) else { return };
        let tokens = u64::from(usage.prompt_tokens);
        let computed = outcome.computed_tokens + tokens.saturating_sub(usage.cached_tokens.into());
        *outcome =
            HandoverProgress { pending: 0, warm: 1, cold: 0, tokens, computed_tokens: computed.min(tokens) };
    }

    /// Ends the wait for the conversations that are no longer `pending`. They count as cold, unless they are no longer `kept` either.
    pub(super) fn settle(&mut self, pending: &BTreeSet<u64>, kept: &BTreeSet<u64>) {
        self.outcomes.retain(|id, outcome| outcome.pending == 0 || kept.contains(id));
        self.outcomes
            .iter_mut()
            .filter(|(id, _)| !pending.contains(id))
            .for_each(|(_, outcome)| *outcome = outcome.ended());
    }

    /// Returns the progress, unless the node knows that the handover has ended.
    pub(super) fn report(&mut self, now: Instant) -> Option<HandoverProgress> {
        let progress =
            self.outcomes.values().copied().fold(HandoverProgress::default(), HandoverProgress::plus);
        self.reported.take_if(|(before, _)| *before != progress);
        let (_, changed) = self.reported.get_or_insert((progress, now));
        (progress.pending > 0 || now < *changed + REPETITION).then_some(progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_conversation_counts_once_and_one_that_has_ended_not_at_all() {
        let mut tally = Tally::default();
        let now = Instant::now();
        (1..=4).for_each(|id| tally.add(id));

        for (prompt_tokens, cached_tokens) in [(1000, 600), (1100, 1000)] {
            tally.record_warm(1, &Usage { prompt_tokens, cached_tokens, ..Usage::default() });
            tally.add(1);
        }

        tally.settle(&[2].into(), &[1, 2, 3].into());
        let expected = HandoverProgress { pending: 1, warm: 1, cold: 1, tokens: 1100, computed_tokens: 500 };
        assert_eq!([now, now + REPETITION].map(|time| tally.report(time)), [Some(expected); 2]);

        tally.settle(&[].into(), &[2].into());
        assert_eq!(
            [2, 3].map(|times| tally.report(now + REPETITION * times)),
            [Some(expected.ended()), None]
        );
    }
}
