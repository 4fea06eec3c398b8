//! Responses of `/v1/chat/completions`, streaming and non-streaming.

use axum::response::sse::Event as ServerEvent;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{ChoiceEnd, FinishReason, TokenChunk, TokenLogprob, TokenLogprobs, Usage};
use schemars::JsonSchema;
use serde::Serialize;

use super::events::{self, Convert};
use super::reply::{Head, UsageObject, call_id, finish_reason};
use super::tools::{ToolCall, ToolCallReader};
use crate::answer::{Answer, AnswerChoice};

const ID: &str = "chatcmpl";
const TOOL_CALLS: &str = "tool_calls";

/// A whole answer.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ChatCompletion {
    #[serde(flatten)]
    head: Head,
    choices: Vec<ChatChoice>,
    usage: UsageObject,
}

#[derive(Debug, Serialize, JsonSchema)]
struct ChatChoice {
    index: usize,
    message: AssistantMessage,
    logprobs: Option<ChatLogprobs>,
    finish_reason: &'static str,
}

#[derive(Debug, Serialize, JsonSchema)]
struct AssistantMessage {
    role: &'static str,
    /// Absent if the answer consists of calls.
    content: Option<String>,
    refusal: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tool_calls: Vec<CallObject>,
}

/// The call of a tool.
#[derive(Debug, Serialize, JsonSchema)]
struct CallObject {
    /// Only in pieces of an answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<usize>,
    id: String,
    #[serde(rename = "type")]
    kind: &'static str,
    function: CallFunction,
}

#[derive(Debug, Serialize, JsonSchema)]
struct CallFunction {
    name: String,
    /// A JSON object as text.
    arguments: String,
}

impl CallObject {
    fn new(stream_id: &str, choice: usize, index: usize, call: ToolCall) -> Self {
        let function = CallFunction { name: call.name, arguments: call.arguments.to_string() };
        Self { index: None, id: call_id(stream_id, choice, index), kind: "function", function }
    }
}

#[derive(Debug, Serialize, JsonSchema)]
struct ChatLogprobs {
    content: Vec<TokenObject>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct TokenObject {
    token: String,
    logprob: f32,
    bytes: Vec<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    top_logprobs: Option<Vec<TokenObject>>,
}

impl ChatLogprobs {
    /// `None` if the request did not ask for them.
    fn new(tokens: Vec<TokenLogprobs>) -> Option<Self> {
        let content: Vec<_> = tokens.into_iter().map(TokenObject::new).collect();
        (!content.is_empty()).then_some(Self { content })
    }
}

impl TokenObject {
    fn new(token: TokenLogprobs) -> Self {
        let mut texts = token.texts.into_iter();
        let mut object = |logprob: TokenLogprob| {
            let bytes = texts.next().unwrap_or_default();
            let token = String::from_utf8_lossy(&bytes).into_owned();
            Self { token, logprob: logprob.logprob, bytes, top_logprobs: None }
        };
        let chosen = object(token.chosen.unwrap_or_default());
        Self { top_logprobs: Some(token.alternatives.into_iter().map(object).collect()), ..chosen }
    }
}

impl ChatCompletion {
    pub(super) fn new(answer: Answer, tools: &[String]) -> Self {
        let stream_id = &answer.start.stream_id;
        let choice = |(index, choice): (usize, AnswerChoice)| {
            let AnswerChoice { text, logprobs, reason, .. } = choice;
            let (text, calls) =
                if tools.is_empty() { (text, Vec::new()) } else { ToolCallReader::read(&text, tools) };
            let calls = calls.into_iter().enumerate();
            let tool_calls: Vec<_> =
                calls.map(|(number, call)| CallObject::new(stream_id, index, number, call)).collect();
            let content = (tool_calls.is_empty() || !text.is_empty()).then_some(text);
            let finish_reason = if tool_calls.is_empty() { finish_reason(reason) } else { TOOL_CALLS };
            let message = AssistantMessage { role: "assistant", content, refusal: None, tool_calls };
            ChatChoice { index, message, logprobs: ChatLogprobs::new(logprobs), finish_reason }
        };
        Self {
            head: Head::new(ID, "chat.completion", &answer.start),
            choices: answer.choices.into_iter().enumerate().map(choice).collect(),
            usage: answer.usage.into(),
        }
    }
}

/// A piece of an answer.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ChatChunk<'a> {
    #[serde(flatten)]
    head: &'a Head,
    choices: &'a [ChunkChoice],
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<UsageObject>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct ChunkChoice {
    index: u32,
    delta: Delta,
    logprobs: Option<ChatLogprobs>,
    finish_reason: Option<&'static str>,
}

#[derive(Debug, Default, Serialize, JsonSchema)]
struct Delta {
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tool_calls: Vec<CallObject>,
}

/// Turns a stream into pieces of an answer.
pub(super) struct ChatEvents {
    head: Head,
    stream_id: String,
    /// One for each choice that has begun.
    readers: Vec<ToolCallReader>,
    /// The names of the tools that the model may call.
    tools: Vec<String>,
    include_usage: bool,
}

impl ChatEvents {
    pub(super) fn new(tools: Vec<String>, include_usage: bool) -> Self {
        Self { head: Head::default(), stream_id: String::new(), readers: Vec::new(), tools, include_usage }
    }

    fn event(&self, choice: ChunkChoice) -> ServerEvent {
        events::json(&ChatChunk { head: &self.head, choices: &[choice], usage: None })
    }

    fn delta(&self, index: u32, delta: Delta) -> ServerEvent {
        self.event(ChunkChoice { index, delta, logprobs: None, finish_reason: None })
    }

    /// Returns the reader of a choice, and the event that begins the choice if it is new.
    fn begin(&mut self, index: u32) -> Vec<ServerEvent> {
        let mut events = Vec::new();
        while self.readers.len() <= index as usize {
            let number = u32::try_from(self.readers.len()).unwrap_or(u32::MAX);
            self.readers.push(ToolCallReader::default());
            let delta = Delta { role: Some("assistant"), content: Some(String::new()), ..Delta::default() };
            events.push(self.delta(number, delta));
        }
        events
    }

    fn chunk(&mut self, chunk: TokenChunk) -> Vec<ServerEvent> {
        let mut events = self.begin(chunk.choice);
        let text = match self.readers.get_mut(chunk.choice as usize).filter(|_| !self.tools.is_empty()) {
            Some(reader) => reader.push(&chunk.text),
            None => chunk.text,
        };
        let logprobs = ChatLogprobs::new(chunk.logprobs);
        if !text.is_empty() || logprobs.is_some() {
            let delta = Delta { content: Some(text), ..Delta::default() };
            events.push(self.event(ChunkChoice {
                index: chunk.choice,
                delta,
                logprobs,
                finish_reason: None,
            }));
        }
        events
    }

    fn choice_end(&mut self, end: &ChoiceEnd) -> Vec<ServerEvent> {
        let (index, reason) = (end.choice, FinishReason::try_from(end.reason).unwrap_or_default());
        let mut events = self.begin(index);
        let reader = self.readers.get_mut(index as usize).map(std::mem::take).unwrap_or_default();
        let (rest, calls) = reader.end(&self.tools);
        if !rest.is_empty() {
            events.push(self.delta(index, Delta { content: Some(rest), ..Delta::default() }));
        }
        let finish_reason = if calls.is_empty() { finish_reason(reason) } else { TOOL_CALLS };
        for (number, call) in calls.into_iter().enumerate() {
            let call = CallObject::new(&self.stream_id, index as usize, number, call);
            let tool_calls = vec![CallObject { index: Some(number), ..call }];
            events.push(self.delta(index, Delta { tool_calls, ..Delta::default() }));
        }
        let (delta, finish_reason) = (Delta::default(), Some(finish_reason));
        events.push(self.event(ChunkChoice { index, delta, logprobs: None, finish_reason }));
        events
    }
}

impl Convert for ChatEvents {
    fn next(&mut self, message: Event) -> Vec<ServerEvent> {
        match message {
            Event::Start(start) => {
                self.head = Head::new(ID, "chat.completion.chunk", &start);
                self.stream_id = start.stream_id;
                self.begin(0)
            }
            Event::Chunk(chunk) => self.chunk(chunk),
            Event::ChoiceEnd(end) => self.choice_end(&end),
            Event::End(_) => Vec::new(),
        }
    }

    fn end(&mut self, usage: Usage) -> Vec<ServerEvent> {
        let usage = self.include_usage.then(|| UsageObject::from(usage));
        let usage = usage
            .map(|usage| events::json(&ChatChunk { head: &self.head, choices: &[], usage: Some(usage) }));
        usage.into_iter().chain([events::done()]).collect()
    }
}
