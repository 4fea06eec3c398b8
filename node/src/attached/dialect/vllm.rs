//! vLLM's OpenAI-compatible server.

use helixflow_model::Priority;
use serde_json::{Value, json};

use super::{
    ChoiceRequest, EngineApi, EngineEvent, EngineInfo, EngineLoad, Parsers, mean, openai, series, total,
};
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

    fn read_load(&self, metrics: &str) -> EngineLoad {
        let sizes = series(metrics, "vllm:cache_config_info").filter_map(|(labels, _)| cache_tokens(labels));
        EngineLoad {
            kv_usage: mean(metrics, "vllm:kv_cache_usage_perc"),
            kv_tokens: sizes.reduce(|sum, tokens| sum + tokens),
            running: total(metrics, "vllm:num_requests_running"),
            waiting: total(metrics, "vllm:num_requests_waiting"),
        }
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
        if !request.allowed.is_empty() {
            body["allowed_token_ids"] = request.allowed.iter().map(|token| token.0).collect();
        }
        match request.priority {
            Priority::High => body["priority"] = json!(-1),
            Priority::Normal => {}
            Priority::Low => body["priority"] = json!(1),
        }
        body
    }

    fn read_event(
        &self,
        event: &[u8],
        alternatives: usize,
        names: &TokenNames,
    ) -> Result<EngineEvent, EngineError> {
        openai::read_event(event, alternatives, names)
    }
}

/// Reads the size of the KV cache from the labels that describe it. Older releases state only its blocks.
fn cache_tokens(labels: &str) -> Option<f64> {
    let number = |name: &str| {
        let value =
            labels.split(['{', ',', '}']).find_map(|label| label.strip_prefix(name)?.strip_prefix('='))?;
        value.trim_matches('"').parse::<f64>().ok()
    };
    number("kv_cache_size_tokens").or_else(|| Some(number("num_gpu_blocks")? * number("block_size")?))
}
