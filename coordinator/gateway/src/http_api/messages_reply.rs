//! Responses of `/v1/messages`, streaming and non-streaming.

use axum::response::sse::Event as ServerEvent;
use helixflow_proto::v1::{FinishReason, StreamStart, Usage};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use super::adapter::Adapter;
use super::deltas::{Call, ChatAnswer, ChatAnswerChoice, ChatDelta, Finish};
use super::events::{Convert, named};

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
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
enum ContentBlock {
    Text { text: String },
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
const fn stop_reason(finish: &Finish) -> &'static str {
    match finish.reason {
        _ if finish.has_calls => "tool_use",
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
        }
    }
}

/// Writes the responses of the Messages API.
#[derive(Default)]
pub(super) struct MessagesAdapter {
    /// Whether a text block is open.
    is_in_text: bool,
    /// The number of blocks that have ended.
    blocks: usize,
    finish: Finish,
}

impl MessagesAdapter {
    fn start_block(&self, block: &ContentBlock) -> ServerEvent {
        named("content_block_start", json!({ "index": self.blocks, "content_block": block }))
    }

    fn delta(&self, delta: &Value) -> ServerEvent {
        named("content_block_delta", json!({ "index": self.blocks, "delta": delta }))
    }

    fn stop_block(&mut self) -> ServerEvent {
        self.blocks += 1;
        named("content_block_stop", json!({ "index": self.blocks - 1 }))
    }

    fn text(&mut self, text: &str) -> Vec<ServerEvent> {
        let is_new = !std::mem::replace(&mut self.is_in_text, true);
        let start = is_new.then(|| self.start_block(&ContentBlock::Text { text: String::new() }));
        start.into_iter().chain([self.delta(&json!({ "type": "text_delta", "text": text }))]).collect()
    }

    fn stop_text(&mut self) -> Vec<ServerEvent> {
        Vec::from_iter(std::mem::take(&mut self.is_in_text).then(|| self.stop_block()))
    }

    fn call(&mut self, Call { id, name, arguments, .. }: Call) -> Vec<ServerEvent> {
        let mut events = self.stop_text();
        events.extend([
            self.start_block(&ContentBlock::ToolUse { id, name, input: json!({}) }),
            self.delta(&json!({ "type": "input_json_delta", "partial_json": arguments.to_string() })),
            self.stop_block(),
        ]);
        events
    }
}

impl Convert<ChatDelta> for MessagesAdapter {
    fn next(&mut self, delta: ChatDelta) -> Vec<ServerEvent> {
        match delta {
            ChatDelta::Start(start) => {
                vec![named("message_start", json!({ "message": MessageObject::begun(&start) }))]
            }
            ChatDelta::Text { text, .. } => self.text(&text),
            ChatDelta::Call { call, .. } => self.call(call),
            ChatDelta::Finish { finish, .. } => {
                self.finish = finish;
                self.stop_text()
            }
            ChatDelta::End(usage) => {
                let delta =
                    json!({ "stop_reason": stop_reason(&self.finish), "stop_sequence": self.finish.stop });
                let usage = MessageUsage::from(usage);
                vec![
                    named("message_delta", json!({ "delta": delta, "usage": usage })),
                    named("message_stop", json!({})),
                ]
            }
        }
    }
}

impl Adapter for MessagesAdapter {
    fn whole(self, ChatAnswer { start, choices, usage }: ChatAnswer) -> impl Serialize {
        let ChatAnswerChoice { text, calls, finish, .. } = choices.into_values().next().unwrap_or_default();
        let text = (calls.is_empty() || !text.is_empty()).then_some(ContentBlock::Text { text });
        let call = |Call { id, name, arguments, .. }| ContentBlock::ToolUse { id, name, input: arguments };
        MessageObject {
            content: text.into_iter().chain(calls.into_iter().map(call)).collect(),
            stop_reason: Some(stop_reason(&finish)),
            stop_sequence: finish.stop,
            usage: usage.into(),
            ..MessageObject::begun(&start)
        }
    }
}
