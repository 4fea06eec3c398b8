//! The stream of deltas behind all chat APIs: generated text, with the tool calls parsed out of it.

use std::collections::BTreeMap;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{
    ChoiceEnd, FinishReason, GenerateResponse, StreamStart, TokenChunk, TokenLogprobs, Usage,
};
use serde_json::Value;

use super::reply::short_id;
use super::tools::{ToolCall, ToolCallReader};
use crate::request_error::RequestError;

pub(super) type DeltaStream = BoxStream<'static, Result<ChatDelta, RequestError>>;

/// One step of a chat's answer. For each choice, the text comes first, then the calls, then the finish.
#[derive(Debug)]
pub(super) enum ChatDelta {
    Start(Box<StreamStart>),
    Text { choice: u32, text: String, logprobs: Vec<TokenLogprobs> },
    Call { choice: u32, call: Call },
    Finish { choice: u32, finish: Finish },
    End(Usage),
}

/// A complete tool call.
#[derive(Debug)]
pub(super) struct Call {
    /// The position among the calls of its choice.
    pub(super) index: usize,
    pub(super) id: String,
    pub(super) name: String,
    pub(super) arguments: Value,
}

/// Why a choice has ended.
#[derive(Clone, Debug, Default)]
pub(super) struct Finish {
    pub(super) reason: FinishReason,
    /// The stop string that ended it.
    pub(super) stop: Option<String>,
    pub(super) has_calls: bool,
}

/// The calls that an answer may make.
#[derive(Debug)]
pub(super) struct AllowedCalls {
    pub(super) tools: Vec<String>,
    /// If false, only the first call counts.
    pub(super) parallel: bool,
}

/// Converts the messages of a generation into deltas.
pub(super) fn parse(
    messages: impl Stream<Item = Result<GenerateResponse, RequestError>> + Send + 'static,
    allowed: AllowedCalls,
) -> DeltaStream {
    let mut parser = DeltaParser { allowed, stream_id: String::new(), readers: BTreeMap::new() };
    messages.map_ok(move |message| stream::iter(parser.push(message)).map(Ok)).try_flatten().boxed()
}

struct DeltaParser {
    allowed: AllowedCalls,
    stream_id: String,
    /// By choice.
    readers: BTreeMap<u32, ToolCallReader>,
}

impl DeltaParser {
    fn push(&mut self, message: GenerateResponse) -> Vec<ChatDelta> {
        match message.event {
            Some(Event::Start(start)) => {
                self.stream_id.clone_from(&start.stream_id);
                vec![ChatDelta::Start(Box::new(start))]
            }
            Some(Event::Chunk(TokenChunk { choice, mut text, logprobs, .. })) => {
                if !self.allowed.tools.is_empty() {
                    text = self.readers.entry(choice).or_default().push(&text);
                }
                Vec::from_iter(text_delta(choice, text, logprobs))
            }
            Some(Event::ChoiceEnd(end)) => self.finish(end),
            Some(Event::End(end)) => vec![ChatDelta::End(end.usage.unwrap_or_default())],
            None => Vec::new(),
        }
    }

    fn finish(&mut self, end: ChoiceEnd) -> Vec<ChatDelta> {
        let (choice, reason) = (end.choice, end.reason());
        let (rest, mut calls) = self.readers.remove(&choice).unwrap_or_default().end(&self.allowed.tools);
        if !self.allowed.parallel {
            calls.truncate(1);
        }
        let finish = Finish {
            reason,
            stop: Some(end.stop).filter(|stop| !stop.is_empty()),
            has_calls: !calls.is_empty(),
        };
        let calls = calls.into_iter().enumerate().map(|(index, ToolCall { name, arguments })| {
            let id = short_id(&format!("{}/{choice}/{index}", self.stream_id));
            ChatDelta::Call { choice, call: Call { index, id, name, arguments } }
        });
        text_delta(choice, rest, Vec::new())
            .into_iter()
            .chain(calls)
            .chain([ChatDelta::Finish { choice, finish }])
            .collect()
    }
}

fn text_delta(choice: u32, text: String, logprobs: Vec<TokenLogprobs>) -> Option<ChatDelta> {
    (!text.is_empty() || !logprobs.is_empty()).then_some(ChatDelta::Text { choice, text, logprobs })
}

/// The sum of all deltas.
#[derive(Debug, Default)]
pub(super) struct ChatAnswer {
    pub(super) start: StreamStart,
    pub(super) choices: BTreeMap<u32, ChatAnswerChoice>,
    pub(super) usage: Usage,
}

#[derive(Debug, Default)]
pub(super) struct ChatAnswerChoice {
    pub(super) text: String,
    pub(super) logprobs: Vec<TokenLogprobs>,
    pub(super) calls: Vec<Call>,
    pub(super) finish: Finish,
}

impl ChatAnswer {
    /// Waits for the end of a stream.
    pub(super) async fn read(mut deltas: DeltaStream) -> Result<Self, RequestError> {
        let mut answer = Self::default();
        while let Some(delta) = deltas.try_next().await? {
            answer.add(delta);
        }
        Ok(answer)
    }

    fn add(&mut self, delta: ChatDelta) {
        match delta {
            ChatDelta::Start(start) => self.start = *start,
            ChatDelta::Text { choice, text, logprobs } => {
                let choice = self.choices.entry(choice).or_default();
                choice.text.push_str(&text);
                choice.logprobs.extend(logprobs);
            }
            ChatDelta::Call { choice, call } => self.choices.entry(choice).or_default().calls.push(call),
            ChatDelta::Finish { choice, finish } => self.choices.entry(choice).or_default().finish = finish,
            ChatDelta::End(usage) => self.usage = usage,
        }
    }
}
