//! Response types shared by the OpenAI-compatible endpoints.

use helixflow_proto::v1::{FinishReason, StreamStart, Usage};
use schemars::JsonSchema;
use serde::Serialize;

use super::deltas::ChatUsage;

/// The fields that all parts of an answer share.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub(super) struct Head {
    pub(super) id: String,
    object: &'static str,
    /// In seconds since 1970.
    created: i64,
    model: String,
    /// Answers to the same request with the same fingerprint and seed have the same tokens.
    system_fingerprint: String,
    /// Present if the answer comes from the semantic cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    cached: Option<bool>,
    /// Present if another replica has continued the answer inexactly: the number of tokens before that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) other_numerics_from: Option<u32>,
}

impl Head {
    pub(super) fn new(prefix: &str, object: &'static str, start: &StreamStart) -> Self {
        Self {
            id: format!("{prefix}-{}", start.stream_id),
            object,
            created: start.render_time_unix_ms / 1000,
            model: start.model.clone(),
            system_fingerprint: start.numerics_class.clone(),
            cached: start.cached.then_some(true),
            other_numerics_from: None,
        }
    }
}

/// The number of tokens that a request used.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
pub(super) struct UsageObject {
    prompt_tokens: u32,
    completion_tokens: u32,
    total_tokens: u32,
    prompt_tokens_details: PromptDetails,
    /// Present if the model has reasoned.
    #[serde(skip_serializing_if = "Option::is_none")]
    completion_tokens_details: Option<CompletionDetails>,
}

#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
struct CompletionDetails {
    reasoning_tokens: u32,
}

#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
struct PromptDetails {
    cached_tokens: u32,
}

impl From<Usage> for UsageObject {
    fn from(usage: Usage) -> Self {
        Self {
            prompt_tokens: usage.prompt_tokens,
            completion_tokens: usage.generated_tokens,
            total_tokens: usage.prompt_tokens.saturating_add(usage.generated_tokens),
            prompt_tokens_details: PromptDetails { cached_tokens: usage.cached_tokens },
            completion_tokens_details: None,
        }
    }
}

impl From<ChatUsage> for UsageObject {
    fn from(ChatUsage { tokens, reasoning_tokens }: ChatUsage) -> Self {
        let details = (reasoning_tokens > 0).then_some(CompletionDetails { reasoning_tokens });
        Self { completion_tokens_details: details, ..tokens.into() }
    }
}

/// Names why a choice ended.
pub(super) const fn finish_reason(reason: FinishReason) -> &'static str {
    match reason {
        FinishReason::Length => "length",
        FinishReason::EndOfSequence | FinishReason::Stop | FinishReason::Unspecified => "stop",
    }
}
