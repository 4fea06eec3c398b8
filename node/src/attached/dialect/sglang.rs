//! SGLang's OpenAI-compatible server. It names the alternatives of a token by their text.

use helixflow_model::Priority;
use serde_json::{Value, json};

use super::{ChoiceRequest, EngineApi, EngineEvent, EngineInfo, EngineLoad, Parsers, mean, openai};
use crate::attached::error::EngineError;
use crate::attached::token_names::TokenNames;

pub(super) struct Sglang;

impl EngineApi for Sglang {
    fn info_path(&self) -> &'static str {
        "/server_info"
    }

    fn read_info(&self, info: &Value) -> EngineInfo {
        // SGLang starts with a KV cache that is smaller than the context, and refuses requests that might outgrow it.
        EngineInfo {
            version: info["version"].as_str().map(str::to_owned),
            max_sequence: info["max_req_len"].as_u64(),
            takes_images: None,
        }
    }

    /// Each tensor-parallel rank may repeat the same figures.
    fn read_load(&self, metrics: &str) -> EngineLoad {
        EngineLoad {
            kv_usage: mean(metrics, "sglang:token_usage"),
            kv_tokens: mean(metrics, "sglang:max_total_num_tokens"),
            running: mean(metrics, "sglang:num_running_reqs"),
            waiting: mean(metrics, "sglang:num_queue_reqs"),
        }
    }

    fn parser_arguments(&self, parsers: Parsers<'_>) -> Vec<String> {
        parsers.flags()
    }

    fn path(&self) -> &'static str {
        openai::PATH
    }

    fn body(&self, request: &ChoiceRequest<'_>) -> Value {
        let mut body = openai::body(request);
        // Without an alternative, the prompt would get no log-probabilities.
        if request.echo && request.sampling.logprobs == Some(0) {
            body["logprobs"] = json!(1);
        }
        match request.priority {
            Priority::High => body["priority"] = json!(1),
            Priority::Normal => {}
            Priority::Low => body["priority"] = json!(-1),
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
