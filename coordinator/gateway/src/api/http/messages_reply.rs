//! Responses of `/v1/messages`, streaming and non-streaming.

use axum::response::sse::Event as ServerEvent;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::{FinishReason, StreamStart, ToolCallStart, Usage};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use super::adapter::Adapter;
use super::deltas::{ChatAnswer, ChatAnswerChoice, ChatEvent, Finish};
use super::events::{Convert, named};
use super::surrogates::parse_json;
use super::wording::ChatApi;

/// Clients drop a thinking block without a signature instead of sending it back. Nothing checks it.
const SIGNATURE: &str = "aGVsaXhmbG93";

/// A whole answer.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct MessageObject {
    id: String,
    #[serde(rename = "type")]
    kind: &'static str,
    role: &'static str,
    model: String,
    content: Vec<ContentBlock>,
    stop_reason: Option<&'static str>,
    stop_sequence: Option<String>,
    usage: MessageUsage,
    /// Present if the answer comes from the semantic cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    cached: Option<bool>,
    /// Present if another replica has continued the answer inexactly: the number of tokens before that.
    #[serde(skip_serializing_if = "Option::is_none")]
    other_numerics_from: Option<u32>,
}

#[derive(Debug, PartialEq, Serialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
enum ContentBlock {
    Text { text: String },
    Thinking { thinking: String, signature: &'static str },
    ToolUse { id: String, name: String, input: Value },
}

#[derive(Clone, Copy, Debug, Default, Serialize, JsonSchema)]
struct MessageUsage {
    input_tokens: u32,
    output_tokens: u32,
    cache_read_input_tokens: u32,
}

impl From<Usage> for MessageUsage {
    fn from(usage: Usage) -> Self {
        Self {
            // The interface counts cached tokens apart.
            input_tokens: usage.prompt_tokens.saturating_sub(usage.cached_tokens),
            output_tokens: usage.generated_tokens,
            cache_read_input_tokens: usage.cached_tokens,
        }
    }
}

/// Names why an answer ended.
const fn stop_reason(finish: &Finish, usage: &Usage, max_tokens: u32) -> &'static str {
    match finish.reason {
        _ if finish.has_calls => "tool_use",
        FinishReason::Length if usage.generated_tokens < max_tokens => "model_context_window_exceeded",
        FinishReason::Length => "max_tokens",
        FinishReason::Stop => "stop_sequence",
        FinishReason::EndOfSequence | FinishReason::Unspecified => "end_turn",
    }
}

impl MessageObject {
    /// An answer without content, which is how its stream begins.
    fn begun(start: &StreamStart) -> Self {
        let usage = Usage { prompt_tokens: start.prompt_tokens, ..Usage::default() };
        Self {
            id: format!("msg_{}", start.stream_id),
            kind: "message",
            role: "assistant",
            model: start.model.clone(),
            content: Vec::new(),
            stop_reason: None,
            stop_sequence: None,
            usage: usage.into(),
            cached: start.cached.then_some(true),
            other_numerics_from: None,
        }
    }
}

/// Writes the responses of the Messages API.
pub(super) struct MessagesAdapter {
    max_tokens: u32,
    /// The open block, as it began.
    open: Option<ContentBlock>,
    /// The number of blocks that have ended.
    blocks: usize,
    finish: Finish,
}

impl MessagesAdapter {
    pub(super) fn new(max_tokens: u32) -> Self {
        Self { max_tokens, open: None, blocks: 0, finish: Finish::default() }
    }

    fn delta(&self, delta: &Value) -> ServerEvent {
        named("content_block_delta", json!({ "index": self.blocks, "delta": delta }))
    }

    fn start_block(&mut self, block: ContentBlock) -> Vec<ServerEvent> {
        let mut events = self.stop_block();
        events.push(named("content_block_start", json!({ "index": self.blocks, "content_block": block })));
        self.open = Some(block);
        events
    }

    fn stop_block(&mut self) -> Vec<ServerEvent> {
        let Some(block) = self.open.take() else { return Vec::new() };
        let signature = matches!(block, ContentBlock::Thinking { .. })
            .then(|| self.delta(&json!({ "type": "signature_delta", "signature": SIGNATURE })));
        let stop = named("content_block_stop", json!({ "index": self.blocks }));
        self.blocks += 1;
        signature.into_iter().chain([stop]).collect()
    }

    fn add(&mut self, kind: Kind) -> Vec<ServerEvent> {
        let (block, delta) = match kind {
            Kind::Call(ToolCallStart { id, name, .. }) => {
                return self.start_block(ContentBlock::ToolUse { id, name, input: json!({}) });
            }
            Kind::Arguments(json) => {
                return vec![self.delta(&json!({ "type": "input_json_delta", "partial_json": json }))];
            }
            Kind::MalformedCall(_) => return self.stop_block(),
            Kind::Text(text) => {
                (ContentBlock::Text { text: String::new() }, json!({ "type": "text_delta", "text": text }))
            }
            Kind::Reasoning(text) => (
                ContentBlock::Thinking { thinking: String::new(), signature: "" },
                json!({ "type": "thinking_delta", "thinking": text }),
            ),
        };
        let mut events =
            if self.open.as_ref() == Some(&block) { Vec::new() } else { self.start_block(block) };
        events.push(self.delta(&delta));
        events
    }
}

impl Convert<ChatEvent> for MessagesAdapter {
    fn next(&mut self, event: ChatEvent) -> Vec<ServerEvent> {
        match event {
            ChatEvent::Start(start) => {
                vec![named("message_start", json!({ "message": MessageObject::begun(&start) }))]
            }
            ChatEvent::Delta { kind, .. } => kind.map(|kind| self.add(kind)).unwrap_or_default(),
            ChatEvent::Finish { finish, .. } => {
                self.finish = finish;
                self.stop_block()
            }
            ChatEvent::End(usage) => {
                let reason = stop_reason(&self.finish, &usage.tokens, self.max_tokens);
                let delta = json!({ "stop_reason": reason, "stop_sequence": self.finish.stop });
                let mut stop = json!({});
                if let Some(tokens) = usage.tokens.other_numerics_from {
                    stop["other_numerics_from"] = tokens.into();
                }

                let usage = MessageUsage::from(usage.tokens);
                vec![
                    named("message_delta", json!({ "delta": delta, "usage": usage })),
                    named("message_stop", stop),
                ]
            }
        }
    }
}

impl Adapter for MessagesAdapter {
    const API: ChatApi = ChatApi::Messages;

    fn whole(self, ChatAnswer { start, choices, usage }: ChatAnswer) -> impl Serialize {
        let ChatAnswerChoice { reasoning, text, calls, finish, .. } =
            choices.into_values().next().unwrap_or_default();
        let text = (calls.is_empty() || !text.is_empty()).then_some(ContentBlock::Text { text });
        let thinking = (!reasoning.is_empty())
            .then_some(ContentBlock::Thinking { thinking: reasoning, signature: SIGNATURE });
        let call = |(ToolCallStart { id, name, .. }, arguments): (_, String)| ContentBlock::ToolUse {
            id,
            name,
            input: parse_json(arguments.as_bytes()).unwrap_or_else(|_| json!({})),
        };

        MessageObject {
            content: thinking.into_iter().chain(text).chain(calls.into_iter().map(call)).collect(),
            stop_reason: Some(stop_reason(&finish, &usage.tokens, self.max_tokens)),
            stop_sequence: finish.stop,
            usage: usage.tokens.into(),
            other_numerics_from: usage.tokens.other_numerics_from,
            ..MessageObject::begun(&start)
        }
    }
}
