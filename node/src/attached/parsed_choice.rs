//! One choice of a chat whose answer the engine parses. Pure.
//!
//! A choice that another replica has begun is generated again from the start. Its tokens and its text must match what the client has.

use helixflow_model::{FinishReason, TokenId};
use helixflow_proto::convert::TextChecksum;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::{self, ChatDelta, ChoiceEnd, SentText, TokenChunk, ToolCallStart};
use serde::de::IgnoredAny;

use super::dialect::chat::{CallDelta, ChatChoice, ChatUsage, Delta, TokenLogprob};
use super::error::EngineError;

/// Turns the engine's events into chunks.
#[derive(Default)]
pub(super) struct ParsedChoice {
    number: u32,
    /// What the client has already.
    generated: Vec<TokenId>,
    sent: SentText,
    /// The tokens and the bytes of text that the engine has sent.
    tokens: usize,
    bytes: u64,
    /// The hash of the text up to the end of what the client has.
    checksum: TextChecksum,
    calls: u32,
    /// The engine's index of the latest call, and its arguments so far.
    call: Option<(Option<i64>, String)>,
    /// What the engine has reported last.
    pub(super) usage: ChatUsage,
    /// With the stop string.
    finish: Option<(FinishReason, String)>,
}

impl ParsedChoice {
    pub(super) fn new(number: u32, generated: Vec<TokenId>, sent: SentText) -> Self {
        Self { number, generated, sent, ..Self::default() }
    }

    /// Returns the number of tokens that the engine has sent.
    pub(super) const fn tokens(&self) -> usize {
        self.tokens
    }

    /// Adds an event. Returns what the client does not have yet.
    pub(super) fn push(&mut self, mut event: ChatChoice) -> Result<Option<TokenChunk>, EngineError> {
        if let Some(reason) = event.finish()? {
            self.finish = Some((reason, event.stop_reason.as_str().unwrap_or_default().to_owned()));
        }
        let deltas = self.deltas(std::mem::take(&mut event.delta));
        let text: String = deltas.iter().map(ChatDelta::text).collect();
        let stand_in = (!text.is_empty()).then(|| TextChecksum::default().with(text.as_bytes()).0 as u32);
        let token_ids = event.token_ids.take().unwrap_or_else(|| Vec::from_iter(stand_in));
        let ids = token_ids.iter().copied().chain(std::iter::repeat(0));
        let chunk = TokenChunk {
            choice: self.number,
            index: u32::try_from(self.tokens).unwrap_or(u32::MAX),
            text_offset: self.bytes,
            logprobs: event.logprobs().iter().zip(ids).map(|(all, id)| logprobs(all, id)).collect(),
            token_ids,
            text,
            deltas,
            ..TokenChunk::default()
        };
        self.compare(&chunk)?;
        let chunk = chunk.after(self.generated.len(), self.sent.bytes).ok_or_else(|| self.differs())?;
        Ok(Some(chunk).filter(|chunk| !chunk.token_ids.is_empty() || !chunk.text.is_empty()))
    }

    fn compare(&mut self, chunk: &TokenChunk) -> Result<(), EngineError> {
        for id in &chunk.token_ids {
            if self.generated.get(self.tokens).is_some_and(|earlier| earlier.0 != *id) {
                return Err(self.differs());
            }
            self.tokens += 1;
        }
        let old = self.sent.bytes.saturating_sub(self.bytes).min(chunk.text.len() as u64);
        self.checksum = self.checksum.with(&chunk.text.as_bytes()[..old as usize]);
        self.bytes += chunk.text.len() as u64;
        let is_other_text = self.sent.checksum.is_some_and(|checksum| checksum != self.checksum.0);
        if self.bytes >= self.sent.bytes && is_other_text { Err(self.differs()) } else { Ok(()) }
    }

    const fn differs(&self) -> EngineError {
        EngineError::Differs { position: self.tokens }
    }

    fn deltas(
        &mut self,
        Delta { content, reasoning, reasoning_content, tool_calls }: Delta,
    ) -> Vec<ChatDelta> {
        let mut kinds = Vec::from_iter(reasoning.or(reasoning_content).map(Kind::Reasoning));
        kinds.extend(content.map(Kind::Text));
        for CallDelta { index, function } in tool_calls.into_iter().flatten() {
            let function = function.unwrap_or_default();
            // Some parsers repeat the name with each part of the arguments.
            let is_new = self.call.as_ref().is_none_or(|(latest, _)| *latest != index || index.is_none());
            if let Some(name) = function.name.filter(|name| is_new && !name.is_empty()) {
                kinds.extend(self.missing_arguments());
                kinds.push(Kind::Call(ToolCallStart { index: self.calls, name, id: String::new() }));
                (self.calls, self.call) = (self.calls + 1, Some((index, String::new())));
            }
            if let Some(((_, all), part)) = self.call.as_mut().zip(function.arguments) {
                all.push_str(&part);
                kinds.push(Kind::Arguments(part));
            }
        }
        kinds.into_iter().map(ChatDelta::from).filter(|delta| !delta.text().is_empty()).collect()
    }

    /// Engines send no arguments for a tool without parameters.
    fn missing_arguments(&self) -> Option<Kind> {
        self.call
            .as_ref()
            .filter(|(_, arguments)| arguments.is_empty())
            .map(|_| Kind::Arguments("{}".to_owned()))
    }

    /// Ends the choice after the engine's last event.
    pub(super) fn end(&self) -> Result<ChoiceEnd, EngineError> {
        let (reason, stop) = self.finish.clone().ok_or_else(EngineError::unfinished)?;
        if self.tokens < self.generated.len() || self.bytes < self.sent.bytes {
            return Err(self.differs());
        }
        let kinds = match (&self.call, self.missing_arguments()) {
            (_, Some(empty)) if reason != FinishReason::Length => vec![empty],
            (Some((_, arguments)), _) if serde_json::from_str::<IgnoredAny>(arguments).is_err() => {
                vec![Kind::MalformedCall(true), Kind::Text(arguments.clone())]
            }
            _ => Vec::new(),
        };
        let deltas = kinds.into_iter().map(Into::into).collect();
        Ok(ChoiceEnd { choice: self.number, reason: v1::FinishReason::from(reason).into(), stop, deltas })
    }
}

/// The engine names the alternatives only by their text.
fn logprobs(all: &TokenLogprob, token_id: u32) -> v1::TokenLogprobs {
    let bytes = |one: &TokenLogprob| one.bytes.clone().unwrap_or_else(|| one.token.clone().into_bytes());
    let alternative = |one: &TokenLogprob| v1::TokenLogprob { token_id: 0, logprob: one.logprob };
    v1::TokenLogprobs {
        chosen: Some(v1::TokenLogprob { token_id, logprob: all.logprob }),
        alternatives: all.top_logprobs.iter().map(alternative).collect(),
        texts: std::iter::once(all).chain(&all.top_logprobs).map(bytes).collect(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop, proptest};
    use serde_json::{Value, json};

    use super::*;

    const ANSWER: &str = "a\u{e9}bc\u{1f600}defg";

    fn push(choice: &mut ParsedChoice, event: Value) -> Result<Option<TokenChunk>, EngineError> {
        choice.push(serde_json::from_value(event).unwrap())
    }

    /// Runs an answer of one token for each character, in events of these sizes.
    fn run(mut choice: ParsedChoice, answer: &str, sizes: &[usize]) -> Result<Vec<TokenChunk>, EngineError> {
        let (mut rest, mut chunks) = (answer.chars().zip(0_u32..).peekable(), Vec::new());
        for size in sizes.iter().cycle() {
            let (text, ids): (String, Vec<u32>) = rest.by_ref().take(*size).unzip();
            let finish = rest.peek().is_none().then_some("stop");
            chunks.extend(push(
                &mut choice,
                json!({ "delta": { "content": text }, "token_ids": ids, "finish_reason": finish }),
            )?);
            if finish.is_some() {
                break;
            }
        }
        choice.end().map(|_| chunks)
    }

    fn after(tokens: u32) -> (ParsedChoice, String) {
        let text: String = ANSWER.chars().take(tokens as usize).collect();
        let sent = SentText {
            bytes: text.len() as u64,
            checksum: Some(TextChecksum::default().with(text.as_bytes()).0),
        };
        (ParsedChoice::new(0, (0..tokens).map(TokenId).collect(), sent), text)
    }

    proptest! {
        #[test]
        fn a_repeated_answer_goes_on_exactly_wherever_its_events_end(sent in 0..=9_u32, sizes in prop::collection::vec(1..5_usize, 1..4)) {
            let (choice, text) = after(sent);
            let chunks = run(choice, ANSWER, &sizes).unwrap();
            assert_eq!(chunks.iter().flat_map(|chunk| &chunk.deltas).fold(text, |text, delta| text + delta.text()), ANSWER);
            assert!(chunks.into_iter().flat_map(|chunk| chunk.token_ids).eq(sent..9));
        }
    }

    #[test]
    fn the_same_tokens_with_another_text_or_fewer_tokens_are_refused() {
        for other in ["a\u{e9}Bcde", "a\u{e9}b"] {
            assert!(matches!(run(after(4).0, other, &[2]), Err(EngineError::Differs { .. })), "{other}");
        }
    }

    #[test]
    fn calls_get_their_own_numbers_and_valid_arguments() {
        let mut choice = ParsedChoice::default();
        let mut kinds = Vec::new();
        for (index, name, arguments, finish) in
            [(4, "f", "", None), (5, "g", "{\"a", None), (5, "g", "\":", Some("length"))]
        {
            let calls = json!([{ "index": index, "function": { "name": name, "arguments": arguments } }]);
            let chunk =
                push(&mut choice, json!({ "delta": { "tool_calls": calls }, "finish_reason": finish }))
                    .unwrap()
                    .unwrap();
            assert_eq!(chunk.token_ids.len(), 1, "an event without ids counts as a token");
            kinds.extend(
                chunk
                    .deltas
                    .into_iter()
                    .chain(choice.end().into_iter().flat_map(|end| end.deltas))
                    .filter_map(|delta| delta.kind),
            );
        }
        let call =
            |index, name: &str| Kind::Call(ToolCallStart { index, name: name.to_owned(), id: String::new() });
        let [empty, first, second] = ["{}", "{\"a", "\":"].map(|text| Kind::Arguments(text.to_owned()));
        let cut = [Kind::MalformedCall(true), Kind::Text("{\"a\":".to_owned())];
        assert_eq!(kinds, [&[call(0, "f"), empty, call(1, "g"), first, second][..], &cut].concat());
    }
}
