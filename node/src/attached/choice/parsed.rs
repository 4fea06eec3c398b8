//! One choice of a chat whose answer the engine parses. Pure.
//!
//! Of a choice that another replica has begun, the part that is not prefilled is generated again. Its tokens and its text must match what
//! the client has.

use helixflow_model::{FinishReason, TokenId};
use helixflow_proto::convert::TextChecksum;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::{self, AnswerPrefix, ChatDelta, ChoiceEnd, SentText, TokenChunk, ToolCallStart};
use serde::de::IgnoredAny;

use crate::attached::dialect::chat::{CallDelta, ChatChoice, ChatUsage, Delta, TokenLogprob};
use crate::attached::error::EngineError;

/// The beginning of an answer that is a part of the engine's prompt.
pub(crate) struct Prefill {
    pub(crate) prefix: AnswerPrefix,
    /// The length of the prompt, if it was sent as token ids.
    prompt_tokens: Option<usize>,
    /// The whitespace that was cut from the end of a prefilled text, because templates trim it.
    trimmed: String,
}

impl Prefill {
    pub(crate) const fn tokens(prefix: AnswerPrefix, prompt_tokens: usize) -> Self {
        Self { prefix, prompt_tokens: Some(prompt_tokens), trimmed: String::new() }
    }

    pub(crate) fn text(prefix: AnswerPrefix) -> Self {
        let trimmed = prefix.content[prefix.content.trim_end().len()..].to_owned();
        Self { prefix, prompt_tokens: None, trimmed }
    }

    /// Fails if the engine has ignored the token ids, and so begins a new answer.
    fn check_prompt(&mut self, usage: ChatUsage) -> Result<(), EngineError> {
        match self.prompt_tokens.take() {
            Some(sent) if usage.prompt_tokens.map(|tokens| tokens as usize) != Some(sent) => {
                Err(EngineError::CannotContinue("it takes no token ids on its chat route".to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// Removes the whitespace that the client has already from the first text.
    fn skip_trimmed(&mut self, text: &mut String) {
        let repeated = text.chars().zip(self.trimmed.chars()).take_while(|(new, old)| new == old);
        let bytes: usize = repeated.map(|(new, _)| new.len_utf8()).sum();
        text.drain(..bytes);
        self.trimmed.drain(..if text.is_empty() { bytes } else { self.trimmed.len() });
    }
}

/// Turns the engine's events into chunks.
#[derive(Default)]
pub(crate) struct ParsedChoice {
    number: u32,
    /// The tokens and the text that the client has already.
    generated: Vec<TokenId>,
    sent: SentText,
    prefill: Option<Prefill>,
    /// The last tokens, if they have no text. They may be markup, after which no engine's parser could continue, so they are sent with
    /// the next text.
    held: Option<TokenChunk>,
    /// The tokens and the bytes of text that the engine has sent.
    tokens: usize,
    bytes: u64,
    /// The hash of the text up to the end of what the client has.
    checksum: TextChecksum,
    calls: u32,
    /// The engine's index of the latest call, and its arguments so far.
    call: Option<(Option<i64>, String)>,
    /// The engine's latest token counts.
    pub(crate) usage: ChatUsage,
    /// With the stop string.
    finish: Option<(FinishReason, String)>,
}

impl ParsedChoice {
    pub(crate) fn new(number: u32, generated: Vec<TokenId>, sent: &SentText) -> Self {
        Self { number, generated, sent: SentText { prefix: None, ..*sent }, ..Self::default() }
    }

    /// Begins after the part of the answer that the engine has in its prompt.
    pub(crate) fn after(self, prefill: Option<Prefill>) -> Self {
        let Some(Prefill { prefix: AnswerPrefix { tokens, bytes, checksum, .. }, .. }) = prefill else {
            return self;
        };
        Self { tokens: tokens as usize, bytes, checksum: TextChecksum(checksum), prefill, ..self }
    }

    /// Returns the number of the answer's tokens in the engine's prompt.
    pub(crate) fn prefilled(&self) -> u32 {
        self.prefill.as_ref().map_or(0, |prefill| prefill.prefix.tokens)
    }

    /// Returns the number of tokens that the engine has sent.
    pub(crate) const fn tokens(&self) -> usize {
        self.tokens
    }

    /// Adds an event. Returns what the client does not have yet; an empty chunk while tokens are held back.
    pub(crate) fn push(&mut self, mut event: ChatChoice) -> Result<Option<TokenChunk>, EngineError> {
        if let Some(reason) = event.finish()? {
            self.finish = Some((reason, event.stop_reason.as_str().unwrap_or_default().to_owned()));
        }

        if let Some(prefill) = &mut self.prefill {
            prefill.check_prompt(self.usage)?;
            event.delta.content.iter_mut().for_each(|text| prefill.skip_trimmed(text));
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
        Ok(self.release(chunk))
    }

    fn release(&mut self, mut chunk: TokenChunk) -> Option<TokenChunk> {
        if let Some(held) = self.held.take() {
            chunk.index = held.index;
            chunk.token_ids.splice(..0, held.token_ids);
            chunk.logprobs.splice(..0, held.logprobs);
        }

        match (chunk.text.is_empty(), chunk.token_ids.is_empty()) {
            (true, true) => None,
            (true, false) if self.finish.is_none() => {
                let TokenChunk { choice, index, text_offset, .. } = *self.held.insert(chunk);
                Some(TokenChunk { choice, index, text_offset, ..TokenChunk::default() })
            }
            _ => Some(chunk),
        }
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
                kinds.extend(self.end_call(false));
                kinds.push(Kind::Call(ToolCallStart { index: self.calls, name, id: String::new() }));
                self.calls += 1;
                self.call = Some((index, String::new()));
            }

            if let Some(((_, all), part)) = self.call.as_mut().zip(function.arguments) {
                all.push_str(&part);
                kinds.push(Kind::Arguments(part));
            }
        }

        kinds
            .into_iter()
            .map(ChatDelta::from)
            .filter(|delta| !delta.text().is_empty() || matches!(delta.kind, Some(Kind::MalformedCall(_))))
            .collect()
    }

    /// Returns the last deltas of the latest call. Engines send no arguments for a tool without parameters.
    fn end_call(&self, is_cut: bool) -> Vec<Kind> {
        match &self.call {
            Some((_, arguments)) if arguments.is_empty() && !is_cut => vec![Kind::Arguments("{}".to_owned())],
            Some((_, arguments)) if serde_json::from_str::<IgnoredAny>(arguments).is_err() => {
                vec![Kind::MalformedCall(true), Kind::Text(arguments.clone())]
            }
            _ => Vec::new(),
        }
    }

    /// Ends the choice after the engine's last event.
    pub(crate) fn end(&self) -> Result<ChoiceEnd, EngineError> {
        let (reason, stop) = self.finish.clone().ok_or_else(EngineError::unfinished)?;
        if self.tokens < self.generated.len() || self.bytes < self.sent.bytes {
            return Err(self.differs());
        }

        let deltas = self.end_call(reason == FinishReason::Length).into_iter().map(Into::into).collect();
        let reason = v1::FinishReason::from(reason).into();
        Ok(ChoiceEnd { choice: self.number, reason, stop, deltas, other_numerics_from: None })
    }
}

/// The engine names the alternatives only by their text.
fn logprobs(all: &TokenLogprob, token_id: u32) -> v1::TokenLogprobs {
    let bytes =
        |logprob: &TokenLogprob| logprob.bytes.clone().unwrap_or_else(|| logprob.token.clone().into_bytes());
    let alternative = |logprob: &TokenLogprob| v1::TokenLogprob { token_id: 0, logprob: logprob.logprob };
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
        let mut rest = answer.chars().zip(0_u32..).peekable();
        let mut chunks = Vec::new();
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
            prefix: None,
        };
        (ParsedChoice::new(0, (0..tokens).map(TokenId).collect(), &sent), text)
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

    fn prefilled(content: &str, prefill: impl FnOnce(AnswerPrefix) -> Prefill) -> ParsedChoice {
        let bytes = content.len() as u64;
        let checksum = TextChecksum::default().with(content.as_bytes()).0;
        let prefix = AnswerPrefix { tokens: 1, bytes, checksum, content: content.to_owned() };
        let sent = SentText { bytes, checksum: Some(checksum), prefix: None };
        ParsedChoice::new(0, vec![TokenId(9)], &sent).after(Some(prefill(prefix)))
    }

    #[test]
    fn whitespace_at_the_end_of_a_prefilled_text_is_not_repeated() {
        for (rest, expected) in [("\n  b c", "b c"), ("\n\nb", "\nb"), ("b\n", "b\n")] {
            let chunks = run(prefilled("a\n  ", Prefill::text), rest, &[1]).unwrap();
            assert_eq!(chunks.iter().map(|chunk| chunk.text.as_str()).collect::<String>(), expected);
            assert_eq!((chunks[0].index, chunks[0].text_offset), (1, 4));
        }
    }

    #[test]
    fn an_engine_that_ignores_the_prefilled_token_ids_is_refused() {
        for (reported, is_continued) in [(Some(8), true), (Some(7), false), (None, false)] {
            let mut choice = prefilled("a", |prefix| Prefill::tokens(prefix, 8));
            choice.usage.prompt_tokens = reported;
            assert_eq!(run(choice, "b", &[1]).is_ok(), is_continued);
        }
    }

    #[test]
    fn tokens_without_text_are_sent_with_the_next_text() {
        let mut choice = ParsedChoice::default();
        let sent = [("a", 1), ("", 2), ("", 3), ("b", 4)].map(|(text, id)| {
            let chunk = push(&mut choice, json!({ "delta": { "content": text }, "token_ids": [id] }));
            chunk.unwrap().map(|chunk| (chunk.index, chunk.token_ids)).unwrap()
        });
        assert_eq!(sent, [(0, vec![1]), (1, vec![]), (1, vec![]), (1, vec![2, 3, 4])]);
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

    #[test]
    fn a_broken_call_is_reported_when_the_next_one_begins() {
        let mut choice = ParsedChoice::default();
        let mut kinds = |index: u32, arguments: &str| {
            let call = json!({ "index": index, "function": { "name": "f", "arguments": arguments } });
            let chunk = push(&mut choice, json!({ "delta": { "tool_calls": [call] } })).unwrap().unwrap();
            chunk.deltas.into_iter().filter_map(|delta| delta.kind).collect::<Vec<_>>()
        };
        kinds(0, "{");
        assert_eq!(kinds(1, "{}")[..2], [Kind::MalformedCall(true), Kind::Text("{".to_owned())]);
    }
}
