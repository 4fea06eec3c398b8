//! Responses of `/v1/chat/completions`, streaming and non-streaming.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::sse::Event as ServerEvent;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::{StreamStart, TokenLogprob, TokenLogprobs, ToolCallStart};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::adapter::Adapter;
use super::custom_tools::{InputReader, whole_input};
use super::deltas::{ChatAnswer, ChatAnswerChoice, ChatEvent, ChatUsage, Finish};
use super::events::{self, Convert};
use super::reply::{self, Head, UsageObject};
use super::wording::ChatApi;

const ID: &str = "chatcmpl";
const CHUNK: &str = "chat.completion.chunk";
const FUNCTION: &str = "function";
const CUSTOM: &str = "custom";
/// The JSON of a [`ChatChunk`] after its choice.
const CLOSING: &str = "]}";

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
    /// Present if the model has reasoned.
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning_content: Option<String>,
    refusal: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tool_calls: Vec<CallObject>,
}

/// The call of a tool.
#[derive(Debug, Serialize, JsonSchema)]
struct CallObject {
    id: String,
    #[serde(rename = "type")]
    kind: &'static str,
    /// Present unless the tool is a custom one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CallFunction")]
    function: Option<CallFunction>,
    #[serde(skip_serializing_if = "Option::is_none")]
    custom: Option<CustomCall>,
}

/// The call of a custom tool.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(super) struct CustomCall {
    pub(super) name: String,
    #[serde(default)]
    pub(super) input: String,
}

#[derive(Debug, Serialize, JsonSchema)]
struct CallFunction {
    name: String,
    /// A JSON object as text.
    arguments: String,
}

impl CallObject {
    fn new(ToolCallStart { id, name, .. }: ToolCallStart, arguments: String, is_custom: bool) -> Self {
        if is_custom {
            let custom = Some(CustomCall { name, input: whole_input(&arguments) });
            Self { id, kind: CUSTOM, function: None, custom }
        } else {
            Self { id, kind: FUNCTION, function: Some(CallFunction { name, arguments }), custom: None }
        }
    }
}

/// A piece of a call. Only the first one has the id, the type and the name.
#[derive(Debug, Default, Serialize, JsonSchema)]
struct CallDelta {
    index: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    /// Present unless the tool is a custom one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "FunctionDelta")]
    function: Option<FunctionDelta>,
    #[serde(skip_serializing_if = "Option::is_none")]
    custom: Option<CustomDelta>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct CustomDelta {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    input: String,
}

/// The latest call of a choice in a stream.
struct StreamedCall {
    index: u32,
    /// Present in the call of a custom tool.
    input: Option<InputReader>,
}

impl StreamedCall {
    /// Returns the delta with a part of the call's arguments, or of its input. The first one has the name.
    fn delta(&self, name: Option<String>, text: String) -> CallDelta {
        let delta = CallDelta { index: self.index, ..CallDelta::default() };
        match self.input {
            Some(_) => CallDelta { custom: Some(CustomDelta { name, input: text }), ..delta },
            None => CallDelta { function: Some(FunctionDelta { name, arguments: text }), ..delta },
        }
    }
}

#[derive(Debug, Default, Serialize, JsonSchema)]
struct FunctionDelta {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    arguments: String,
}

#[derive(Debug, Serialize, JsonSchema)]
struct ChatLogprobs {
    content: Vec<TokenObject>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct TokenObject {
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
    pub(super) fn new(token: TokenLogprobs) -> Self {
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

const fn finish_reason(finish: &Finish) -> &'static str {
    if finish.has_calls { "tool_calls" } else { reply::finish_reason(finish.reason) }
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
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning_content: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tool_calls: Vec<CallDelta>,
}

/// Writes the responses of the Chat Completions API.
pub(super) struct ChatAdapter {
    head: Head,
    /// The JSON of a [`ChatChunk`] up to its choice. It is most of each event.
    opening: String,
    /// The number of choices that have begun.
    begun: u32,
    /// The choices that have ended.
    ended: BTreeSet<u32>,
    calls: BTreeMap<u32, StreamedCall>,
    custom_tools: BTreeSet<String>,
    include_usage: bool,
}

impl ChatAdapter {
    /// `early_start` has the id and the model of a stream that must begin before its model has started.
    pub(super) fn new(
        include_usage: bool,
        custom_tools: BTreeSet<String>,
        early_start: &StreamStart,
    ) -> Self {
        Self {
            head: Head::new(ID, CHUNK, early_start),
            opening: String::new(),
            begun: 0,
            ended: BTreeSet::new(),
            calls: BTreeMap::new(),
            custom_tools,
            include_usage,
        }
    }

    fn set_head(&mut self, head: Head) {
        let empty = serde_json::to_string(&ChatChunk { head: &head, choices: &[], usage: None });
        empty.unwrap_or_default().trim_end_matches(CLOSING).clone_into(&mut self.opening);
        self.head = head;
    }

    fn event(&self, choice: &ChunkChoice) -> ServerEvent {
        events::json_between(&self.opening, choice, CLOSING)
    }

    /// Returns the first event of each new choice up to this one.
    fn begin(&mut self, last: u32) -> Vec<ServerEvent> {
        let first = self.begun;
        self.begun = first.max(last.saturating_add(1));
        let delta = || Delta { role: Some("assistant"), content: Some(String::new()), ..Delta::default() };
        (first..self.begun).map(|index| self.event(&ChunkChoice::new(index, delta()))).collect()
    }

    fn delta(&mut self, choice: u32, kind: Option<Kind>) -> Delta {
        let call = match kind {
            Some(Kind::Text(text)) => return Delta { content: Some(text), ..Delta::default() },
            Some(Kind::Reasoning(text)) => {
                return Delta { reasoning_content: Some(text), ..Delta::default() };
            }
            Some(Kind::MalformedCall(_)) | None => return Delta::default(),
            Some(Kind::Call(ToolCallStart { index, id, name })) => {
                let is_custom = self.custom_tools.contains(&name);
                let call = StreamedCall { index, input: is_custom.then(InputReader::default) };
                let first = call.delta(Some(name), String::new());
                self.calls.insert(choice, call);

                CallDelta { id: Some(id), kind: Some(if is_custom { CUSTOM } else { FUNCTION }), ..first }
            }
            Some(Kind::Arguments(json)) => {
                let Some(call) = self.calls.get_mut(&choice) else { return Delta::default() };
                let text = call.input.as_mut().map(|input| input.push(&json)).unwrap_or(json);
                call.delta(None, text)
            }
        };
        Delta { tool_calls: vec![call], ..Delta::default() }
    }

    /// Returns the input of a custom tool that could not be streamed, if this event shows that its call has ended.
    fn end_call(&mut self, event: &ChatEvent) -> Option<ServerEvent> {
        let choice = match event {
            ChatEvent::Delta { kind: None | Some(Kind::Arguments(_)), .. } => return None,
            ChatEvent::Delta { choice, .. } | ChatEvent::Finish { choice, .. } => *choice,
            ChatEvent::Start(_) | ChatEvent::End(_) => return None,
        };

        let call = self.calls.remove(&choice)?;
        let input = call.input.as_ref()?.finish()?;
        let delta = Delta { tool_calls: vec![call.delta(None, input)], ..Delta::default() };
        Some(self.event(&ChunkChoice::new(choice, delta)))
    }

    fn usage(&self, usage: ChatUsage) -> ServerEvent {
        events::json(&ChatChunk { head: &self.head, choices: &[], usage: Some(usage.into()) })
    }
}

impl ChunkChoice {
    const fn new(index: u32, delta: Delta) -> Self {
        Self { index, delta, logprobs: None, finish_reason: None }
    }
}

impl Convert<ChatEvent> for ChatAdapter {
    const HAS_KEEP_ALIVE: bool = true;

    /// Qwen Code ignores comments, and abandons a stream after four minutes without an event.
    fn keep_alive(&mut self) -> Vec<ServerEvent> {
        if self.begun == 0 {
            self.set_head(self.head.clone());
            return self.begin(0);
        }

        let open = (0..self.begun).find(|choice| !self.ended.contains(choice));
        Vec::from_iter(open.map(|choice| self.event(&ChunkChoice::new(choice, Delta::default()))))
    }

    fn next(&mut self, event: ChatEvent) -> Vec<ServerEvent> {
        let mut events = Vec::from_iter(self.end_call(&event));

        let choice = match event {
            ChatEvent::Start(start) => {
                // All events of a stream have the same id.
                let mut head = Head::new(ID, CHUNK, &start);
                if self.begun > 0 {
                    head.id.clone_from(&self.head.id);
                }

                self.set_head(head);
                return self.begin(0);
            }
            ChatEvent::Delta { choice, kind, logprobs } => ChunkChoice {
                logprobs: ChatLogprobs::new(logprobs),
                ..ChunkChoice::new(choice, self.delta(choice, kind))
            },
            ChatEvent::Finish { choice, finish } => {
                self.ended.insert(choice);

                let mut head = std::mem::take(&mut self.head);
                head.other_numerics_from = finish.other_numerics_from;
                self.set_head(head);
                ChunkChoice {
                    finish_reason: Some(finish_reason(&finish)),
                    ..ChunkChoice::new(choice, Delta::default())
                }
            }
            ChatEvent::End(usage) => return Vec::from_iter(self.include_usage.then(|| self.usage(usage))),
        };

        events.extend(self.begin(choice.index));
        events.push(self.event(&choice));
        events
    }

    fn end(&mut self) -> Vec<ServerEvent> {
        vec![events::done()]
    }
}

impl Adapter for ChatAdapter {
    const API: ChatApi = ChatApi::Completions;

    fn whole(self, answer: ChatAnswer) -> impl Serialize {
        let call = |(start, arguments): (ToolCallStart, String)| {
            let is_custom = self.custom_tools.contains(&start.name);
            CallObject::new(start, arguments, is_custom)
        };

        let choice = |(index, ChatAnswerChoice { reasoning, text, logprobs, calls, finish })| {
            let content = (calls.is_empty() || !text.is_empty()).then_some(text);
            let tool_calls = calls.into_iter().map(call).collect();
            let reasoning_content = Some(reasoning).filter(|reasoning| !reasoning.is_empty());
            let message =
                AssistantMessage { role: "assistant", content, reasoning_content, refusal: None, tool_calls };
            ChatChoice {
                index,
                message,
                logprobs: ChatLogprobs::new(logprobs),
                finish_reason: finish_reason(&finish),
            }
        };

        let mut head = Head::new(ID, "chat.completion", &answer.start);
        head.other_numerics_from = answer.usage.tokens.other_numerics_from;
        ChatCompletion {
            head,
            choices: answer.choices.into_values().enumerate().map(choice).collect(),
            usage: answer.usage.into(),
        }
    }
}
