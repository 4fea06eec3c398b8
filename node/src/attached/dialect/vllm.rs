//! vLLM's OpenAI-compatible server.

use serde_json::{Value, json};

use super::{ChoiceRequest, EngineApi, EngineEvent, EngineInfo, gauge, openai};
use crate::attached::error::EngineError;
use crate::attached::token_names::TokenNames;

pub(super) struct Vllm;

impl EngineApi for Vllm {
    fn info_path(&self) -> &'static str {
        "/version"
    }

    fn read_info(&self, info: &Value) -> EngineInfo {
        EngineInfo { version: info["version"].as_str().map(str::to_owned), max_sequence: None }
    }

    fn kv_usage(&self, metrics: &str) -> Option<f64> {
        gauge(metrics, "vllm:kv_cache_usage_perc")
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
