//! `llama-server` of llama.cpp, through its native route `/completion`.

use helixflow_engine::sampling::Logprobs;
use helixflow_model::{Capabilities, FinishReason, Sampling, TokenId, WeightFormat};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::kind::EngineKind;
use super::token_names::TokenNames;
use super::{ChoiceRequest, EngineApi, EngineEvent, EngineInfo, EngineLoad, parse_event, unreadable, vllm};
use crate::attached::error::EngineError;

/// Without capabilities, the remaining fields are never used.
pub(super) const KIND: EngineKind = EngineKind {
    capabilities: Capabilities::NONE,
    format: WeightFormat::Gguf,
    reserve: None,
    ..vllm::ASSUMED
};

pub(super) const API: EngineApi = EngineApi {
    info_path: "/props",
    read_info,
    read_load: |_| EngineLoad::default(),
    unsupported,
    takes_end_tokens: false,
    takes_cache_salt: false,
    penalizes_prompt: true,
    returns_chat_token_ids: false,
    hides_forbidden_tools: false,
    tokenize_path: None,
    truncates_pairs: false,
    parser_arguments: |_| Vec::new(),
    path: "/completion",
    body,
    read_event,
};

fn read_info(info: &Value) -> EngineInfo {
    EngineInfo {
        version: info["build_info"].as_str().map(str::to_owned),
        takes_images: info["modalities"]["vision"].as_bool(),
        ..EngineInfo::default()
    }
}

fn unsupported(sampling: &Sampling) -> Option<&'static str> {
    (sampling.min_tokens > 0).then_some("min_tokens").or(sampling.prompt_logprobs.map(|_| "prompt_logprobs"))
}

fn body(request: &ChoiceRequest<'_>) -> Value {
    let ChoiceRequest { prompt_tokens, sampling, max_tokens, seed, schema, .. } = request;
    let mut body = json!({
        "stream": true,
        "n_predict": max_tokens,
        // The engine has no metric that shows a long prefill.
        "return_progress": true,
        // The engine's own defaults would apply further samplers, in another order.
        "samplers": ["penalties", "temperature", "min_p", "top_k", "top_p"],
        "temperature": sampling.temperature,
        "min_p": sampling.min_p,
        "top_k": sampling.top_k,
        "top_p": sampling.top_p,
        "repeat_penalty": sampling.repetition_penalty,
        "presence_penalty": sampling.presence_penalty,
        "frequency_penalty": sampling.frequency_penalty,
        "logit_bias": Vec::from_iter(&sampling.logit_bias),
        // The whole sequence.
        "repeat_last_n": prompt_tokens + *max_tokens as usize,
        "ignore_eos": sampling.ignore_eos,
        // One alternative, since none would leave out the token's own.
        "n_probs": sampling.logprobs.map_or(0, |count| count.max(1)),
    });

    if let Some(seed) = seed {
        // With all bits set, the engine would choose a seed.
        body["seed"] = json!(seed & u64::from(u32::MAX >> 1));
    }

    if let Some(schema) = schema {
        body["json_schema"] = json!(schema);
    }

    body
}

fn read_event(event: &[u8], alternatives: usize, _: &TokenNames) -> Result<EngineEvent, EngineError> {
    LlamaEvent::deserialize(parse_event(event)?).map_err(unreadable)?.into_event(alternatives)
}

#[derive(Deserialize)]
struct LlamaEvent {
    #[serde(default)]
    content: String,
    #[serde(default)]
    tokens: Vec<u32>,
    stop: bool,
    #[serde(default)]
    stop_type: String,
    #[serde(default)]
    tokens_predicted: usize,
    #[serde(default)]
    completion_probabilities: Vec<LlamaProbability>,
    prompt_progress: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct LlamaProbability {
    id: u32,
    logprob: f32,
    #[serde(default)]
    top_logprobs: Vec<LlamaProbability>,
}

impl LlamaEvent {
    fn into_event(self, alternatives: usize) -> Result<EngineEvent, EngineError> {
        // Such an event has a token that was never generated.
        if self.prompt_progress.is_some() {
            return Ok(EngineEvent { is_prefill_progress: true, ..EngineEvent::default() });
        }

        if self.stop {
            let finish = match self.stop_type.as_str() {
                "limit" => FinishReason::Length,
                "eos" | "word" => FinishReason::EndOfSequence,
                other => {
                    return Err(EngineError::Failed(format!(
                        "the engine ended the response without a known finish reason: {other:?}"
                    )));
                }
            };
            return Ok(EngineEvent { finish: Some(finish), is_last: true, ..EngineEvent::default() });
        }

        let mut probabilities = self.completion_probabilities.into_iter();
        let mut logprobs = |token: u32| {
            let chosen = probabilities.next().filter(|chosen| chosen.id == token)?;
            let top = chosen.top_logprobs.iter().take(alternatives);
            Some(Logprobs {
                chosen: chosen.logprob,
                top: top.map(|other| (TokenId(other.id), other.logprob)).collect(),
            })
        };

        let tokens = self.tokens.iter().map(|token| (TokenId(*token), logprobs(*token))).collect();
        Ok(EngineEvent {
            tokens,
            completed: Some((self.content, self.tokens_predicted)),
            ..EngineEvent::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attached::dialect::Dialect;
    use crate::attached::dialect::tests::read;

    #[test]
    fn events_of_llama_server_are_read_without_the_count_of_cached_tokens() {
        let token = r#"{"content":" a","tokens":[5],"stop":false,"tokens_predicted":3,
            "completion_probabilities":[{"id":5,"logprob":-0.5,"top_logprobs":[{"id":5,"logprob":-0.5},{"id":6,"logprob":-1}]}]}"#;
        let logprobs = Logprobs { chosen: -0.5, top: vec![(TokenId(5), -0.5)] };
        let expected = EngineEvent {
            tokens: vec![(TokenId(5), Some(logprobs))],
            completed: Some((" a".to_owned(), 3)),
            ..EngineEvent::default()
        };
        assert_eq!(read(Dialect::LlamaServer, token), Ok(expected));

        let progress =
            r#"{"content":"","tokens":[0],"stop":false,"prompt_progress":{"total":4,"processed":2}}"#;
        let expected = EngineEvent { is_prefill_progress: true, ..EngineEvent::default() };
        assert_eq!(read(Dialect::LlamaServer, progress), Ok(expected));

        let end = r#"{"content":"","tokens":[],"stop":true,"stop_type":"limit","tokens_evaluated":50,"timings":{"prompt_n":10}}"#;
        let expected = EngineEvent {
            cached: None,
            finish: Some(FinishReason::Length),
            is_last: true,
            ..EngineEvent::default()
        };
        assert_eq!(read(Dialect::LlamaServer, end), Ok(expected));
    }
}
