//! OpenAI's completions with token ids: the part of the format that vLLM and SGLang have in common.

use std::collections::BTreeMap;

use helixflow_engine::sampling::{Logprobs, SampledToken};
use helixflow_model::{FinishReason, TokenId};
use serde::Deserialize;
use serde_json::{Value, json};

use super::prompt_json::without_echo;
use super::token_names::TokenNames;
use super::{ChoiceRequest, EngineEvent, parse_event, reported_error, unreadable};
use crate::attached::error::EngineError;

pub(super) const PATH: &str = "/v1/completions";

pub(super) fn body(request: &ChoiceRequest<'_>) -> Value {
    let ChoiceRequest { model, sampling, max_tokens, seed, ends, salt, schema, echo, .. } = request;
    let mut body = json!({
        "model": model,
        "stream": true,
        "stream_options": { "include_usage": true },
        "return_token_ids": true,
        "cache_salt": format!("{:032x}", salt.0),
        "max_tokens": max_tokens,
        "min_tokens": sampling.min_tokens,
        "temperature": sampling.temperature,
        "min_p": sampling.min_p,
        "top_k": if sampling.top_k == 0 { -1 } else { i64::from(sampling.top_k) },
        "top_p": sampling.top_p,
        "repetition_penalty": sampling.repetition_penalty,
        "presence_penalty": sampling.presence_penalty,
        "frequency_penalty": sampling.frequency_penalty,
        "ignore_eos": sampling.ignore_eos,
    });

    if let Some(seed) = seed {
        // Signed at the engine.
        body["seed"] = json!(seed >> 1);
    }

    if !sampling.logit_bias.is_empty() {
        body["logit_bias"] = json!(sampling.logit_bias);
    }

    if let Some(count) = sampling.logprobs {
        body["logprobs"] = json!(count);
    }

    if !ends.is_empty() {
        body["stop_token_ids"] = ends.iter().map(|token| token.0).collect();
    }

    if let Some(schema) = schema {
        body["response_format"] =
            json!({ "type": "json_schema", "json_schema": { "name": "answer", "schema": schema } });
    }

    if *echo {
        body["echo"] = json!(true);
    }

    body
}

pub(super) fn read_event(
    event: &[u8],
    alternatives: usize,
    names: &TokenNames,
) -> Result<EngineEvent, EngineError> {
    let event: CompletionsEvent = serde_json::from_slice(&without_echo(event)).map_err(unreadable)?;
    event.error.as_ref().map(reported_error).map_or_else(|| event.into_event(alternatives, names), Err)
}

/// Reads the log-probabilities of a prompt from the first event of a request with `echo`. Only OpenAI's format has them.
pub(crate) fn read_scores(
    event: &[u8],
    prompt: &[TokenId],
    alternatives: usize,
    names: &TokenNames,
) -> Result<Vec<SampledToken>, EngineError> {
    let event = CompletionsEvent::deserialize(parse_event(event)?).map_err(unreadable)?;
    let all = event.choices.into_iter().next().and_then(|choice| choice.logprobs);
    let score = |(index, &token): (usize, &TokenId)| {
        let logprobs =
            if index == 0 { None } else { Some(all.as_ref()?.of(index, token, alternatives, names)?) };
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

#[derive(Deserialize)]
struct CompletionsEvent {
    #[serde(default)]
    choices: Vec<CompletionsChoice>,
    usage: Option<CompletionsUsage>,
    error: Option<Value>,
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
            Some((if is_chosen { token } else { names.find(name, token)? }, *logprob))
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
    use crate::attached::dialect::Dialect;
    use crate::attached::dialect::tests::read;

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
        assert_eq!(read(Dialect::Vllm, token), Ok(expected));

        let usage =
            r#"{"choices":[],"usage":{"prompt_tokens":9,"prompt_tokens_details":{"cached_tokens":8}}}"#;
        assert_eq!(read(Dialect::Vllm, usage).map(|event| event.cached), Ok(Some(8)));
        assert!(read(Dialect::Vllm, "[DONE]").is_ok_and(|event| event.is_last));
    }

    #[test]
    fn alternatives_that_sglang_names_by_their_text_are_identified() {
        let names: TokenNames = [(&b"a"[..], TokenId(1)), (&b"b"[..], TokenId(2))].into_iter().collect();
        let data = br#"{"choices":[{"text":"a","token_ids":[5],"logprobs":
            {"tokens":["a"],"token_logprobs":[-0.5],"top_logprobs":[{"a":-0.5,"b":-1.0}]}}]}"#;
        let event = Dialect::Sglang.api().read(data, Some(2), &names).expect("an event");
        let logprobs = Logprobs { chosen: -0.5, top: vec![(TokenId(5), -0.5), (TokenId(2), -1.0)] };
        assert_eq!(event.tokens, [(TokenId(5), Some(logprobs))]);
    }
}
