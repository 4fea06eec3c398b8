//! Responses of `/v1/completions`, streaming and non-streaming.

use std::collections::BTreeMap;

use axum::response::sse::Event as ServerEvent;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{GenerateResponse, TokenLogprobs, Usage};
use schemars::JsonSchema;
use serde::Serialize;

use super::events::{self, Convert};
use super::reply::{Head, UsageObject, finish_reason};
use crate::api::answer::add_usage;
use crate::request::error::RequestError;

const ID: &str = "cmpl";
const OBJECT: &str = "text_completion";

/// An answer, or a piece of one.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct Completion {
    #[serde(flatten)]
    head: Head,
    choices: Vec<CompletionChoice>,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<UsageObject>,
}

#[derive(Debug, Default, Serialize, JsonSchema)]
struct CompletionChoice {
    index: usize,
    text: String,
    logprobs: Option<CompletionLogprobs>,
    finish_reason: Option<&'static str>,
}

/// The log-probabilities of tokens, a list for each kind of value.
#[derive(Debug, Default, Serialize, JsonSchema)]
struct CompletionLogprobs {
    tokens: Vec<String>,
    /// `null` for the first token of a prompt.
    token_logprobs: Vec<Option<f32>>,
    top_logprobs: Vec<Option<BTreeMap<String, f32>>>,
    /// Where each token begins in the text, in characters.
    text_offset: Vec<usize>,
}

impl CompletionLogprobs {
    /// `offset` is where the first token begins. `None` if the request did not ask for them.
    fn new(tokens: Vec<TokenLogprobs>, mut offset: usize, is_prompt: bool) -> Option<Self> {
        let mut lists = Self::default();
        for (index, token) in tokens.into_iter().enumerate() {
            let has_probability = index > 0 || !is_prompt;
            let mut texts = token.texts.iter().map(|text| String::from_utf8_lossy(text).into_owned());
            let text = texts.next().unwrap_or_default();
            lists.text_offset.push(offset);
            offset += text.chars().count();
            lists.tokens.push(text);
            lists.token_logprobs.push(has_probability.then(|| token.chosen.unwrap_or_default().logprob));

            let logprobs = token.alternatives.iter().map(|alternative| alternative.logprob);
            // Of tokens with the same text, the likeliest is kept.
            lists.top_logprobs.push(
                has_probability.then(|| Vec::from_iter(texts.zip(logprobs)).into_iter().rev().collect()),
            );
        }

        (!lists.tokens.is_empty()).then_some(lists)
    }
}

impl CompletionChoice {
    fn append(&mut self, piece: Self) {
        self.text.push_str(&piece.text);
        self.finish_reason = piece.finish_reason;

        if let Some(more) = piece.logprobs {
            let lists = self.logprobs.get_or_insert_default();
            lists.tokens.extend(more.tokens);
            lists.token_logprobs.extend(more.token_logprobs);
            lists.top_logprobs.extend(more.top_logprobs);
            lists.text_offset.extend(more.text_offset);
        }
    }
}

impl Completion {
    /// Joins the pieces of all streams of a request.
    pub(super) async fn read(
        mut messages: BoxStream<'static, Result<GenerateResponse, RequestError>>,
    ) -> Result<Self, RequestError> {
        let mut events = CompletionEvents::new(true);
        let mut choices = BTreeMap::new();
        while let Some(message) = messages.try_next().await? {
            if let Some(piece) = events.piece(message) {
                let index = piece.index;
                choices
                    .entry(index)
                    .or_insert_with(|| CompletionChoice { index, ..Default::default() })
                    .append(piece);
            }
        }

        Ok(Self {
            head: events.head,
            choices: choices.into_values().collect(),
            usage: Some(events.usage.into()),
        })
    }
}

/// Turns the streams of a request into pieces of its answer.
pub(super) struct CompletionEvents {
    head: Head,
    /// The length of each choice so far, in characters.
    lengths: BTreeMap<usize, usize>,
    include_usage: bool,
    /// The sum over all prompts.
    usage: Usage,
}

impl CompletionEvents {
    pub(super) fn new(include_usage: bool) -> Self {
        Self { head: Head::default(), lengths: BTreeMap::new(), include_usage, usage: Usage::default() }
    }

    fn piece(&mut self, message: GenerateResponse) -> Option<CompletionChoice> {
        match message.event? {
            // Several prompts have several streams, and one answer.
            Event::Start(start) if self.lengths.is_empty() => self.head = Head::new(ID, OBJECT, &start),
            Event::Start(_) => {}
            Event::Chunk(chunk) => {
                let index = chunk.choice as usize;
                let length = self.lengths.entry(index).or_default();
                let logprobs = CompletionLogprobs::new(chunk.prompt_logprobs, 0, true)
                    .or_else(|| CompletionLogprobs::new(chunk.logprobs, *length, false));
                *length += chunk.text.chars().count();
                return Some(CompletionChoice { index, text: chunk.text, logprobs, finish_reason: None });
            }
            Event::ChoiceEnd(end) => {
                let index = end.choice as usize;
                let finish_reason = Some(finish_reason(end.reason()));
                self.lengths.entry(index).or_default();
                self.head.other_numerics_from = self.head.other_numerics_from.or(end.other_numerics_from);
                return Some(CompletionChoice { index, finish_reason, ..CompletionChoice::default() });
            }
            Event::End(end) => add_usage(&mut self.usage, end.usage.unwrap_or_default()),
        }

        None
    }
}

impl Convert<GenerateResponse> for CompletionEvents {
    fn next(&mut self, message: GenerateResponse) -> Vec<ServerEvent> {
        let Some(piece) = self.piece(message) else { return Vec::new() };
        vec![events::json(&Completion { head: self.head.clone(), choices: vec![piece], usage: None })]
    }

    fn end(&mut self) -> Vec<ServerEvent> {
        let usage = self.include_usage.then(|| UsageObject::from(self.usage));
        let last = usage.map(|usage| {
            events::json(&Completion { head: self.head.clone(), choices: Vec::new(), usage: Some(usage) })
        });
        last.into_iter().chain([events::done()]).collect()
    }
}
