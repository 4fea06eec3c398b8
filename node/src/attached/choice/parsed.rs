//! One choice of a chat whose answer the engine parses. Pure.
//!
//! Of a choice that another replica has begun, the part that is not prefilled is generated again. Its tokens and its text must match what
//! the client has.

use helixflow_model::{FinishReason, TokenId};
use helixflow_proto::convert::TextChecksum;
use helixflow_proto::v1::{self, AnswerPrefix, ChatDelta, ChoiceEnd, SentText, TokenChunk};

use super::parsed_calls::ParsedCalls;
use crate::attached::dialect::chat::{ChatChoice, ChatUsage, TokenLogprob};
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
    calls: ParsedCalls,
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

        let deltas = self.calls.push(std::mem::take(&mut event.delta), self.is_cut());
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

    /// Whether a limit or a stop string has ended the answer, and not the model.
    fn is_cut(&self) -> bool {
        self.finish.as_ref().is_some_and(|(reason, _)| *reason != FinishReason::EndOfSequence)
    }

    /// Ends the choice after the engine's last event.
    pub(crate) fn end(&mut self) -> Result<ChoiceEnd, EngineError> {
        let (reason, stop) = self.finish.clone().ok_or_else(EngineError::unfinished)?;
        if self.tokens < self.generated.len() || self.bytes < self.sent.bytes {
            return Err(self.differs());
        }

        let deltas = self.calls.end(self.is_cut());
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
    fn an_event_without_ids_counts_as_a_token() {
        let chunk = push(&mut ParsedChoice::default(), json!({ "delta": { "content": "ab" } }));
        assert_eq!(chunk.unwrap().unwrap().token_ids.len(), 1);
    }

    #[test]
    fn only_the_end_of_the_turn_completes_the_last_call() {
        for (finish, stop, is_malformed) in
            [("tool_calls", None, false), ("length", None, true), ("tool_calls", Some("END"), true)]
        {
            let mut choice = ParsedChoice::default();
            let calls = json!([{ "index": 0, "function": { "name": "f", "arguments": "{}" } }]);
            let event =
                json!({ "delta": { "tool_calls": calls }, "finish_reason": finish, "stop_reason": stop });
            push(&mut choice, event).unwrap();

            let last = choice.end().unwrap().deltas.pop().unwrap();
            assert_eq!(last == ChatDelta::malformed_call("{}".to_owned()), is_malformed, "{finish} {stop:?}");
        }
    }
}
