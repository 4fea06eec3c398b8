//! Responses of `/v1/completions`, streaming and non-streaming.

use std::collections::BTreeMap;

use axum::response::sse::Event as ServerEvent;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{GenerateResponse, TokenLogprobs, Usage};
use schemars::JsonSchema;
use serde::Serialize;

use super::events::{self, Convert};
use super::reply::{Head, UsageObject, finish_reason};
use crate::answer::{Answer, AnswerChoice, add_usage};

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

#[derive(Debug, Serialize, JsonSchema)]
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
    token_logprobs: Vec<f32>,
    top_logprobs: Vec<BTreeMap<String, f32>>,
    /// Where each token begins in the text, in characters.
    text_offset: Vec<usize>,
}

impl CompletionLogprobs {
    /// `offset` is where the first token begins. `None` if the request did not ask for them.
    fn new(tokens: Vec<TokenLogprobs>, mut offset: usize) -> Option<Self> {
        let mut lists = Self::default();
        for token in tokens {
            let mut texts = token.texts.iter().map(|text| String::from_utf8_lossy(text).into_owned());
            let text = texts.next().unwrap_or_default();
            lists.text_offset.push(offset);
            offset += text.chars().count();
            lists.tokens.push(text);
            lists.token_logprobs.push(token.chosen.unwrap_or_default().logprob);
            let logprobs = token.alternatives.iter().map(|alternative| alternative.logprob);
            lists.top_logprobs.push(texts.zip(logprobs).collect());
        }
        (!lists.tokens.is_empty()).then_some(lists)
    }
}

/// Returns what a choice begins with: its prompt, or nothing.
fn echo_of(echoed: &[String], choice: usize, choices: u32) -> &str {
    echoed.get(choice / (choices as usize).max(1)).map_or("", String::as_str)
}

impl Completion {
    /// `echoed` has the prompts if answers begin with them, and each prompt has this number of choices.
    pub(super) fn new(answer: Answer, echoed: &[String], choices: u32) -> Self {
        let choice = |(index, choice): (usize, AnswerChoice)| {
            let AnswerChoice { text, logprobs, reason, .. } = choice;
            let echo = echo_of(echoed, index, choices);
            let logprobs = CompletionLogprobs::new(logprobs, echo.chars().count());
            let finish_reason = Some(finish_reason(reason));
            CompletionChoice { index, text: format!("{echo}{text}"), logprobs, finish_reason }
        };
        Self {
            head: Head::new(ID, OBJECT, &answer.start),
            choices: answer.choices.into_iter().enumerate().map(choice).collect(),
            usage: Some(answer.usage.into()),
        }
    }
}

/// Turns the streams of a request into pieces of its answer.
pub(super) struct CompletionEvents {
    head: Head,
    echoed: Vec<String>,
    /// The number of choices for each prompt.
    choices: u32,
    /// The length of each choice so far, in characters.
    lengths: BTreeMap<usize, usize>,
    include_usage: bool,
    /// The sum over all prompts.
    usage: Usage,
}

impl CompletionEvents {
    pub(super) fn new(echoed: Vec<String>, choices: u32, include_usage: bool) -> Self {
        Self {
            head: Head::default(),
            echoed,
            choices,
            lengths: BTreeMap::new(),
            include_usage,
            usage: Usage::default(),
        }
    }

    fn piece(&mut self, index: usize, text: &str, logprobs: Vec<TokenLogprobs>) -> CompletionChoice {
        let echo =
            if self.lengths.contains_key(&index) { "" } else { echo_of(&self.echoed, index, self.choices) };
        let length = self.lengths.entry(index).or_default();
        let logprobs = CompletionLogprobs::new(logprobs, *length + echo.chars().count());
        let text = format!("{echo}{text}");
        *length += text.chars().count();
        CompletionChoice { index, text, logprobs, finish_reason: None }
    }

    fn event(&self, choice: CompletionChoice) -> Vec<ServerEvent> {
        vec![events::json(&Completion { head: self.head.clone(), choices: vec![choice], usage: None })]
    }
}

impl Convert<GenerateResponse> for CompletionEvents {
    fn next(&mut self, message: GenerateResponse) -> Vec<ServerEvent> {
        let Some(event) = message.event else { return Vec::new() };
        match event {
            Event::Start(start) => {
                // Several prompts have several streams, and one answer.
                if self.lengths.is_empty() {
                    self.head = Head::new(ID, OBJECT, &start);
                }
                Vec::new()
            }
            Event::Chunk(chunk) => {
                let piece = self.piece(chunk.choice as usize, &chunk.text, chunk.logprobs);
                self.event(piece)
            }
            Event::ChoiceEnd(end) => {
                let last = self.piece(end.choice as usize, "", Vec::new());
                self.event(CompletionChoice { finish_reason: Some(finish_reason(end.reason())), ..last })
            }
            Event::End(end) => {
                add_usage(&mut self.usage, end.usage.unwrap_or_default());
                Vec::new()
            }
        }
    }

    fn end(&mut self) -> Vec<ServerEvent> {
        let usage = self.include_usage.then(|| UsageObject::from(self.usage));
        let last = usage.map(|usage| {
            events::json(&Completion { head: self.head.clone(), choices: Vec::new(), usage: Some(usage) })
        });
        last.into_iter().chain([events::done()]).collect()
    }
}
