//! OpenAI's chat completions, which all engines serve.

use helixflow_engine::sampling::Logprobs;
use helixflow_model::{FinishReason, Sampling, TokenId};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::token_names::TokenNames;
use super::{ChoiceRequest, EngineApi, EngineEvent, parse_event, unreadable};
use crate::attached::error::EngineError;

pub(crate) const PATH: &str = "/v1/chat/completions";

/// How the engines say that a prompt and its answer exceed the context.
const OVERFLOW_PHRASES: [&str; 4] =
    ["context length", "context size", "maximum model length", "max_model_len"];

/// Returns the body for one choice of a chat. With `is_parsed`, the engine also finds the stop strings and writes out tokens.
pub(crate) fn body(
    api: &EngineApi,
    request: &ChoiceRequest<'_>,
    chat: &Map<String, Value>,
    is_parsed: bool,
) -> Value {
    let sampling = Sampling { logprobs: None, ..request.sampling.clone() };
    let mut body = (api.body)(&ChoiceRequest { prompt_tokens: 0, sampling: &sampling, ..*request });
    if let Some(members) = body.as_object_mut() {
        members.retain(|name, _| !["n_predict", "n_probs", "return_token_ids"].contains(&name.as_str()));
        members.extend(chat.clone());
    }

    body["model"] = json!(request.model);
    body["max_tokens"] = json!(request.max_tokens);
    body["stream_options"] = json!({ "include_usage": true });
    if api.returns_chat_token_ids {
        body["return_token_ids"] = json!(true);
        // The node may end a choice before the engine's last event, and still needs the length of the prompt.
        body["stream_options"]["continuous_usage_stats"] = json!(true);
    }

    if let Some(count) = request.sampling.logprobs {
        body["logprobs"] = json!(true);
        body["top_logprobs"] = json!(count);
        body["return_tokens_as_token_ids"] = json!(!is_parsed);
    }

    if is_parsed && !sampling.stop.is_empty() {
        body["stop"] = json!(sampling.stop);
    }

    body
}

/// Returns the members of a chat for which vLLM takes these tokens in place of rendering the messages.
pub(crate) fn with_prompt(chat: &Map<String, Value>, tokens: &[TokenId]) -> Map<String, Value> {
    let mut chat = chat.clone();
    chat.insert("kv_transfer_params".to_owned(), json!({ "prompt_token_ids": tokens }));
    chat
}

/// Returns whether an engine's refusal is about the length of the prompt and the answer.
pub(crate) fn is_overflow(message: &str) -> bool {
    OVERFLOW_PHRASES.iter().any(|phrase| message.contains(phrase))
}

/// An event of a chat's stream.
#[derive(Default, Deserialize)]
pub(crate) struct ChatEvent {
    #[serde(default)]
    pub(crate) choices: Vec<ChatChoice>,
    pub(crate) usage: Option<ChatUsage>,
    /// The rendered prompt, in the first event of vLLM.
    pub(crate) prompt_token_ids: Option<Vec<TokenId>>,
    /// Present while llama-server computes the prompt.
    pub(crate) prompt_progress: Option<IgnoredAny>,
}

#[derive(Deserialize)]
pub(crate) struct ChatChoice {
    #[serde(default)]
    pub(crate) delta: Delta,
    pub(crate) token_ids: Option<Vec<u32>>,
    finish_reason: Option<String>,
    /// The stop string or the stop token.
    #[serde(default, alias = "matched_stop")]
    pub(crate) stop_reason: Value,
    logprobs: Option<ChatLogprobs>,
}

#[derive(Default, Deserialize)]
pub(crate) struct Delta {
    pub(crate) content: Option<String>,
    pub(crate) reasoning: Option<String>,
    pub(crate) reasoning_content: Option<String>,
    pub(crate) tool_calls: Option<Vec<CallDelta>>,
}

#[derive(Deserialize)]
pub(crate) struct CallDelta {
    pub(crate) index: Option<i64>,
    pub(crate) function: Option<FunctionDelta>,
}

#[derive(Default, Deserialize)]
pub(crate) struct FunctionDelta {
    pub(crate) name: Option<String>,
    pub(crate) arguments: Option<String>,
}

#[derive(Deserialize)]
struct ChatLogprobs {
    content: Option<Vec<TokenLogprob>>,
}

#[derive(Deserialize)]
pub(crate) struct TokenLogprob {
    pub(crate) token: String,
    pub(crate) logprob: f32,
    pub(crate) bytes: Option<Vec<u8>>,
    #[serde(default)]
    pub(crate) top_logprobs: Vec<Self>,
}

#[derive(Clone, Copy, Default, Deserialize)]
pub(crate) struct ChatUsage {
    pub(crate) prompt_tokens: Option<u32>,
    pub(crate) completion_tokens: Option<u32>,
    prompt_tokens_details: Option<PromptDetails>,
}

#[derive(Clone, Copy, Deserialize)]
struct PromptDetails {
    cached_tokens: Option<u32>,
}

impl ChatUsage {
    pub(crate) fn cached_tokens(self) -> Option<u32> {
        self.prompt_tokens_details?.cached_tokens
    }
}

impl ChatChoice {
    pub(crate) fn finish(&self) -> Result<Option<FinishReason>, EngineError> {
        Ok(Some(match self.finish_reason.as_deref() {
            None => return Ok(None),
            Some("stop" | "tool_calls") if self.stop_reason.is_string() => FinishReason::Stop,
            Some("stop" | "tool_calls") => FinishReason::EndOfSequence,
            Some("length") => FinishReason::Length,
            Some(other) => {
                return Err(EngineError::Failed(format!("the engine ended the response: {other}")));
            }
        }))
    }

    pub(crate) fn logprobs(&self) -> &[TokenLogprob] {
        self.logprobs.as_ref().and_then(|all| all.content.as_deref()).unwrap_or_default()
    }
}

impl ChatEvent {
    /// Returns `None` for the event that ends the stream.
    pub(crate) fn read(data: &[u8]) -> Result<Option<Self>, EngineError> {
        (data != b"[DONE]").then(|| Self::deserialize(parse_event(data)?).map_err(unreadable)).transpose()
    }
}

/// Reads only the tokens of an event, for the node to parse them.
pub(crate) fn read_tokens(data: &[u8], names: &TokenNames) -> Result<EngineEvent, EngineError> {
    let Some(ChatEvent { choices, usage, .. }) = ChatEvent::read(data)? else {
        return Ok(EngineEvent { is_last: true, ..EngineEvent::default() });
    };

    let usage = usage.unwrap_or_default();
    let event =
        EngineEvent { prompt: usage.prompt_tokens, cached: usage.cached_tokens(), ..EngineEvent::default() };
    let Some(choice) = choices.first() else { return Ok(event) };

    if choice.token_ids.is_none() && choice.delta.content.as_ref().is_some_and(|text| !text.is_empty()) {
        let text =
            "the engine returns no token ids in chats: set chat_renderer = \"engine\" in its configuration";
        return Err(EngineError::Refused(text.to_owned()));
    }

    let logprobs = |all: &TokenLogprob, token| Logprobs {
        chosen: all.logprob,
        top: all
            .top_logprobs
            .iter()
            .filter_map(|alternative| Some((names.find(&alternative.token, token)?, alternative.logprob)))
            .collect(),
    };

    let token = |(index, id): (usize, &u32)| {
        (TokenId(*id), choice.logprobs().get(index).map(|all| logprobs(all, TokenId(*id))))
    };
    let tokens = choice.token_ids.iter().flatten().enumerate().map(token).collect();
    Ok(EngineEvent { tokens, finish: choice.finish()?, ..event })
}
