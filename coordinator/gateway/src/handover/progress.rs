//! The counts of pending, warm and cold conversations that a gateway reports to one stopping replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::HandoverProgress;
use helixflow_proto::v1::Usage;
use tokio::time::Instant;

/// How long the final counts are sent again and again, in case a report is lost.
const REPETITION: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ReplicaProgress {
    /// The counts of each conversation, by its id. Exactly one of `pending`, `warm` and `cold` is 1.
    conversations: BTreeMap<u64, HandoverProgress>,
    last_report: Option<Report>,
}

struct Report {
    counts: HandoverProgress,
    /// When these counts were first reported.
    since: Instant,
}

impl ReplicaProgress {
    /// Counts a conversation that is still at the replica. A warm one stays warm, although its newer turns have yet to follow.
    pub(super) fn add(&mut self, id: u64) {
        let pending = HandoverProgress { pending: 1, ..HandoverProgress::default() };
        self.conversations.entry(id).or_insert(pending);
    }

    pub(super) fn record_warm(&mut self, id: u64, usage: &Usage) {
        let Some(counts) = self.conversations.get_mut(&id) else { return };

        // A conversation that grows is warmed up again. Its length is that of the last warm-up, and the computed tokens add up.
        let tokens = u64::from(usage.prompt_tokens);
        let newly_computed = tokens.saturating_sub(usage.cached_tokens.into());
        let computed_tokens = (counts.computed_tokens + newly_computed).min(tokens);

        *counts = HandoverProgress { pending: 0, warm: 1, cold: 0, tokens, computed_tokens };
    }

    /// Ends the wait for every pending conversation that is not among the `unfinished` ones.
    pub(super) fn settle(&mut self, unfinished: &BTreeSet<u64>, live: &BTreeSet<u64>) {
        // A conversation that ended before it moved has lost nothing, so it does not count at all.
        self.conversations.retain(|id, counts| counts.pending == 0 || live.contains(id));

        // The others will compute their prompts again, and count as cold.
        for (id, counts) in &mut self.conversations {
            if !unfinished.contains(id) {
                *counts = counts.ended();
            }
        }
    }

    /// Returns the counts to send now, or `None` once the node must have heard that nothing is pending.
    pub(super) fn report(&mut self, now: Instant) -> Option<HandoverProgress> {
        let counts =
            self.conversations.values().copied().fold(HandoverProgress::default(), HandoverProgress::plus);

        let since = match &self.last_report {
            Some(report) if report.counts == counts => report.since,
            _ => now,
        };
        self.last_report = Some(Report { counts, since });

        let is_due = counts.pending > 0 || now < since + REPETITION;
        is_due.then_some(counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_conversation_counts_once_and_one_that_has_ended_not_at_all() {
        let mut tally = ReplicaProgress::default();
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
