//! Stream transcript: the output that a client has received, from which another replica resumes.

use std::collections::BTreeSet;

use helixflow_proto::convert::TextChecksum;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{
    AnswerPrefix, ChatDelta, ChatRenderer, GenerateResponse, ReceivedChoice, SentText, StreamStart,
    TokenChunk, TokenIds,
};

use crate::dispatch::client_request::ClientRequest;
use crate::request::error::RequestError;

/// The messages that a client has received. Their texts are kept only where an engine needs them to continue.
pub(crate) struct Transcript {
    start: StreamStart,
    choices: Vec<SentChoice>,
    ended: BTreeSet<u32>,
    /// The number of prompt tokens whose log-probabilities the client has.
    scored: usize,
    /// The number of replicas that the stream has left.
    moves: u32,
    /// The number of tokens that the current replica began with.
    replaying: u32,
    /// The same of replicas that the stream has left again, whose usage nobody learns.
    replayed: u32,
    /// The number of tokens before the first inexact continuation.
    other_numerics_from: Option<u32>,
    /// Whether attached engines continue the stream by prefill.
    allows_prefill: bool,
    /// Whether the text of a chat's answer must match a schema.
    has_answer_schema: bool,
    /// The numerics class of the current replica.
    numerics_class: String,
    /// Whether the current replica has an attached engine.
    is_attached: bool,
}

#[derive(Clone, Default)]
struct SentChoice {
    tokens: Vec<u32>,
    /// The length of the text in bytes.
    text: u64,
    /// The hash of the text of an engine that parses the answer; `None` if another coordinator has sent a part of it.
    checksum: Option<TextChecksum>,
    /// The part of such an answer that the next engine can prefill.
    prefix: AnswerPrefix,
    is_prefix_complete: bool,
}

impl SentChoice {
    /// Adds a chunk of an engine that parses the answer, and cuts off what was sent before. Returns whether anything is left.
    fn add_trimmed(&mut self, chunk: &mut TokenChunk) -> Result<bool, RequestError> {
        let rest = std::mem::take(chunk).after(self.tokens.len(), self.text);
        *chunk = rest.ok_or_else(|| differs("its text does not follow the text that was sent"))?;
        let is_new = self.add(chunk)?;
        self.checksum = self.checksum.map(|checksum| checksum.with(chunk.text.as_bytes()));
        Ok(is_new)
    }

    /// Extends the prefix by the chunk that was added last.
    fn extend_prefix(&mut self, deltas: &[ChatDelta], has_schema: bool) {
        let kinds = || deltas.iter().filter_map(|delta| delta.kind.as_ref());
        let is_free =
            |kind: &Kind| matches!((kind, has_schema), (Kind::Reasoning(_), _) | (Kind::Text(_), false));
        self.is_prefix_complete |= !kinds().all(is_free);

        let Some(checksum) = self.checksum.filter(|_| !self.is_prefix_complete && !deltas.is_empty()) else {
            return;
        };

        let prefix = &mut self.prefix;
        prefix.tokens = u32::try_from(self.tokens.len()).unwrap_or(u32::MAX);
        prefix.bytes = self.text;
        prefix.checksum = checksum.0;
        prefix.content.extend(kinds().filter_map(|kind| match kind {
            Kind::Text(text) => Some(text.as_str()),
            _ => None,
        }));
    }

    /// Adds a chunk. Returns false if it was sent before.
    fn add(&mut self, chunk: &TokenChunk) -> Result<bool, RequestError> {
        let next = (chunk.index as usize).saturating_add(chunk.token_ids.len());
        let end = chunk.text_offset.saturating_add(chunk.text.len() as u64);
        if next <= self.tokens.len() && end <= self.text {
            return Ok(false);
        }

        let follows = chunk.token_ids.is_empty() || chunk.index as usize == self.tokens.len();
        if !follows || chunk.text_offset != self.text {
            return Err(differs("its tokens do not follow those that were sent"));
        }

        self.tokens.extend_from_slice(&chunk.token_ids);
        self.text = end;
        Ok(true)
    }
}

impl Transcript {
    pub(crate) fn new(choices: u32) -> Self {
        Self {
            start: StreamStart::default(),
            choices: vec![
                SentChoice { checksum: Some(TextChecksum::default()), ..SentChoice::default() };
                choices as usize
            ],
            ended: BTreeSet::new(),
            scored: 0,
            moves: 0,
            replaying: 0,
            replayed: 0,
            other_numerics_from: None,
            allows_prefill: false,
            has_answer_schema: false,
            numerics_class: String::new(),
            is_attached: false,
        }
    }

    /// Returns the transcript of a stream that began at another coordinator.
    pub(crate) fn resumed(start: StreamStart, choices: Vec<ReceivedChoice>) -> Self {
        let ended = (0..).zip(&choices).filter(|(_, choice)| choice.has_ended()).map(|(number, _)| number);
        let ended = ended.collect();
        let sent = |choice: ReceivedChoice| SentChoice {
            tokens: choice.token_ids,
            text: choice.text_bytes,
            ..SentChoice::default()
        };

        let choices = choices.into_iter().map(sent).collect();
        let numerics_class = start.numerics_class.clone();
        let is_attached = start.is_attached;
        let mut transcript = Self { start, choices, ended, numerics_class, is_attached, ..Self::new(0) };
        transcript.record_move(transcript.sent_tokens());
        transcript
    }

    /// Prepares it for continuations by prefill, if the request allows them.
    pub(crate) fn for_request(self, request: &ClientRequest) -> Self {
        let message = &request.message;
        let has_answer_schema = !message.json_schema.is_empty() && !message.schema_is_for_calls;
        Self { allows_prefill: request.after_loss.failover.allows_prefill(), has_answer_schema, ..self }
    }

    /// Whether the client has the first message.
    pub(crate) const fn is_begun(&self) -> bool {
        !self.start.stream_id.is_empty()
    }

    /// Adds the next message of a replica. Returns it unless the client has it already.
    pub(crate) fn add(
        &mut self,
        mut message: GenerateResponse,
    ) -> Result<Option<GenerateResponse>, RequestError> {
        let is_new = match &mut message.event {
            // A node tells with an empty message that it still works.
            None => false,
            Some(Event::Start(start)) => self.begin(start)?,
            Some(Event::Chunk(chunk)) if !chunk.prompt_logprobs.is_empty() => self.add_scores(chunk),
            Some(Event::Chunk(chunk)) => self.add_chunk(chunk)?,
            Some(Event::ChoiceEnd(end)) => {
                end.other_numerics_from = self.other_numerics_from;
                self.ended.insert(end.choice)
            }
            Some(Event::End(end)) => {
                if let Some(usage) = end.usage.as_mut().filter(|_| self.moves > 0) {
                    usage.generated_tokens = self.sent_tokens();
                    usage.replayed_tokens = usage.replayed_tokens.saturating_add(self.replayed);
                    usage.other_numerics_from = self.other_numerics_from;
                }
                true
            }
        };
        Ok(is_new.then_some(message))
    }

    fn add_chunk(&mut self, chunk: &mut TokenChunk) -> Result<bool, RequestError> {
        let choice = self.choices.get_mut(chunk.choice as usize);
        let choice = choice.ok_or_else(|| differs("it sends a choice that was not requested"))?;

        // A replica of another numerics class may not end the choice where the earlier one did.
        if self.ended.contains(&chunk.choice) {
            return Ok(false);
        }
        if self.start.renderer() != ChatRenderer::Engine {
            return choice.add(chunk);
        }

        let is_new = choice.add_trimmed(chunk)?;
        if self.allows_prefill {
            choice.extend_prefix(&chunk.deltas, self.has_answer_schema);
        }

        Ok(is_new)
    }

    /// Returns false for prompt log-probabilities that an earlier replica has sent. All nodes divide them into the same chunks.
    const fn add_scores(&mut self, chunk: &TokenChunk) -> bool {
        let is_new = chunk.prompt_index as usize == self.scored;
        if is_new {
            self.scored += chunk.prompt_logprobs.len();
        }
        is_new
    }

    fn begin(&mut self, start: &StreamStart) -> Result<bool, RequestError> {
        self.numerics_class.clone_from(&start.numerics_class);
        self.is_attached = start.is_attached;
        if self.moves == 0 {
            self.start = start.clone();
            return Ok(true);
        }

        if start.renderer != self.start.renderer {
            return Err(differs("it renders the chat differently"));
        }
        if start.prompt_hash != self.start.prompt_hash {
            return Err(differs("it tokenizes the prompt differently"));
        }

        let is_prefilled = self.allows_prefill && start.is_attached && self.replaying > 0;
        if is_prefilled || start.numerics_class != self.start.numerics_class {
            self.other_numerics_from.get_or_insert(self.replaying);
        }

        Ok(false)
    }

    /// Records that the stream goes on at another replica, which computes this many tokens again.
    pub(crate) fn record_move(&mut self, replaying: u32) {
        self.moves = self.moves.saturating_add(1);
        // Two replicas have computed what was sent since the current one began.
        let twice = self.sent_tokens().saturating_sub(replaying);
        let earlier = std::mem::replace(&mut self.replaying, replaying);
        self.replayed = self.replayed.saturating_add(earlier).saturating_add(twice);
    }

    /// The choices that have ended.
    pub(crate) fn ended(&self) -> impl Iterator<Item = u32> {
        self.ended.iter().copied()
    }

    /// Whether the current replica has an attached engine.
    pub(crate) const fn is_attached(&self) -> bool {
        self.is_attached
    }

    /// The number of tokens before the first inexact continuation, if there was one.
    pub(crate) const fn other_numerics_from(&self) -> Option<u32> {
        self.other_numerics_from
    }

    /// The numerics class of the latest tokens.
    pub(crate) fn numerics_class(&self) -> &str {
        &self.numerics_class
    }

    /// The first message.
    pub(crate) const fn start(&self) -> &StreamStart {
        &self.start
    }

    /// The tokens of each choice.
    pub(crate) fn generated(&self) -> Vec<TokenIds> {
        self.choices.iter().map(|choice| TokenIds { ids: choice.tokens.clone() }).collect()
    }

    /// The text of each choice, if an engine parses the answer.
    pub(crate) fn sent_text(&self) -> Vec<SentText> {
        let choices = self.choices.iter().filter(|_| self.start.renderer() == ChatRenderer::Engine);
        choices
            .map(|choice| SentText {
                bytes: choice.text,
                checksum: choice.checksum.map(|checksum| checksum.0),
                prefix: (choice.prefix.tokens > 0).then(|| choice.prefix.clone()),
            })
            .collect()
    }

    /// Whether it has more than the first message.
    pub(crate) fn has_output(&self) -> bool {
        let is_sent = |choice: &SentChoice| !choice.tokens.is_empty() || choice.text > 0;
        self.scored > 0 || !self.ended.is_empty() || self.choices.iter().any(is_sent)
    }

    /// The number of tokens of all choices.
    pub(crate) fn sent_tokens(&self) -> u32 {
        let tokens = self.choices.iter().map(|choice| choice.tokens.len()).sum::<usize>();
        u32::try_from(tokens).unwrap_or(u32::MAX)
    }
}

/// The error of a stream that another replica continues differently.
fn differs(how: &str) -> RequestError {
    let text = format!("another replica cannot continue the stream: {how}; send the request again");
    RequestError::new(Reason::CannotResume, text)
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{ChoiceEnd, StreamEnd, ToolCallStart, Usage};

    use super::*;

    fn message(event: Event) -> GenerateResponse {
        GenerateResponse { event: Some(event) }
    }

    fn start(prompt_hash: u8) -> GenerateResponse {
        message(Event::Start(StreamStart { prompt_hash: vec![prompt_hash], ..Default::default() }))
    }

    fn chunk(index: u32, token_ids: &[u32], text_offset: u64, text: &str) -> GenerateResponse {
        let token_ids = token_ids.to_vec();
        message(Event::Chunk(TokenChunk {
            index,
            token_ids,
            text_offset,
            text: text.to_owned(),
            ..Default::default()
        }))
    }

    fn end(generated_tokens: u32, replayed_tokens: u32) -> GenerateResponse {
        let usage = Usage { generated_tokens, replayed_tokens, ..Default::default() };
        message(Event::End(StreamEnd { usage: Some(usage) }))
    }

    #[test]
    fn prompt_logprobs_that_another_replica_repeats_are_dropped() {
        let mut transcript = Transcript::new(1);
        let mut is_new = |prompt_index| {
            let chunk = TokenChunk {
                prompt_index,
                prompt_logprobs: vec![Default::default(); 2],
                ..Default::default()
            };
            transcript.add(message(Event::Chunk(chunk))).unwrap().is_some()
        };
        assert_eq!([0, 2, 0, 2, 4].map(&mut is_new), [true, true, false, false, true]);
    }

    #[test]
    fn a_client_gets_each_message_once_whichever_replica_sends_it() {
        let mut transcript = Transcript::new(1);
        let ended = || message(Event::ChoiceEnd(ChoiceEnd::default()));
        let mut is_new = |message| transcript.add(message).expect("a message that follows").is_some();
        assert!(is_new(start(1)) && is_new(chunk(0, &[5], 0, "a")) && is_new(chunk(1, &[6, 7], 1, "bc")));

        transcript.record_move(1);
        let mut is_new = |message| transcript.add(message).expect("a message that follows").is_some();
        assert!(
            !is_new(GenerateResponse::default()) && !is_new(start(1)) && !is_new(chunk(1, &[6, 7], 1, "bc"))
        );

        // Text that was held back comes without a token.
        assert!(
            is_new(chunk(3, &[8], 3, ""))
                && is_new(chunk(3, &[], 3, "d"))
                && is_new(ended())
                && !is_new(ended())
        );
        assert_eq!(transcript.generated(), [TokenIds { ids: vec![5, 6, 7, 8] }]);
    }

    #[test]
    fn a_chunk_of_an_engine_that_overlaps_what_was_sent_is_trimmed() {
        let mut transcript = Transcript::new(1);
        let start = message(Event::Start(StreamStart {
            renderer: ChatRenderer::Engine.into(),
            ..Default::default()
        }));
        for message in [start, chunk(0, &[5, 6], 0, "ab")] {
            transcript.add(message).unwrap();
        }

        transcript.record_move(1);
        assert_eq!(transcript.add(chunk(1, &[6], 1, "b")).unwrap(), None);
        assert_eq!(transcript.add(chunk(1, &[6, 7], 1, "bc")).unwrap(), Some(chunk(2, &[7], 2, "c")));
        assert_eq!(
            transcript.sent_text(),
            [SentText { bytes: 3, checksum: Some(TextChecksum::default().with(b"abc").0), prefix: None }]
        );
        assert!(transcript.add(message(Event::Start(StreamStart::default()))).is_err(), "another renderer");
    }

    #[test]
    fn the_prefix_of_a_parsed_answer_ends_before_its_call_and_before_text_under_a_schema() {
        let call = Kind::Call(ToolCallStart { name: "f".to_owned(), ..Default::default() });
        let kinds =
            [Kind::Reasoning("r".to_owned()), Kind::Text("t".to_owned()), call, Kind::Text("u".to_owned())];
        for (has_answer_schema, text, content) in [(false, "rt", "t"), (true, "r", "")] {
            let mut transcript = Transcript { allows_prefill: true, has_answer_schema, ..Transcript::new(1) };
            transcript.start.renderer = ChatRenderer::Engine.into();

            for (index, delta) in (0..).zip(kinds.clone().map(ChatDelta::from)) {
                let text = delta.text().to_owned();
                let token_ids = vec![5];
                let chunk = TokenChunk {
                    index,
                    text_offset: index.into(),
                    token_ids,
                    text,
                    deltas: vec![delta],
                    ..Default::default()
                };
                transcript.add(message(Event::Chunk(chunk))).unwrap();
            }

            let expected = AnswerPrefix {
                tokens: text.len() as u32,
                bytes: text.len() as u64,
                checksum: TextChecksum::default().with(text.as_bytes()).0,
                content: content.to_owned(),
            };
            assert_eq!(transcript.sent_text()[0].prefix, Some(expected));
        }
    }

    #[test]
    fn a_choice_that_has_ended_gets_no_more_tokens() {
        let ended =
            ReceivedChoice { token_ids: vec![5], text_bytes: 1, has_ended: Some(true), ..Default::default() };
        let mut transcript = Transcript::resumed(StreamStart::default(), vec![ended]);
        assert_eq!(transcript.add(chunk(1, &[6], 1, "b")).unwrap(), None);
    }

    #[test]
    fn text_that_another_coordinator_has_sent_is_not_sent_again() {
        let choice = ReceivedChoice { token_ids: vec![5], text_bytes: 2, ..Default::default() };
        let mut transcript = Transcript::resumed(StreamStart::default(), vec![choice]);
        // The text that was held back at the end of a choice comes without a token.
        assert_eq!(transcript.add(chunk(1, &[], 1, "b")).expect("a message that follows"), None);
        assert!(transcript.add(chunk(1, &[6], 2, "c")).expect("a message that follows").is_some());
    }

    #[test]
    fn tokens_count_once_and_those_of_every_replay_apart() {
        let mut transcript = Transcript::new(1);
        for message in [start(1), chunk(0, &[5, 6], 0, "ab")] {
            transcript.add(message).expect("a message that follows");
        }

        transcript.record_move(2);
        transcript.record_move(2);
        let last = transcript.add(end(3, 1)).expect("an end");
        assert_eq!(last, Some(end(2, 3)));
    }

    #[test]
    fn a_replica_that_would_continue_otherwise_is_refused() {
        for wrong in [start(2), chunk(2, &[9], 1, "b"), chunk(1, &[9], 2, "b"), chunk(0, &[5, 6], 0, "ab")] {
            let mut transcript = Transcript::new(1);
            for message in [start(1), chunk(0, &[5], 0, "a")] {
                transcript.add(message).expect("a message that follows");
            }

            transcript.record_move(1);
            let refused = transcript.add(wrong).expect_err("a refusal");
            assert_eq!(refused.reason, Reason::CannotResume);
        }
    }
}
