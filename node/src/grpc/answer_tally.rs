//! Follows the first choice of an answer for its tool calls, its time per token and its repetitions. The leader judges a canary by the
//! first two, and checks a replica whose answers look suspicious.

use std::time::Duration;

use helixflow_model::{RepetitionDetector, RequestCounts};
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{ChatDelta, FinishReason};

/// The time per token of a shorter answer is mostly noise.
const MIN_TIMED_TOKENS: u32 = 8;

/// The tool calls and token times of an answer so far.
#[derive(Default)]
pub(super) struct AnswerTally {
    has_call: bool,
    has_broken_call: bool,
    has_token: bool,
    /// The tokens after the first chunk, and the time for which the stream has waited for them.
    tokens: u32,
    waited: Duration,
    repetition: RepetitionDetector,
}

impl AnswerTally {
    /// Records an event that the stream has waited for. Returns the answer's counts at its end, and a repetition at once, since
    /// such an answer may go on for minutes.
    pub(super) fn record(&mut self, event: &Event, waited: Duration) -> Option<RequestCounts> {
        self.waited += if self.has_token { waited } else { Duration::ZERO };
        match event {
            Event::Chunk(chunk) if chunk.choice == 0 => {
                self.read(&chunk.deltas);
                self.tokens += if self.has_token { chunk.token_ids.len() as u32 } else { 0 };
                self.has_token |= !chunk.token_ids.is_empty();

                let had_repeated = self.repetition.has_repeated();
                self.repetition.push(&chunk.token_ids);
                (self.repetition.has_repeated() && !had_repeated)
                    .then(|| RequestCounts { repetitive: 1, ..RequestCounts::default() })
            }
            Event::ChoiceEnd(end) if end.choice == 0 => {
                self.read(&end.deltas);

                // A limit or a stop string of the client says nothing about the model's calls.
                let has_call = self.has_call && end.reason() != FinishReason::Length && end.stop.is_empty();
                let calls = RequestCounts {
                    tool_calls: has_call.into(),
                    broken_tool_calls: (has_call && self.has_broken_call).into(),
                    ..RequestCounts::default()
                };

                let is_timed = self.tokens >= MIN_TIMED_TOKENS;
                Some(if is_timed {
                    calls.plus(RequestCounts::timing(self.waited / self.tokens))
                } else {
                    calls
                })
            }
            _ => None,
        }
    }

    fn read(&mut self, deltas: &[ChatDelta]) {
        for delta in deltas {
            self.has_call |= matches!(delta.kind, Some(Kind::Call(_)));
            self.has_broken_call |= matches!(delta.kind, Some(Kind::MalformedCall(_)));
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{ChoiceEnd, TokenChunk, ToolCallStart};

    use super::*;

    fn tally(kinds: &[Kind], reason: FinishReason, stop: &str) -> RequestCounts {
        let mut tally = AnswerTally::default();
        for (index, kind) in kinds.iter().enumerate() {
            let chunk =
                TokenChunk { token_ids: vec![1; 4], deltas: vec![kind.clone().into()], ..Default::default() };
            let waited = if index == 0 { Duration::from_secs(90) } else { Duration::from_millis(80) };
            assert_eq!(tally.record(&Event::Chunk(chunk), waited), None);
        }

        let end = ChoiceEnd { reason: reason.into(), stop: stop.to_owned(), ..Default::default() };
        tally.record(&Event::ChoiceEnd(end), Duration::ZERO).unwrap()
    }

    #[test]
    fn calls_that_a_limit_or_a_stop_string_has_cut_off_do_not_count() {
        let call = Kind::Call(ToolCallStart::default());
        let broken = Kind::MalformedCall(true);
        for (kinds, reason, stop, expected) in [
            (vec![Kind::Text("a".to_owned())], FinishReason::EndOfSequence, "", (0, 0)),
            (vec![call.clone(), call.clone()], FinishReason::EndOfSequence, "", (1, 0)),
            (vec![call.clone(), broken.clone()], FinishReason::EndOfSequence, "", (1, 1)),
            (vec![call.clone(), broken.clone()], FinishReason::Length, "", (0, 0)),
            (vec![call, broken], FinishReason::Stop, "}", (0, 0)),
        ] {
            let counts = tally(&kinds, reason, stop);
            assert_eq!(
                (counts.tool_calls, counts.broken_tool_calls, counts.timed),
                (expected.0, expected.1, 0)
            );
        }
    }

    #[test]
    fn a_repetitive_answer_counts_once_and_before_its_end() {
        let mut tally = AnswerTally::default();
        let chunk = Event::Chunk(TokenChunk { token_ids: vec![0; 10], ..Default::default() });

        let counts: Vec<_> = (0..100).filter_map(|_| tally.record(&chunk, Duration::ZERO)).collect();
        assert_eq!(counts, [RequestCounts { repetitive: 1, ..RequestCounts::default() }]);
    }

    #[test]
    fn the_wait_for_the_first_token_is_no_part_of_the_time_per_token() {
        let counts = tally(&vec![Kind::Text("a".to_owned()); 3], FinishReason::Length, "");
        assert_eq!(counts, RequestCounts::timing(Duration::from_millis(20)));
    }
}
