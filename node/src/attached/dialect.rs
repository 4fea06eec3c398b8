//! API dialects of attached engines: builds requests and parses responses for each kind of engine. Pure.

use std::collections::BTreeMap;

use helixflow_engine::kv::CacheSalt;
use helixflow_engine::sampling::{Logprobs, SampledToken};
use helixflow_model::{FinishReason, Sampling, TokenId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::{EngineError, error_text};
use super::token_names::TokenNames;

/// The path for embeddings.
pub(super) const EMBEDDINGS: &str = "/v1/embeddings";

/// How an engine is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Dialect {
    /// `llama-server` of llama.cpp.
    LlamaServer,
    /// OpenAI's completions with token ids, as vLLM and SGLang have them.
    Completions,
}

/// One choice of a request, as an engine computes it.
pub(super) struct ChoiceRequest<'a> {
    /// The model's name at the engine.
    pub(super) model: &'a str,
    pub(super) prompt: &'a [TokenId],
    pub(super) sampling: &'a Sampling,
    /// At most `sampling.max_tokens`, and no more than fit into the context.
    pub(super) max_tokens: u32,
    pub(super) seed: u64,
    /// The tokens that end the answer.
    pub(super) ends: &'a [TokenId],
    /// Keeps the tenant's cached prefixes from other tenants.
    pub(super) salt: CacheSalt,
}

/// What an engine has sent.
#[derive(Debug, Default, PartialEq)]
pub(super) struct EngineEvent {
    pub(super) tokens: Vec<(TokenId, Option<Logprobs>)>,
    /// The text that these tokens complete, and how many tokens there were so far. llama-server leaves out the tokens of an
    /// incomplete character.
    pub(super) completed: Option<(String, usize)>,
    /// Prompt tokens that came from the prefix cache. Never set for llama-server, which takes no cache salt: its count would
    /// tell a tenant how another tenant's prompt begins.
    pub(super) cached: Option<u32>,
    pub(super) finish: Option<FinishReason>,
    /// Whether the engine sends nothing more.
    pub(super) is_last: bool,
}

impl Dialect {
    /// Returns the path for requests.
    pub(super) const fn path(self) -> &'static str {
        match self {
            Self::LlamaServer => "/completion",
            Self::Completions => "/v1/completions",
        }
    }

    /// Returns the body of a request for embeddings, which all engines take at [`EMBEDDINGS`].
    pub(super) fn embedding_body(model: &str, texts: &[Vec<TokenId>]) -> Value {
        let ids = |text: &Vec<TokenId>| text.iter().map(|token| token.0).collect::<Vec<_>>();
        let texts: Vec<Vec<u32>> = texts.iter().map(ids).collect();
        json!({ "model": model, "input": texts, "encoding_format": "float" })
    }

    /// Reads the embeddings of an answer, which must be one for each text. Scales each to a length of 1.
    pub(super) fn read_embeddings(answer: Value, texts: usize) -> Result<Vec<Vec<f32>>, EngineError> {
        let unreadable =
            |error| EngineError::Failed(format!("cannot parse the engine's embeddings: {error}"));
        let mut answer = EmbeddingsAnswer::deserialize(answer).map_err(unreadable)?;
        answer.data.sort_by_key(|entry| entry.index);
        if !answer.data.iter().map(|entry| entry.index).eq(0..texts) {
            return Err(EngineError::Failed("the engine has not embedded every text".to_owned()));
        }
        Ok(answer.data.into_iter().map(|entry| normalized(entry.embedding)).collect())
    }

    /// Returns the paths at which engines of this dialect describe themselves, and the field with the version.
    pub(super) const fn info_paths(self) -> (&'static [&'static str], &'static str) {
        match self {
            Self::LlamaServer => (&["/props"], "build_info"),
            // Those of vLLM and of SGLang.
            Self::Completions => (&["/version", "/server_info"], "version"),
        }
    }

    /// Reads from the engine's metrics which share of the KV cache is in use.
    pub(super) fn kv_usage(self, metrics: &str) -> Option<f64> {
        const NAMES: [&str; 2] = ["vllm:kv_cache_usage_perc", "sglang:token_usage"];
        let usage = |line: &str| {
            let (series, value) = line.rsplit_once(' ')?;
            let name = series.split('{').next()?;
            value.parse().ok().filter(|_| NAMES.contains(&name))
        };
        metrics.lines().find_map(usage)
    }

    /// Returns the name of a parameter that the engine cannot obey.
    pub(super) const fn unsupported(self, sampling: &Sampling) -> Option<&'static str> {
        match self {
            Self::LlamaServer if sampling.min_tokens > 0 => Some("min_tokens"),
            Self::LlamaServer if sampling.prompt_logprobs.is_some() => Some("prompt_logprobs"),
            _ => None,
        }
    }

    /// Returns whether the engine stops at the tokens that a request lists. Otherwise the node closes the stream there.
    pub(super) const fn takes_end_tokens(self) -> bool {
        matches!(self, Self::Completions)
    }

    /// Returns the body of a request whose first event has the log-probabilities of the prompt.
    pub(super) fn scoring_body(self, request: &ChoiceRequest<'_>) -> Value {
        let mut body = self.body(request);
        body["echo"] = json!(true);
        body
    }

    /// Reads the log-probabilities of a prompt from the first event of such a request.
    pub(super) fn read_scores(
        data: &[u8],
        prompt: &[TokenId],
        alternatives: u32,
        names: &TokenNames,
    ) -> Result<Vec<SampledToken>, EngineError> {
        let event = CompletionsEvent::deserialize(parse_event(data)?).map_err(unreadable)?;
        let all = event.choices.into_iter().next().and_then(|choice| choice.logprobs);
        let score = |(index, &token): (usize, &TokenId)| {
            let logprobs = if index == 0 {
                None
            } else {
                Some(all.as_ref()?.of(index, token, alternatives as usize, names)?)
            };
            Some(SampledToken { token, logprobs })
        };
        let missing = "the engine returns no log-probabilities for the prompt: leave out echo or logprobs";
        prompt
            .iter()
            .enumerate()
            .map(score)
            .collect::<Option<_>>()
            .ok_or_else(|| EngineError::Refused(missing.to_owned()))
    }

    /// Returns the body of a request.
    pub(super) fn body(self, request: &ChoiceRequest<'_>) -> Value {
        let ChoiceRequest { model, prompt, sampling, max_tokens, seed, ends, salt } = request;
        let prompt: Vec<u32> = prompt.iter().map(|token| token.0).collect();
        match self {
            Self::LlamaServer => json!({
                "prompt": prompt,
                "stream": true,
                "n_predict": max_tokens,
                // With all bits set, the engine would choose a seed.
                "seed": (seed & u64::from(u32::MAX >> 1)),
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
                "repeat_last_n": prompt.len() + *max_tokens as usize,
                "ignore_eos": sampling.ignore_eos,
                // One alternative, since none would leave out the token's own.
                "n_probs": sampling.logprobs.map_or(0, |count| count.max(1)),
            }),
            Self::Completions => {
                let mut body = json!({
                    "model": model,
                    "prompt": prompt,
                    "stream": true,
                    "stream_options": { "include_usage": true },
                    "return_token_ids": true,
                    "cache_salt": format!("{:032x}", salt.0),
                    "max_tokens": max_tokens,
                    "min_tokens": sampling.min_tokens,
                    // Signed at the engine.
                    "seed": seed >> 1,
                    "temperature": sampling.temperature,
                    "min_p": sampling.min_p,
                    "top_k": if sampling.top_k == 0 { -1 } else { i64::from(sampling.top_k) },
                    "top_p": sampling.top_p,
                    "repetition_penalty": sampling.repetition_penalty,
                    "presence_penalty": sampling.presence_penalty,
                    "frequency_penalty": sampling.frequency_penalty,
                    "ignore_eos": sampling.ignore_eos,
                });
                if !sampling.logit_bias.is_empty() {
                    body["logit_bias"] = json!(sampling.logit_bias);
                }
                if let Some(count) = sampling.logprobs {
                    body["logprobs"] = json!(count);
                    body["return_tokens_as_token_ids"] = json!(true);
                }
                if !ends.is_empty() {
                    body["stop_token_ids"] = ends.iter().map(|token| token.0).collect();
                }
                body
            }
        }
    }

    /// Returns the field of a request that makes the answer match a JSON schema.
    pub(super) fn schema_field(self, schema: &Value) -> (&'static str, Value) {
        match self {
            Self::LlamaServer => ("json_schema", schema.clone()),
            Self::Completions => {
                let named = json!({ "name": "answer", "schema": schema });
                ("response_format", json!({ "type": "json_schema", "json_schema": named }))
            }
        }
    }

    /// Reads an event. `logprobs` is how many alternatives the client wants.
    pub(super) fn read(
        self,
        data: &[u8],
        logprobs: Option<u32>,
        names: &TokenNames,
    ) -> Result<EngineEvent, EngineError> {
        if data == b"[DONE]" {
            return Ok(EngineEvent { is_last: true, ..EngineEvent::default() });
        }
        let value = parse_event(data)?;
        let alternatives = logprobs.unwrap_or(0) as usize;
        match self {
            Self::LlamaServer => LlamaEvent::deserialize(value).map_err(unreadable)?.into_event(alternatives),
            Self::Completions => {
                CompletionsEvent::deserialize(value).map_err(unreadable)?.into_event(alternatives, names)
            }
        }
    }
}

/// Parses an event, which may be an error.
fn parse_event(data: &[u8]) -> Result<Value, EngineError> {
    let value: Value = serde_json::from_slice(data).map_err(unreadable)?;
    let Some(error) = value.get("error").filter(|error| !error.is_null()) else { return Ok(value) };
    // vLLM checks some parameters only after the stream has begun.
    let is_refusal = error.get("code").and_then(Value::as_u64) == Some(400);
    let text = error_text(error);
    Err(if is_refusal { EngineError::Refused(text) } else { EngineError::Failed(text) })
}

fn unreadable(error: impl std::fmt::Display) -> EngineError {
    EngineError::Failed(format!("cannot parse the engine's response: {error}"))
}

fn normalized(mut embedding: Vec<f32>) -> Vec<f32> {
    let length = embedding.iter().map(|value| f64::from(*value).powi(2)).sum::<f64>().sqrt();
    if length > 0.0 {
        embedding.iter_mut().for_each(|value| *value = (f64::from(*value) / length) as f32);
    }
    embedding
}

#[derive(Deserialize)]
struct EmbeddingsAnswer {
    data: Vec<EmbeddingEntry>,
}

#[derive(Deserialize)]
struct EmbeddingEntry {
    index: usize,
    embedding: Vec<f32>,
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

#[derive(Deserialize)]
struct CompletionsEvent {
    #[serde(default)]
    choices: Vec<CompletionsChoice>,
    usage: Option<CompletionsUsage>,
}

#[derive(Deserialize)]
struct CompletionsChoice {
    #[serde(default)]
    text: String,
    #[serde(default)]
    token_ids: Option<Vec<u32>>,
    finish_reason: Option<String>,
    logprobs: Option<CompletionsLogprobs>,
}

#[derive(Deserialize)]
struct CompletionsLogprobs {
    /// The names of the chosen tokens.
    #[serde(default)]
    tokens: Vec<String>,
    #[serde(default)]
    token_logprobs: Vec<Option<f32>>,
    #[serde(default)]
    top_logprobs: Vec<Option<BTreeMap<String, f32>>>,
}

#[derive(Deserialize)]
struct CompletionsUsage {
    prompt_tokens_details: Option<PromptDetails>,
}

#[derive(Deserialize)]
struct PromptDetails {
    cached_tokens: Option<u32>,
}

impl CompletionsEvent {
    fn into_event(self, alternatives: usize, names: &TokenNames) -> Result<EngineEvent, EngineError> {
        let cached = self.usage.and_then(|usage| usage.prompt_tokens_details?.cached_tokens);
        let Some(choice) = self.choices.into_iter().next() else {
            return Ok(EngineEvent { cached, ..EngineEvent::default() });
        };
        let finish = match choice.finish_reason.as_deref() {
            None => None,
            Some("stop") => Some(FinishReason::EndOfSequence),
            Some("length") => Some(FinishReason::Length),
            Some(other) => {
                return Err(EngineError::Failed(format!("the engine ended the response: {other}")));
            }
        };
        if choice.token_ids.is_none() && !choice.text.is_empty() {
            let text =
                "the engine returns no token ids; update it to a release that supports return_token_ids";
            return Err(EngineError::Failed(text.to_owned()));
        }
        let ids = choice.token_ids.unwrap_or_default();
        let with_logprobs = |(index, id): (usize, u32)| {
            let all = choice.logprobs.as_ref();
            (TokenId(id), all.and_then(|all| all.of(index, TokenId(id), alternatives, names)))
        };
        let tokens = ids.into_iter().enumerate().map(with_logprobs).collect();
        Ok(EngineEvent { tokens, cached, finish, ..EngineEvent::default() })
    }
}

impl CompletionsLogprobs {
    /// Returns the log-probabilities of `token`, which is at `index` of the event, and of the likeliest tokens in its place.
    fn of(&self, index: usize, token: TokenId, alternatives: usize, names: &TokenNames) -> Option<Logprobs> {
        let chosen = (*self.token_logprobs.get(index)?)?;
        let identify = |(name, logprob): (&String, &f32)| {
            // Several tokens may have this text, but the id of the chosen one is known.
            let is_chosen = self.tokens.get(index) == Some(name) && *logprob == chosen;
            Some((if is_chosen { token } else { names.find(name)? }, *logprob))
        };
        let named = self.top_logprobs.get(index).and_then(Option::as_ref).into_iter().flatten();
        let mut top: Vec<(TokenId, f32)> = named.filter_map(identify).collect();
        top.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
        top.truncate(alternatives);
        Some(Logprobs { chosen, top })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(dialect: Dialect, data: &str) -> Result<EngineEvent, String> {
        dialect.read(data.as_bytes(), Some(1), &TokenNames::default()).map_err(|error| error.to_string())
    }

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
        let end = r#"{"content":"","tokens":[],"stop":true,"stop_type":"limit","tokens_evaluated":50,"timings":{"prompt_n":10}}"#;
        let expected = EngineEvent {
            cached: None,
            finish: Some(FinishReason::Length),
            is_last: true,
            ..EngineEvent::default()
        };
        assert_eq!(read(Dialect::LlamaServer, end), Ok(expected));
    }

    #[test]
    fn events_of_completions_are_read() {
        let token = r#"{"choices":[{"index":0,"text":"a","token_ids":[5,6],"finish_reason":"stop","logprobs":
            {"token_logprobs":[-0.5,-0.1],"top_logprobs":[{"token_id:7":-2.0,"token_id:5":-0.5},{"token_id:6":-0.1}]}}]}"#;
        let logprobs = |chosen, token| Some(Logprobs { chosen, top: vec![(TokenId(token), chosen)] });
        let expected = EngineEvent {
            tokens: vec![(TokenId(5), logprobs(-0.5, 5)), (TokenId(6), logprobs(-0.1, 6))],
            finish: Some(FinishReason::EndOfSequence),
            ..EngineEvent::default()
        };
        assert_eq!(read(Dialect::Completions, token), Ok(expected));
        let usage =
            r#"{"choices":[],"usage":{"prompt_tokens":9,"prompt_tokens_details":{"cached_tokens":8}}}"#;
        assert_eq!(read(Dialect::Completions, usage).map(|event| event.cached), Ok(Some(8)));
        assert!(read(Dialect::Completions, "[DONE]").is_ok_and(|event| event.is_last));
    }

    #[test]
    fn alternatives_that_sglang_names_by_their_text_are_identified() {
        let names: TokenNames = [(&b"a"[..], TokenId(1)), (&b"b"[..], TokenId(2))].into_iter().collect();
        let data = br#"{"choices":[{"text":"a","token_ids":[5],"logprobs":
            {"tokens":["a"],"token_logprobs":[-0.5],"top_logprobs":[{"a":-0.5,"b":-1.0}]}}]}"#;
        let event = Dialect::Completions.read(data, Some(2), &names).expect("an event");
        let logprobs = Logprobs { chosen: -0.5, top: vec![(TokenId(5), -0.5), (TokenId(2), -1.0)] };
        assert_eq!(event.tokens, [(TokenId(5), Some(logprobs))]);
    }

    #[test]
    fn embeddings_are_read_in_the_order_of_the_texts_and_scaled() {
        let read =
            |data: Value| Dialect::read_embeddings(json!({ "data": data }), 2).map_err(|e| e.to_string());
        let [one, other] = [(1, [0.0, 2.0]), (0, [3.0, 4.0])]
            .map(|(index, embedding)| json!({ "index": index, "embedding": embedding }));
        assert_eq!(read(json!([one, other])), Ok(vec![vec![0.6, 0.8], vec![0.0, 1.0]]));
        for incomplete in [json!([one]), json!([other, other]), json!([1, 2])] {
            assert!(read(incomplete).is_err());
        }
    }

    #[test]
    fn the_use_of_the_kv_cache_is_read_from_metrics() {
        let metrics =
            "# HELP vllm:kv_cache_usage_perc KV-cache usage\nvllm:kv_cache_usage_perc{engine=\"0\"} 0.25\n";
        assert_eq!(Dialect::Completions.kv_usage(metrics), Some(0.25));
        assert_eq!(Dialect::LlamaServer.kv_usage("llamacpp:requests_processing 1"), None);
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
            let message = read(Dialect::Completions, data).expect_err(data);
            assert!(message.contains(complaint), "{message}");
        }
    }
}
