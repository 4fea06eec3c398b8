//! Turns the tokens of one choice of a request into response chunks.
//!
//! A chunk holds one token, unless the token's text must be held back: then the token is sent with the following ones.

use std::sync::Arc;

use helixflow_engine::sampling::{Logprobs, SampledToken};
use helixflow_model::{FinishReason, Sampling, TokenId};
use helixflow_proto::v1;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_text::{
    AnswerDelta, AnswerOptions, AnswerParser, Detokenizer, TextDelta, Tokenizer, UnknownToken,
};

/// Prompt tokens in one chunk: with all their alternatives, far less than gRPC's default limit of 4 MiB.
pub(crate) const PROMPT_TOKENS_PER_CHUNK: usize = 256;

/// The decoded text and the unsent tokens of one choice.
pub(crate) struct Choice {
    number: u32,
    tokenizer: Arc<Tokenizer>,
    text: Detokenizer,
    /// For the answer of a chat.
    parser: Option<AnswerParser>,
    stop: Vec<String>,
    /// Index of the first unsent token.
    index: u32,
    unsent: Vec<u32>,
    logprobs: Vec<v1::TokenLogprobs>,
}

/// A generated token with its position and log probabilities.
pub(crate) struct GeneratedToken {
    pub(crate) index: u32,
    pub(crate) id: TokenId,
    pub(crate) logprobs: Option<Logprobs>,
}

/// The result of adding a token to a choice.
pub(crate) struct ChoiceUpdate {
    /// The chunk to send, unless the token's text is held back.
    pub(crate) chunk: Option<v1::GenerateResponse>,
    /// Whether the choice has reached a stop string, or has all the calls that it may have.
    pub(crate) is_stopped: bool,
}

impl Choice {
    /// Creates choice `number`, which continues after the tokens that an earlier stream has sent.
    pub(crate) fn new(
        number: u32,
        tokenizer: &Arc<Tokenizer>,
        sampling: &Sampling,
        answer: Option<&Arc<AnswerOptions>>,
        generated: &[TokenId],
    ) -> Result<Self, UnknownToken> {
        let mut text = Detokenizer::new(Arc::clone(tokenizer), &sampling.stop, sampling.min_tokens);
        let mut parser = answer.map(|options| AnswerParser::new(Arc::clone(tokenizer), Arc::clone(options)));
        for id in generated {
            let delta = text.push(*id)?;
            parser.iter_mut().for_each(|parser| drop(parser.push(*id, &delta)));
        }

        Ok(Self {
            number,
            tokenizer: Arc::clone(tokenizer),
            text,
            parser,
            stop: sampling.stop.clone(),
            index: u32::try_from(generated.len()).unwrap_or(u32::MAX),
            unsent: Vec::new(),
            logprobs: Vec::new(),
        })
    }

    /// Adds the next token.
    pub(crate) fn push(&mut self, token: GeneratedToken) -> Result<ChoiceUpdate, UnknownToken> {
        // The earlier stream had already stopped; the engine, which knows only tokens, continued.
        if self.text.matched_stop().is_some() || self.has_all_calls() {
            return Ok(ChoiceUpdate { chunk: None, is_stopped: true });
        }

        let delta = self.text.push(token.id)?;
        if self.unsent.is_empty() {
            self.index = token.index;
        }

        self.unsent.push(token.id.0);
        let logprobs = token.logprobs.map(|logprobs| logprobs_to_proto(token.id, logprobs, &self.tokenizer));
        self.logprobs.extend(logprobs);

        let deltas = self.parser.as_mut().map(|parser| parser.push(token.id, &delta)).unwrap_or_default();
        let is_stopped = delta.stop.is_some() || self.has_all_calls();
        let is_due = !delta.text.is_empty() || !deltas.is_empty() || delta.held_back == 0 || is_stopped;
        Ok(ChoiceUpdate { chunk: is_due.then(|| self.chunk(delta, deltas)), is_stopped })
    }

    fn has_all_calls(&self) -> bool {
        self.parser.as_ref().is_some_and(AnswerParser::is_done)
    }

    /// Ends the choice: returns a chunk with the text held back, if any, and the finish reason.
    pub(crate) fn finish(
        &mut self,
        reason: FinishReason,
    ) -> impl Iterator<Item = v1::GenerateResponse> + use<> {
        let delta = self.text.finish();
        let stop = self.text.matched_stop().and_then(|index| self.stop.get(index).cloned());
        let reason = match stop {
            Some(_) => FinishReason::Stop,
            None if self.has_all_calls() => FinishReason::EndOfSequence,
            None => reason,
        };

        // These deltas have no token by which a gateway could tell whether it has sent them, but a choice ends only once.
        let is_cut = reason != FinishReason::EndOfSequence;
        let deltas = self.parser.as_mut().map(|parser| parser.finish(&delta, is_cut)).unwrap_or_default();
        let has_rest = !delta.text.is_empty() || !self.unsent.is_empty();
        let rest = has_rest.then(|| self.chunk(delta, Vec::new()));

        let end = v1::ChoiceEnd {
            choice: self.number,
            reason: v1::FinishReason::from(reason).into(),
            stop: stop.unwrap_or_default(),
            deltas: deltas.into_iter().map(delta_to_proto).collect(),
            other_numerics_from: None,
        };
        rest.into_iter().chain([response(Event::ChoiceEnd(end))])
    }

    fn chunk(&mut self, delta: TextDelta, deltas: Vec<AnswerDelta>) -> v1::GenerateResponse {
        response(Event::Chunk(v1::TokenChunk {
            choice: self.number,
            index: self.index,
            token_ids: std::mem::take(&mut self.unsent),
            text: delta.text,
            text_offset: delta.offset as u64,
            logprobs: std::mem::take(&mut self.logprobs),
            deltas: deltas.into_iter().map(delta_to_proto).collect(),
            ..Default::default()
        }))
    }

    /// Returns the chunks with the log-probabilities of the prompt.
    pub(crate) fn prompt_chunks(&self, prompt: &[SampledToken]) -> Vec<v1::GenerateResponse> {
        let entry = |SampledToken { token, logprobs }: &SampledToken| {
            let logprobs = logprobs.clone().unwrap_or(Logprobs { chosen: 0.0, top: Vec::new() });
            logprobs_to_proto(*token, logprobs, &self.tokenizer)
        };
        let chunk = |(prompt_index, tokens): (u32, &[SampledToken])| {
            let prompt_logprobs = tokens.iter().map(entry).collect();
            response(Event::Chunk(v1::TokenChunk { prompt_index, prompt_logprobs, ..Default::default() }))
        };

        (0..)
            .step_by(PROMPT_TOKENS_PER_CHUNK)
            .zip(prompt.chunks(PROMPT_TOKENS_PER_CHUNK))
            .map(chunk)
            .collect()
    }
}

/// Wraps an event in a response message.
pub(crate) const fn response(event: Event) -> v1::GenerateResponse {
    v1::GenerateResponse { event: Some(event) }
}

fn delta_to_proto(delta: AnswerDelta) -> v1::ChatDelta {
    v1::ChatDelta::from(match delta {
        AnswerDelta::Text(text) => Kind::Text(text),
        AnswerDelta::Reasoning(text) => Kind::Reasoning(text),
        // The gateway adds the id.
        AnswerDelta::Call { index, name } => Kind::Call(v1::ToolCallStart { index, name, id: String::new() }),
        AnswerDelta::Arguments(json) => Kind::Arguments(json),
        AnswerDelta::MalformedCall { source } => return v1::ChatDelta::malformed_call(source),
    })
}

fn logprobs_to_proto(chosen: TokenId, logprobs: Logprobs, tokenizer: &Tokenizer) -> v1::TokenLogprobs {
    let entry = |token: TokenId, logprob| v1::TokenLogprob { token_id: token.0, logprob };

    // Models may have more logits than tokens; the others have no text.
    let text = |token| tokenizer.token_bytes(token).map(<[u8]>::to_vec).unwrap_or_default();
    let tokens = std::iter::once(chosen).chain(logprobs.top.iter().map(|(token, _)| *token));
    v1::TokenLogprobs {
        texts: tokens.map(text).collect(),
        chosen: Some(entry(chosen, logprobs.chosen)),
        alternatives: logprobs.top.into_iter().map(|(token, logprob)| entry(token, logprob)).collect(),
    }
}
