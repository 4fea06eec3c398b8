//! vLLM's OpenAI-compatible server.

use serde_json::{Value, json};

use super::{ChoiceRequest, EngineApi, EngineEvent, EngineInfo, Parsers, gauge, openai};
use crate::attached::error::EngineError;
use crate::attached::token_names::TokenNames;

/// The parser that reads a model's `response_template`.
const TEMPLATE_PARSER: &str = "hf";

pub(super) struct Vllm;

impl EngineApi for Vllm {
    fn info_path(&self) -> &'static str {
        "/version"
    }

    fn read_info(&self, info: &Value) -> EngineInfo {
        EngineInfo { version: info["version"].as_str().map(str::to_owned), ..EngineInfo::default() }
    }

    fn kv_usage(&self, metrics: &str) -> Option<f64> {
        gauge(metrics, "vllm:kv_cache_usage_perc")
    }

    fn returns_chat_token_ids(&self) -> bool {
        true
    }

    fn tokenize_path(&self) -> Option<&'static str> {
        Some("/tokenize")
    }

    fn truncates_pairs(&self) -> bool {
        true
    }

    fn parser_arguments(&self, mut parsers: Parsers<'_>) -> Vec<String> {
        if parsers.has_response_template && parsers.tool_calls.or(parsers.reasoning).is_none() {
            (parsers.tool_calls, parsers.reasoning) = (Some(TEMPLATE_PARSER), Some(TEMPLATE_PARSER));
        }
        let auto_choice = parsers.tool_calls.map(|_| "--enable-auto-tool-choice".to_owned());
        parsers.flags().into_iter().chain(auto_choice).collect()
    }

    fn path(&self) -> &'static str {
        openai::PATH
    }

    fn body(&self, request: &ChoiceRequest<'_>) -> Value {
        let mut body = openai::body(request);
        if request.sampling.logprobs.is_some() {
            body["return_tokens_as_token_ids"] = json!(true);
        }
        body
    }

    fn read_event(
        &self,
        event: Value,
        alternatives: usize,
        names: &TokenNames,
    ) -> Result<EngineEvent, EngineError> {
        openai::read_event(event, alternatives, names)
    }
}
