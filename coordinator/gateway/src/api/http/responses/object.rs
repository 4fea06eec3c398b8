//! The response object of the Responses API, and its output items.

use helixflow_proto::json::count_values;
use helixflow_proto::v1::{FinishReason, Sampling, StreamStart, ToolCallStart};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};

use super::tools::{CallKind, ToolSet};
use crate::api::http::chat_reply::TokenObject;
use crate::api::http::deltas::{ChatUsage, Finish};
use crate::request::chat::NO_TOKEN_LIMIT;
use crate::request::limits::parsed_bytes;

/// The state of a response or of an item.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum ResponseStatus {
    #[default]
    InProgress,
    Completed,
    Incomplete,
    Failed,
}

impl From<&Finish> for ResponseStatus {
    fn from(finish: &Finish) -> Self {
        if finish.reason == FinishReason::Length && !finish.has_calls {
            Self::Incomplete
        } else {
            Self::Completed
        }
    }
}

/// A model response.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub(in crate::api::http) struct ResponseObject {
    id: String,
    object: &'static str,
    /// In seconds since 1970.
    created_at: i64,
    model: String,
    pub(super) status: ResponseStatus,
    incomplete_details: Option<IncompleteDetails>,
    pub(super) error: Option<ResponseError>,
    pub(super) output: Vec<OutputItem>,
    pub(super) usage: Option<ResponseUsage>,
    /// Present if the answer comes from the semantic cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    cached: Option<bool>,
    /// Present if another replica has continued the answer inexactly: the number of tokens before that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) other_numerics_from: Option<u32>,
    #[serde(flatten)]
    settings: ResponseSettings,
    #[serde(flatten)]
    #[schemars(skip)]
    unused: UnusedFields,
}

/// The parameters that a response repeats from its request.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub(super) struct ResponseSettings {
    pub(super) frequency_penalty: f64,
    pub(super) instructions: Option<String>,
    pub(super) max_output_tokens: Option<u32>,
    pub(super) metadata: Map<String, Value>,
    pub(super) parallel_tool_calls: bool,
    pub(super) presence_penalty: f64,
    pub(super) previous_response_id: Option<String>,
    /// Whether the response is stored.
    pub(super) store: bool,
    pub(super) temperature: f64,
    pub(super) text: Value,
    pub(super) tool_choice: Value,
    pub(super) tools: Vec<Value>,
    pub(super) top_logprobs: u32,
    pub(super) top_p: f64,
}

/// The fields of features that HelixFlow lacks. Strict clients require them.
#[derive(Debug, Default, Serialize)]
struct UnusedFields {
    background: bool,
    completed_at: (),
    max_tool_calls: (),
    prompt_cache_key: (),
    reasoning: (),
    safety_identifier: (),
    service_tier: &'static str,
    truncation: &'static str,
}

#[derive(Debug, Serialize, JsonSchema)]
struct IncompleteDetails {
    reason: &'static str,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ResponseError {
    pub(super) code: &'static str,
    pub(super) message: String,
}

/// The number of tokens that a request used.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ResponseUsage {
    input_tokens: u32,
    input_tokens_details: InputDetails,
    output_tokens: u32,
    output_tokens_details: OutputDetails,
    total_tokens: u32,
}

#[derive(Debug, Serialize, JsonSchema)]
struct InputDetails {
    cached_tokens: u32,
    /// Always 0: writes to the prefix cache are not counted.
    cache_write_tokens: u32,
}

#[derive(Debug, Serialize, JsonSchema)]
struct OutputDetails {
    reasoning_tokens: u32,
}

impl From<ChatUsage> for ResponseUsage {
    fn from(ChatUsage { tokens: usage, reasoning_tokens }: ChatUsage) -> Self {
        Self {
            input_tokens: usage.prompt_tokens,
            input_tokens_details: InputDetails { cached_tokens: usage.cached_tokens, cache_write_tokens: 0 },
            output_tokens: usage.generated_tokens,
            output_tokens_details: OutputDetails { reasoning_tokens },
            total_tokens: usage.prompt_tokens.saturating_add(usage.generated_tokens),
        }
    }
}

/// A message, reasoning or a tool call.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum OutputItem {
    Message {
        id: String,
        status: ResponseStatus,
        role: &'static str,
        content: Vec<OutputText>,
    },
    Reasoning {
        id: String,
        status: ResponseStatus,
        /// Always empty.
        summary: Vec<Value>,
        content: Vec<ReasoningText>,
    },
    FunctionCall {
        #[serde(flatten)]
        head: CallHead,
        /// A JSON object as text.
        arguments: String,
    },
    CustomToolCall {
        #[serde(flatten)]
        head: CallHead,
        input: String,
    },
    ToolSearchCall {
        id: String,
        status: ResponseStatus,
        call_id: String,
        /// Always `client`.
        execution: &'static str,
        arguments: Map<String, Value>,
    },
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(super) struct CallHead {
    pub(super) id: String,
    pub(super) status: ResponseStatus,
    /// The item with the tool's output repeats it.
    pub(super) call_id: String,
    pub(super) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct OutputText {
    #[serde(rename = "type")]
    kind: &'static str,
    pub(super) text: String,
    /// Always empty.
    annotations: Vec<Value>,
    pub(super) logprobs: Vec<TokenObject>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ReasoningText {
    #[serde(rename = "type")]
    kind: &'static str,
    pub(super) text: String,
}

impl ReasoningText {
    pub(super) const fn new() -> Self {
        Self { kind: "reasoning_text", text: String::new() }
    }
}

impl OutputText {
    pub(super) const fn new(text: String, logprobs: Vec<TokenObject>) -> Self {
        Self { kind: "output_text", text, annotations: Vec::new(), logprobs }
    }
}

impl ResponseSettings {
    pub(super) fn new(sampling: &Sampling) -> Self {
        let max_output_tokens = sampling.max_tokens.filter(|tokens| *tokens != NO_TOKEN_LIMIT);
        let top_logprobs = sampling.logprobs.unwrap_or(0);
        let mut settings =
            Self { max_output_tokens, top_logprobs, temperature: 1.0, top_p: 1.0, ..Self::default() };
        settings.frequency_penalty = widen(Some(sampling.frequency_penalty)).unwrap_or_default();
        settings.presence_penalty = widen(Some(sampling.presence_penalty)).unwrap_or_default();
        settings.set_sampling(sampling);
        settings
    }

    /// Estimates their memory, with their copies in the two events that begin a stream.
    pub(super) fn kept_bytes(&self) -> usize {
        let json = serde_json::to_vec(self).unwrap_or_default();
        parsed_bytes(3 * json.len(), count_values(&json))
    }

    fn set_sampling(&mut self, sampling: &Sampling) {
        self.temperature = widen(sampling.temperature).unwrap_or(self.temperature);
        self.top_p = widen(sampling.top_p).unwrap_or(self.top_p);
    }
}

/// A plain conversion would repeat 0.7 as 0.699999988.
fn widen(value: Option<f32>) -> Option<f64> {
    value?.to_string().parse().ok()
}

impl ResponseObject {
    pub(super) fn new(settings: ResponseSettings) -> Self {
        let unused =
            UnusedFields { service_tier: "default", truncation: "disabled", ..UnusedFields::default() };
        Self { object: "response", settings, unused, ..Self::default() }
    }

    /// `id` is that of a stored response. A response that has begun before its stream keeps its id.
    pub(super) fn begin(&mut self, start: StreamStart, id: Option<String>) {
        if self.id.is_empty() {
            self.id = id.unwrap_or_else(|| format!("resp_{}", start.stream_id));
        }

        self.created_at = start.render_time_unix_ms / 1000;
        self.model = start.model;
        self.cached = start.cached.then_some(true);
        self.settings.set_sampling(&start.default_sampling.unwrap_or_default());
    }

    pub(super) fn finish(&mut self, finish: &Finish) {
        self.status = finish.into();
        let is_incomplete = self.status == ResponseStatus::Incomplete;
        self.incomplete_details = is_incomplete.then_some(IncompleteDetails { reason: "max_output_tokens" });
    }

    /// Returns the id of the next output item.
    pub(super) fn item_id(&self, prefix: &str) -> String {
        format!("{}_{}", self.id.replacen("resp", prefix, 1), self.output.len())
    }

    pub(super) fn message(&self, status: ResponseStatus, text: Option<OutputText>) -> OutputItem {
        OutputItem::Message {
            id: self.item_id("msg"),
            status,
            role: "assistant",
            content: Vec::from_iter(text),
        }
    }

    pub(super) fn reasoning(&self, status: ResponseStatus, text: Option<ReasoningText>) -> OutputItem {
        OutputItem::Reasoning {
            id: self.item_id("rs"),
            status,
            summary: Vec::new(),
            content: Vec::from_iter(text),
        }
    }

    /// Returns the beginning of a call, and its kind.
    pub(super) fn call(&self, call: ToolCallStart, tools: &ToolSet) -> (CallHead, CallKind) {
        let tool = tools.find(call.name);
        let id = self.item_id(match tool.kind {
            CallKind::Function => "fc",
            CallKind::Custom => "ctc",
            CallKind::ToolSearch => "tsc",
        });

        let status = ResponseStatus::InProgress;
        (CallHead { id, status, call_id: call.id, name: tool.name, namespace: tool.namespace }, tool.kind)
    }
}
