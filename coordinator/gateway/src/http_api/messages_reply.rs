//! Responses of `/v1/messages`, streaming and non-streaming.

use axum::response::sse::Event as ServerEvent;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{ChoiceEnd, FinishReason, StreamStart, Usage};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use super::events::{self, Convert};
use super::reply::call_id;
use super::tools::{ToolCall, ToolCallReader};
use crate::answer::Answer;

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
const fn stop_reason(reason: FinishReason, has_calls: bool) -> &'static str {
    match reason {
        _ if has_calls => "tool_use",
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

    pub(super) fn new(answer: Answer, tools: &[String]) -> Self {
        let Answer { start, choices, usage } = answer;
        let choice = choices.into_iter().next().unwrap_or_default();
        let (text, calls) = if tools.is_empty() {
            (choice.text, Vec::new())
        } else {
            ToolCallReader::read(&choice.text, tools)
        };
        let stop_reason = Some(stop_reason(choice.reason, !calls.is_empty()));
        let text = (calls.is_empty() || !text.is_empty()).then_some(ContentBlock::Text { text });
        let calls = calls.into_iter().enumerate().map(|(number, ToolCall { name, arguments })| {
            ContentBlock::ToolUse { id: call_id(&start.stream_id, 0, number), name, input: arguments }
        });
        Self {
            content: text.into_iter().chain(calls).collect(),
            stop_reason,
            stop_sequence: Some(choice.stop).filter(|stop| !stop.is_empty()),
            usage: usage.into(),
            ..Self::begun(&start)
        }
    }
}

/// Turns a stream into the events of an answer.
pub(super) struct MessageEvents {
    stream_id: String,
    reader: ToolCallReader,
    /// The names of the tools that the model may call.
    tools: Vec<String>,
    /// Whether the block with text has begun.
    has_text: bool,
    /// The number of blocks that have ended.
    blocks: usize,
    end: ChoiceEnd,
    has_calls: bool,
}

/// Returns an event whose name is also in its data.
fn event(kind: &'static str, mut data: Value) -> ServerEvent {
    data["type"] = json!(kind);
    events::json(&data).event(kind)
}

impl MessageEvents {
    pub(super) fn new(tools: Vec<String>) -> Self {
        Self {
            stream_id: String::new(),
            reader: ToolCallReader::default(),
            tools,
            has_text: false,
            blocks: 0,
            end: ChoiceEnd::default(),
            has_calls: false,
        }
    }

    fn text(&mut self, text: &str) -> Vec<ServerEvent> {
        if text.is_empty() {
            return Vec::new();
        }
        let index = self.blocks;
        let begins = !std::mem::replace(&mut self.has_text, true);
        let begin = begins.then(|| {
            event(
                "content_block_start",
                json!({ "index": index, "content_block": { "type": "text", "text": "" } }),
            )
        });
        let delta = json!({ "index": index, "delta": { "type": "text_delta", "text": text } });
        begin.into_iter().chain([event("content_block_delta", delta)]).collect()
    }

    fn call(&mut self, number: usize, call: &ToolCall) -> Vec<ServerEvent> {
        let index = self.blocks;
        self.blocks += 1;
        let id = call_id(&self.stream_id, 0, number);
        let block = json!({ "type": "tool_use", "id": id, "name": call.name, "input": {} });
        let delta = json!({ "type": "input_json_delta", "partial_json": call.arguments.to_string() });
        vec![
            event("content_block_start", json!({ "index": index, "content_block": block })),
            event("content_block_delta", json!({ "index": index, "delta": delta })),
            event("content_block_stop", json!({ "index": index })),
        ]
    }

    fn choice_end(&mut self, end: ChoiceEnd) -> Vec<ServerEvent> {
        self.end = end;
        let (rest, calls) = std::mem::take(&mut self.reader).end(&self.tools);
        let mut events = self.text(&rest);
        if std::mem::take(&mut self.has_text) {
            events.push(event("content_block_stop", json!({ "index": self.blocks })));
            self.blocks += 1;
        }
        self.has_calls = !calls.is_empty();
        events.extend(calls.iter().enumerate().flat_map(|(number, call)| self.call(number, call)));
        events
    }
}

impl Convert for MessageEvents {
    fn next(&mut self, message: Event) -> Vec<ServerEvent> {
        match message {
            Event::Start(start) => {
                let begun = event("message_start", json!({ "message": MessageObject::begun(&start) }));
                self.stream_id = start.stream_id;
                vec![begun]
            }
            Event::Chunk(chunk) => {
                let text = if self.tools.is_empty() { chunk.text } else { self.reader.push(&chunk.text) };
                self.text(&text)
            }
            Event::ChoiceEnd(end) => self.choice_end(end),
            Event::End(_) => Vec::new(),
        }
    }

    fn end(&mut self, usage: Usage) -> Vec<ServerEvent> {
        let stop = Some(&self.end.stop).filter(|stop| !stop.is_empty());
        let delta =
            json!({ "stop_reason": stop_reason(self.end.reason(), self.has_calls), "stop_sequence": stop });
        let usage = MessageUsage::from(usage);
        vec![
            event("message_delta", json!({ "delta": delta, "usage": usage })),
            event("message_stop", json!({})),
        ]
    }
}
