//! Divides a choice into segments, each of which is one request to the engine. Pure.
//!
//! An engine applies a schema from the first token of a request on. So reasoning and the JSON after it are two requests, and
//! the prompt of the second ends with the tokens of the first, which the engine still has in its prefix cache. A continuation by prefill
//! begins a new segment in the same way, and so does the end of a thinking budget.

use helixflow_model::{Sampling, TokenId};
use helixflow_text::{Guidance, SchemaGuide, Tokenizer};

use super::bias::{ban_tokens, with_frequency_penalty};
use super::schema_check::SchemaCheck;
use crate::attached::error::EngineError;
use crate::backend::{BackendRequest, Continuation};

/// The tokens of one choice, and the segment that the engine generates now.
pub(crate) struct Segments {
    guide: Option<SchemaGuide>,
    tokens: Vec<TokenId>,
    /// The index of the segment's first token.
    start: usize,
    /// The number of tokens that the node has added itself.
    forced: usize,
    has_schema: bool,
    /// Set while the node enforces the schema: for tool calls, or because the segment begins in the middle of a JSON text.
    check: Option<SchemaCheck>,
    /// Whether the penalties of earlier segments are sent as a logit bias.
    carries_penalties: bool,
    banned: Vec<TokenId>,
    /// False once the engine has refused a logit bias.
    takes_bias: bool,
}

/// The consequence of a token of the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Continue,
    /// The token is the last one of its segment.
    EndSegment,
    /// The schema should have chosen this token, or forbids it. A new segment replaces it.
    Discard,
}

impl Segments {
    /// Begins choice `number` after the tokens that the client has.
    pub(crate) fn new(
        request: &BackendRequest,
        number: u32,
        earlier: &[TokenId],
        carries_penalties: bool,
    ) -> Self {
        let guide = request.guide.clone();
        let has_schema = guide.as_ref().map_or(request.json_schema.is_some(), applies);
        let mut segments = Self {
            guide,
            tokens: Vec::new(),
            start: 0,
            forced: 0,
            has_schema,
            check: None,
            carries_penalties,
            banned: request.banned.clone(),
            takes_bias: true,
        };

        for token in earlier {
            if segments.add(*token) == Verdict::Discard {
                segments.add(*token);
            }
        }

        if let Some((guide, calls)) = request.guide.as_ref().zip(request.constraints.get(number as usize)) {
            segments.check = Some(SchemaCheck::new(calls.boxed_clone(), guide.tokenizer().clone()));
        }

        let takes_answer = request.chat.as_ref().is_none_or(|chat| chat.takes_raw_answer());
        if let Some(continuation) = request.continuation.as_ref().filter(|_| takes_answer) {
            segments.prefill(continuation, number, request.chat.is_some());
        }

        segments
    }

    /// Begins a segment after the tokens so far. A JSON text that the node cannot check is generated again instead.
    fn prefill(&mut self, continuation: &Continuation, number: u32, is_text: bool) {
        let Some(tokenizer) = &continuation.tokenizer else { return };
        if self.has_schema && self.start < self.tokens.len() {
            let Some(Some(schema)) = continuation.schemas.get(number as usize) else { return };
            self.check = Some(SchemaCheck::new(schema.boxed_clone(), tokenizer.clone()));
        }
        self.start = if is_text { text_tokens(tokenizer, &self.tokens) } else { self.tokens.len() };
    }

    /// Whether the engine enforces the schema.
    pub(crate) const fn has_schema(&self) -> bool {
        self.has_schema && self.check.is_none()
    }

    /// Whether the node has seen the end of the JSON text that ends the choice.
    pub(crate) fn is_complete(&self) -> bool {
        self.check.as_ref().is_some_and(SchemaCheck::is_finished)
    }

    /// Returns the token that the node adds itself to end the reasoning or to begin a call, with its index.
    pub(crate) fn forced(&self) -> Option<(u32, TokenId)> {
        Some((u32::try_from(self.tokens.len()).ok()?, self.guide.as_ref()?.forced()?))
    }

    /// Returns the tokens that extend the prompt, and those that the engine must generate again.
    pub(crate) fn tokens(&self) -> (&[TokenId], &[TokenId]) {
        self.tokens.split_at(self.start)
    }

    /// Whether the engine has generated no earlier segment.
    pub(crate) const fn is_first(&self) -> bool {
        self.start == self.forced
    }

    /// Returns the sampling parameters of the segment.
    pub(crate) fn sampling(&self, request: &Sampling) -> Sampling {
        let mut sampling = request.clone();
        let (appended, _) = self.tokens();
        sampling.min_tokens =
            request.min_tokens.saturating_sub(u32::try_from(appended.len()).unwrap_or(u32::MAX));

        if let Some(check) = self.correction().filter(|_| self.takes_bias) {
            // The penalty divides logits, so with a large bias it would ban every token that has occurred.
            sampling.logit_bias = check.correction();
            sampling.repetition_penalty = 1.0;
        } else if self.carries_penalties && self.takes_bias {
            sampling.logit_bias = with_frequency_penalty(request, appended);
        }

        if self.takes_bias {
            ban_tokens(&mut sampling.logit_bias, &self.banned);
        }

        sampling
    }

    fn correction(&self) -> Option<&SchemaCheck> {
        self.check.as_ref().filter(|check| check.is_correcting())
    }

    /// Returns the tokens from which an engine without a logit bias must choose; none unless it corrects one.
    pub(crate) fn allowed(&self) -> Vec<TokenId> {
        self.correction().filter(|_| !self.takes_bias).map(SchemaCheck::candidates).unwrap_or_default()
    }

    /// Stops sending a logit bias of the node's own, which vLLM refuses with speculative decoding. Returns whether the segment has one.
    pub(crate) fn drop_bias(&mut self) -> bool {
        let has_penalties = self.carries_penalties && self.start > 0 && self.start == self.tokens.len();
        let has_bias = has_penalties || self.correction().is_some() || !self.banned.is_empty();

        has_bias && std::mem::take(&mut self.takes_bias)
    }

    /// Adds a token of the engine.
    pub(crate) fn push(&mut self, token: TokenId) -> Result<Verdict, EngineError> {
        let is_refused = self.guide.as_ref().is_some_and(|guide| guide.rejects(token));
        let Some(check) = self.check.as_mut().filter(|_| !is_refused) else { return Ok(self.add(token)) };

        // The bias of a correction is for one token.
        let is_corrected = check.is_correcting();
        let verdict = match check.push(token)?.then(|| self.add(token)) {
            None => Verdict::Discard,
            Some(Verdict::Continue) if !is_corrected && !self.is_complete() => return Ok(Verdict::Continue),
            Some(_) => Verdict::EndSegment,
        };

        self.start = self.tokens.len();
        Ok(verdict)
    }

    /// Judges the engine's end of the answer, with one of these tokens.
    pub(crate) fn end(&mut self, ends: &[TokenId]) -> Result<Verdict, EngineError> {
        let is_free = self.guide.as_ref().is_some_and(|guide| guide.guidance() == Guidance::Free);
        if let Some(guide) = self.guide.as_mut().filter(|guide| guide.is_choosing()) {
            guide.insist();
        } else if is_free || self.check.as_mut().map_or(Ok(true), |check| check.end(ends))? {
            return Ok(Verdict::Continue);
        }

        self.start = self.tokens.len();
        Ok(Verdict::Discard)
    }

    fn add(&mut self, token: TokenId) -> Verdict {
        let is_forced = self.guide.as_ref().is_some_and(|guide| guide.is_forced(token));
        self.forced += usize::from(is_forced);

        let (verdict, has_schema) = match &mut self.guide {
            Some(guide) if guide.rejects(token) => {
                guide.insist();
                return Verdict::Discard;
            }
            Some(guide) if !self.has_schema && guide.constrains(token) => (Verdict::Discard, true),
            Some(guide) => {
                guide.push(token);
                (Verdict::EndSegment, applies(guide))
            }
            None => (Verdict::Continue, self.has_schema),
        };
        self.tokens.extend((verdict != Verdict::Discard).then_some(token));
        if std::mem::replace(&mut self.has_schema, has_schema) == has_schema && !is_forced {
            return Verdict::Continue;
        }

        self.start = self.tokens.len();
        verdict
    }
}

fn applies(guide: &SchemaGuide) -> bool {
    guide.guidance() == Guidance::Schema
}

/// Returns the text of an answer with the names of its control tokens, up to its last complete character.
pub(crate) fn raw_text(tokenizer: &Tokenizer, tokens: &[TokenId]) -> String {
    let piece = |token: &TokenId| match tokenizer.token_bytes(*token).unwrap_or_default() {
        [] => tokenizer.text(*token).unwrap_or_default().as_bytes(),
        bytes => bytes,
    };
    let bytes: Vec<u8> = tokens.iter().flat_map(piece).copied().collect();
    bytes.utf8_chunks().map(|chunk| chunk.valid()).collect()
}

/// Returns the number of tokens that can be prefilled as text. Templates trim whitespace at its end, and it has whole characters.
fn text_tokens(tokenizer: &Tokenizer, tokens: &[TokenId]) -> usize {
    let ends_well = |token: &TokenId| {
        let bytes = tokenizer.token_bytes(*token).unwrap_or_default();
        str::from_utf8(bytes).is_ok_and(|text| !text.ends_with(char::is_whitespace))
    };
    tokens.iter().rposition(ends_well).map_or(0, |last| last + 1)
}
