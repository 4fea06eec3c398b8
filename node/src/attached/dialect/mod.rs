//! The differences between attached engines. One module for each declares its capabilities, builds its requests and parses its responses. Pure.

pub(super) mod chat;
pub(super) mod embeddings;
#[cfg(test)]
mod feature_tables;
pub(super) mod flags;
pub(super) mod kind;
mod llama_server;
pub(super) mod offload;
mod openai;
pub(super) mod prompt_json;
pub(super) mod rerank;
mod sglang;
pub(super) mod token_names;
pub(super) mod transcription;
pub(super) mod transfer;
mod vllm;

use std::collections::BTreeMap;

use helixflow_engine::kv::CacheSalt;
use helixflow_engine::sampling::Logprobs;
use helixflow_model::{FinishReason, ModelTask, Priority, Sampling, TokenId};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::kind::EngineKind;
use crate::attached::error::{EngineError, error_text};
pub(super) use openai::read_scores;
use token_names::TokenNames;

/// How an engine is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Dialect {
    /// `llama-server` of llama.cpp.
    LlamaServer,
    /// vLLM.
    Vllm,
    /// SGLang.
    Sglang,
    /// vLLM or SGLang, whichever the engine reports at its start. An engine that reports neither is called like vLLM.
    Completions,
}

impl Dialect {
    /// Returns the declaration of the engine that a command starts.
    pub(super) fn kind(self, command: &[String]) -> &'static EngineKind {
        match self {
            Self::LlamaServer => &llama_server::KIND,
            Self::Vllm => &vllm::KIND,
            Self::Completions if command.iter().all(|word| !word.contains("sglang")) => &vllm::ASSUMED,
            Self::Sglang | Self::Completions => &sglang::KIND,
        }
    }

    /// Returns whether the engine is known to need a GPU, unless this environment selects its build for CPUs.
    pub(super) fn needs_gpu(self, environment: &BTreeMap<String, String>) -> bool {
        matches!(self, Self::Vllm | Self::Sglang)
            && environment.get("VLLM_TARGET_DEVICE").is_none_or(|device| device != "cpu")
    }

    /// Returns the API that is used unless the engine reports another one of [`Self::candidates`].
    pub(super) const fn api(self) -> &'static EngineApi {
        self.candidates()[0]
    }

    /// Returns the APIs that the engine may have.
    pub(super) const fn candidates(self) -> &'static [&'static EngineApi] {
        match self {
            Self::LlamaServer => &[&llama_server::API],
            Self::Vllm => &[&vllm::API],
            Self::Sglang => &[&sglang::API],
            Self::Completions => &[&vllm::API, &sglang::API],
        }
    }
}

/// An engine's own view of its load. A value is `None` if the engine does not report it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct EngineLoad {
    /// The used share of the KV cache.
    pub(super) kv_usage: Option<f64>,
    /// The size of the KV cache in tokens.
    pub(super) kv_tokens: Option<f64>,
    /// The requests in the batch.
    pub(super) running: Option<f64>,
    /// The requests in the engine's queue.
    pub(super) waiting: Option<f64>,
}

/// An engine's description of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EngineInfo {
    pub(super) version: Option<String>,
    /// The longest sequence, if the engine has a limit besides the model's context.
    pub(super) max_sequence: Option<u64>,
    /// The longest prompt, if the engine has a limit besides that of a sequence.
    pub(super) max_prompt: Option<u64>,
    /// Whether the engine accepts a request with `ignore_eos` beyond `max_sequence`, and then hangs.
    pub(super) hangs_when_full: bool,
    /// Whether the model takes images; `None` leaves that to the model's files.
    pub(super) takes_images: Option<bool>,
}

impl EngineInfo {
    /// Returns the usable part of a model's context. An answer ends one token after the longest prompt, so that another replica can
    /// continue it at every position.
    pub(super) fn context(&self, task: ModelTask, context: u32) -> usize {
        let by_prompt =
            self.max_prompt.map(|tokens| tokens.saturating_add((task == ModelTask::Generate).into()));
        self.max_sequence.into_iter().chain(by_prompt).fold(context.into(), u64::min) as usize
    }
}

/// One choice of a request, as an engine computes it.
pub(super) struct ChoiceRequest<'a> {
    /// The model's name at the engine.
    pub(super) model: &'a str,
    /// The length of the prompt; 0 for a chat that the engine renders.
    pub(super) prompt_tokens: usize,
    pub(super) priority: Priority,
    pub(super) sampling: &'a Sampling,
    /// At most `sampling.max_tokens`, and no more than fit into the context.
    pub(super) max_tokens: u32,
    /// `None` leaves the seed to the engine.
    pub(super) seed: Option<u64>,
    /// The tokens that end the answer.
    pub(super) ends: &'a [TokenId],
    /// Keeps the tenant's cached prefixes from other tenants.
    pub(super) salt: CacheSalt,
    /// The only tokens that may be sampled, for an engine that has refused a logit bias. Empty for all tokens.
    pub(super) allowed: &'a [TokenId],
    /// The schema of the answer.
    pub(super) schema: Option<&'a Value>,
    /// Whether the log-probabilities begin with those of the prompt.
    pub(super) echo: bool,
}

impl<'a> ChoiceRequest<'a> {
    /// Returns a request that is sent only to have its prompt processed, so it generates a single token.
    pub(super) const fn for_one_token(
        model: &'a str,
        prompt_tokens: usize,
        priority: Priority,
        sampling: &'a Sampling,
        salt: CacheSalt,
    ) -> Self {
        Self {
            model,
            prompt_tokens,
            priority,
            sampling,
            max_tokens: 1,
            seed: None,
            ends: &[],
            salt,
            allowed: &[],
            schema: None,
            echo: false,
        }
    }
}

/// The flags by which vLLM and SGLang are told their parsers.
pub(super) const PARSER_FLAGS: [&str; 2] = ["--tool-call-parser", "--reasoning-parser"];

/// The parsers for a model, by the engine's own names.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Parsers<'a> {
    pub(super) tool_calls: Option<&'a str>,
    pub(super) reasoning: Option<&'a str>,
    /// Whether the model's files describe the format of its answers.
    pub(super) has_response_template: bool,
}

impl Parsers<'_> {
    fn flags(self) -> Vec<String> {
        let named = PARSER_FLAGS.into_iter().zip([self.tool_calls, self.reasoning]);
        named.filter_map(|(flag, name)| Some([flag, name?])).flatten().map(str::to_owned).collect()
    }
}

/// An event that an engine has sent.
#[derive(Debug, Default, PartialEq)]
pub(super) struct EngineEvent {
    pub(super) tokens: Vec<(TokenId, Option<Logprobs>)>,
    /// The text that these tokens complete, and how many tokens there were so far. llama-server leaves out the tokens of an
    /// incomplete character.
    pub(super) completed: Option<(String, usize)>,
    /// Prompt tokens that came from the prefix cache. Never set for llama-server, which takes no cache salt: its count would
    /// tell a tenant how another tenant's prompt begins.
    pub(super) cached: Option<u32>,
    /// The tokens of a prompt that the engine has rendered.
    pub(super) prompt: Option<u32>,
    /// Whether the engine has computed a further part of the prompt.
    pub(super) is_prefill_progress: bool,
    pub(super) finish: Option<FinishReason>,
    /// Whether the engine sends nothing more.
    pub(super) is_last: bool,
}

/// Reads the JSON of an event, with this many alternatives for each token.
type EventReader = fn(&[u8], usize, &TokenNames) -> Result<EngineEvent, EngineError>;

/// The requests and responses of one engine.
pub(super) struct EngineApi {
    /// The path at which the engine describes itself.
    pub(super) info_path: &'static str,
    pub(super) read_info: fn(&Value) -> EngineInfo,
    /// Reads the engine's metrics.
    pub(super) read_load: fn(&str) -> EngineLoad,
    /// Returns the name of a parameter that the engine cannot obey.
    pub(super) unsupported: fn(&Sampling) -> Option<&'static str>,
    /// Whether the engine stops at the tokens that a request lists. Otherwise the node closes the stream there.
    pub(super) takes_end_tokens: bool,
    /// Whether the engine keeps the cached prefixes of tenants apart. Otherwise its count of cached tokens stays hidden.
    pub(super) takes_cache_salt: bool,
    /// Whether the presence and frequency penalties count the tokens of the prompt.
    pub(super) penalizes_prompt: bool,
    /// Whether the events of the chat route have token ids.
    pub(super) returns_chat_token_ids: bool,
    /// Whether `tool_choice: none` removes the tools from the prompt of a chat.
    pub(super) hides_forbidden_tools: bool,
    /// The route that turns a chat into token ids, if there is one.
    pub(super) tokenize_path: Option<&'static str>,
    /// Whether the rerank route takes limits for the query and the documents.
    pub(super) truncates_pairs: bool,
    /// Returns the arguments that select the engine's parsers.
    pub(super) parser_arguments: fn(Parsers<'_>) -> Vec<String>,
    /// The path for generate requests.
    pub(super) path: &'static str,
    /// Returns the body of a request, without its prompt.
    pub(super) body: fn(&ChoiceRequest<'_>) -> Value,
    read_event: EventReader,
}

impl EngineApi {
    /// Reads an event. `logprobs` is how many alternatives the client wants.
    pub(super) fn read(
        &self,
        data: &[u8],
        logprobs: Option<u32>,
        names: &TokenNames,
    ) -> Result<EngineEvent, EngineError> {
        if data == b"[DONE]" {
            return Ok(EngineEvent { is_last: true, ..EngineEvent::default() });
        }
        (self.read_event)(data, logprobs.unwrap_or(0) as usize, names)
    }
}

/// Parses an event, which may be an error.
fn parse_event(data: &[u8]) -> Result<Value, EngineError> {
    let value: Value = serde_json::from_slice(data).map_err(unreadable)?;
    value.get("error").filter(|error| !error.is_null()).map(reported_error).map_or(Ok(value), Err)
}

fn reported_error(error: &Value) -> EngineError {
    // vLLM checks some parameters only after the stream has begun.
    let is_refusal = error.get("code").and_then(Value::as_u64) == Some(400);
    let text = error_text(error);
    if is_refusal { EngineError::Refused(text) } else { EngineError::Failed(text) }
}

fn unreadable(error: impl std::fmt::Display) -> EngineError {
    EngineError::Failed(format!("cannot parse the engine's response: {error}"))
}

/// Returns the labels and the value of each series with this name in Prometheus' text format.
fn series<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
    metrics.lines().filter_map(move |line| {
        let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
        Some((labels, value.parse().ok()?)).filter(|_| labels.is_empty() || labels.starts_with('{'))
    })
}

/// Returns the series of one data-parallel rank. vLLM's label is `engine`, and SGLang's is `dp_rank`.
pub(super) fn series_of_rank(metrics: &str, rank: usize) -> String {
    let labels = ["engine", "dp_rank"].map(|name| format!("{name}=\"{rank}\""));
    let is_own = |line: &&str| line.split(['{', ',', '}']).any(|label| labels.iter().any(|own| own == label));
    metrics.lines().filter(is_own).collect::<Vec<_>>().join("\n")
}

/// Returns the sum of the series with this name. With data parallelism, each rank has one.
fn total(metrics: &str, name: &str) -> Option<f64> {
    series(metrics, name).map(|(_, value)| value).reduce(|sum, value| sum + value)
}

/// Returns the mean of the series with this name.
fn mean(metrics: &str, name: &str) -> Option<f64> {
    Some(total(metrics, name)? / series(metrics, name).count() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn read(dialect: Dialect, data: &str) -> Result<EngineEvent, String> {
        dialect
            .api()
            .read(data.as_bytes(), Some(1), &TokenNames::default())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn each_engine_reads_its_own_metric_of_the_kv_cache() {
        let metrics = "# HELP vllm:kv_cache_usage_perc KV-cache usage\nvllm:kv_cache_usage_perc{engine=\"0\"} 0\n\
                       vllm:kv_cache_usage_perc{engine=\"1\"} 0.5\nsglang:token_usage 0.5\n";
        let usage = [Dialect::Vllm, Dialect::Sglang, Dialect::LlamaServer]
            .map(|dialect| (dialect.api().read_load)(metrics).kv_usage);
        assert_eq!(usage, [Some(0.25), Some(0.5), None]);
    }

    #[test]
    fn the_size_of_the_cache_and_the_queue_are_read() {
        let expected =
            EngineLoad { kv_usage: None, kv_tokens: Some(3200.0), running: Some(2.0), waiting: Some(7.0) };
        let queue = "vllm:num_requests_running{engine=\"0\"} 2.0\nvllm:num_requests_waiting{engine=\"0\"} 7.0\n\
                     vllm:num_requests_waiting_by_reason{reason=\"capacity\"} 7.0\n";
        for labels in [
            r#"block_size="16",kv_cache_size_tokens="3200",num_gpu_blocks="900""#,
            r#"hash_block_size="4",block_size="16",kv_cache_size_tokens="None",num_gpu_blocks="200""#,
        ] {
            let metrics = format!("{queue}vllm:cache_config_info{{{labels}}} 1.0\n");
            assert_eq!((Dialect::Vllm.api().read_load)(&metrics), expected, "{labels}");
        }

        let metrics = "sglang:num_running_reqs 2\nsglang:num_queue_reqs 7\nsglang:max_total_num_tokens{tp_rank=\"0\"} 3200\n\
                       sglang:max_total_num_tokens{tp_rank=\"1\"} 3200\nsglang:max_total_num_tokens_swa 5\n";
        assert_eq!((Dialect::Sglang.api().read_load)(metrics), expected);
    }

    #[test]
    fn an_error_inside_a_stream_is_a_failure() {
        for (data, complaint) in [
            (r#"{"error":{"message":"EngineCore died"}}"#, "EngineCore died"),
            (r#"{"error":{"message":"bad schema","code":400}}"#, "refuses the request: bad schema"),
            (r#"{"error":"no memory"}"#, "no memory"),
            (r#"{"choices":[{"token_ids":[],"finish_reason":"abort"}]}"#, "abort"),
            (r#"{"choices":[{"text":"a","finish_reason":null}]}"#, "no token ids"),
            ("<html>", "cannot parse"),
        ] {
            let message = read(Dialect::Vllm, data).expect_err(data);
            assert!(message.contains(complaint), "{message}");
        }
    }
}
