//! Truncation of texts for embeddings and reranking: vLLM's `truncate_prompt_tokens`, and Jina's and Cohere's `truncate`.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::dispatch::embeddings::TRUNCATE_TO_CONTEXT;

/// Whether a text that is longer than the model's context loses its end, instead of being refused.
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected true, false, \"END\" or \"NONE\"")]
pub(super) enum Truncate {
    Enabled(bool),
    Side(TruncatedSide),
}

/// The part of a text that is cut off.
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum TruncatedSide {
    End,
    None,
}

/// Returns the native API's `truncate_prompt_tokens`, if the request has either option. A number of tokens takes precedence.
pub(super) fn prompt_tokens(tokens: Option<i32>, truncate: Option<Truncate>) -> Option<i32> {
    tokens.or(truncate.map(|truncate| match truncate {
        Truncate::Enabled(true) | Truncate::Side(TruncatedSide::End) => TRUNCATE_TO_CONTEXT,
        Truncate::Enabled(false) | Truncate::Side(TruncatedSide::None) => 0,
    }))
}
