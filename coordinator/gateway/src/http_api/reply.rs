//! Response types shared by the OpenAI-compatible endpoints.

use helixflow_proto::v1::{FinishReason, StreamStart, Usage};
use ring::digest::{SHA256, digest};
use schemars::JsonSchema;
use serde::Serialize;

/// The templates of Mistral's models demand call ids of this many letters and digits.
pub(super) const CALL_ID_LENGTH: usize = 9;

/// What is the same in all parts of an answer.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub(super) struct Head {
    id: String,
    object: &'static str,
    /// In seconds since 1970.
    created: i64,
    model: String,
    /// Answers to the same request with the same fingerprint and seed have the same tokens.
    system_fingerprint: String,
    /// Present if the answer comes from the semantic cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    cached: Option<bool>,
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
        }
    }
}

/// Derives a call id from any text.
pub(super) fn short_id(text: &str) -> String {
    let hash = digest(&SHA256, text.as_bytes());
    hash.as_ref().iter().take(5).map(|byte| format!("{byte:02x}")).collect::<String>()[..CALL_ID_LENGTH]
        .to_owned()
}

/// Names why a choice ended.
pub(super) const fn finish_reason(reason: FinishReason) -> &'static str {
    match reason {
        FinishReason::Length => "length",
        FinishReason::EndOfSequence | FinishReason::Stop | FinishReason::Unspecified => "stop",
    }
}
