//! Prompt log-probabilities: the first choice of such a request computes the logits of every prompt row, without the prefix cache.

use super::event::{RequestEvent, SinkResponse};
use super::plan::Span;
use super::scheduler::{Deliver, Scheduler};
use super::sequence::SequenceKey;
use crate::sampling::{Logprobs, SampledToken};

impl Scheduler {
    /// Returns whether the sequence still has prompt tokens to score.
    pub(super) fn is_scoring(&self, key: SequenceKey) -> bool {
        key == key.leader() && self.requests.get(&key.request).is_some_and(|request| request.scored.is_some())
    }

    /// Shortens the spans that score a prompt, so that the step has at most `logit_rows` rows with logits.
    pub(super) fn limit_scored_rows(&self, spans: &mut [Span<SequenceKey>], logit_rows: usize) {
        let mut spare = logit_rows.saturating_sub(spans.len());
        for span in spans.iter_mut().filter(|span| self.is_scoring(span.key)) {
            let rows = span.rows.min(spare + 1);
            spare -= rows - 1;
            *span = Span { key: span.key, rows, complete: span.complete && rows == span.rows };
        }
    }

    /// Scores the next prompt token with the logits of the row before it.
    pub(super) fn score(&mut self, key: SequenceKey, logits: &[f32]) -> Option<()> {
        let request = self.requests.get_mut(&key.request)?;
        let running = self.running.get(&key)?;
        let scored = request.scored.as_mut()?;
        let alternatives = request.sampling.prompt_logprobs?;
        let token = *running.history.tokens().get(scored.len())?;
        scored.push(SampledToken {
            token,
            logprobs: Some(Logprobs::new(logits, token, alternatives as usize)),
        });

        Some(())
    }

    /// Sends the scores of a sequence whose prompt is computed, if it has any.
    pub(super) fn send_scores(&mut self, key: SequenceKey, deliver: Deliver<'_>) {
        let scored = self.requests.get_mut(&key.request).and_then(|request| request.scored.take());
        if scored.is_some_and(|scored| {
            deliver(key.request, RequestEvent::Prompt(scored)) == SinkResponse::Disconnected
        }) {
            self.cancel(key.request);
        }
    }
}
