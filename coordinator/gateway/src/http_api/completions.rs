//! OpenAI-compatible `POST /v1/completions`: text completion for one or more prompts.

use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use futures::future::try_join_all;
use futures::stream::{BoxStream, select_all};
use futures::{StreamExt, TryStreamExt};
use helixflow_model::ModelSpec;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{GenerateResponse, TokenIds};
use schemars::JsonSchema;
use serde::Deserialize;

use super::chat::{ResponseFormat, StreamOptions};
use super::completions_reply::{Completion, CompletionEvents};
use super::error::ApiError;
use super::ignored::IgnoredFields;
use super::parameters::{self, SamplingOptions};
use super::{HttpApi, context, events, unsupported};
use crate::answer::Answer;
use crate::chat::{EnforcedSchema, answer_schema};
use crate::inference::ClientPrompt;
use crate::request_error::RequestError;
use crate::stream::Relay;

/// The longest answer unless the request says otherwise, as the interface defines it.
const DEFAULT_MAX_TOKENS: u32 = 16;
/// The most prompts of one request. Each counts as a request of its own.
const MAX_PROMPTS: usize = 128;

/// A request to continue a text.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct CompletionRequest {
    /// The id or an alias of a served model.
    model: String,
    prompt: Prompts,
    /// Sends the answer in pieces, as server-sent events.
    #[serde(default)]
    stream: Option<bool>,
    #[serde(default)]
    stream_options: Option<StreamOptions>,
    /// Tells the log-probability of each token and of this many alternatives.
    #[serde(default)]
    logprobs: Option<u32>,
    /// Begins each answer with its prompt.
    #[serde(default)]
    echo: Option<bool>,
    #[serde(default)]
    response_format: Option<ResponseFormat>,
}

/// One prompt or several, as text or as token ids.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a string, a list of token ids, or a list of either")]
pub(super) enum Prompts {
    Text(String),
    Texts(Vec<String>),
    Tokens(Vec<u32>),
    Lists(Vec<Vec<u32>>),
}

impl Prompts {
    fn into_list(self) -> Result<Vec<Prompt>, RequestError> {
        let tokens = |ids| Prompt::Tokens(TokenIds { ids });
        let prompts: Vec<_> = match self {
            Self::Text(text) => vec![Prompt::Text(text)],
            Self::Texts(texts) => texts.into_iter().map(Prompt::Text).collect(),
            Self::Tokens(ids) => vec![tokens(ids)],
            Self::Lists(lists) => lists.into_iter().map(tokens).collect(),
        };
        let is_empty = |prompt: &Prompt| match prompt {
            Prompt::Tokens(tokens) => tokens.ids.is_empty(),
            Prompt::Text(text) => text.is_empty(),
            _ => false,
        };
        if prompts.is_empty() || prompts.iter().any(is_empty) {
            return Err(RequestError::invalid(
                "prompt",
                "a prompt is empty: give some text or token ids to continue",
            ));
        }
        if prompts.len() > MAX_PROMPTS {
            let text = format!("there are {} prompts: send at most {MAX_PROMPTS} at a time", prompts.len());
            return Err(RequestError::invalid("prompt", text));
        }
        Ok(prompts)
    }
}

impl CompletionRequest {
    /// Returns a request for each prompt, and what each answer begins with.
    fn into_prompts(
        self,
        options: SamplingOptions,
        ignored: &IgnoredFields,
    ) -> Result<(Vec<ClientPrompt>, Vec<String>), RequestError> {
        // Each prompt gets a copy of the name.
        if self.model.len() > ModelSpec::MAX_ALIAS_BYTES {
            return Err(RequestError::invalid(
                "model",
                "the model's name is too long: GET /v1/models lists the models",
            ));
        }
        let schema = self.response_format.and_then(ResponseFormat::into_schema);
        let json = schema
            .map(|schema| answer_schema(&schema, ignored))
            .transpose()?
            .map(|schema| schema.to_string());
        let schema = EnforcedSchema { json: json.unwrap_or_default(), is_for_calls: false };
        let seed = options.seed();
        let mut sampling = options.into_sampling(DEFAULT_MAX_TOKENS);
        sampling.logprobs = self.logprobs;
        let echoes = self.echo.unwrap_or_default();
        if echoes && self.logprobs.is_some() {
            let text = "prompt logprobs are not supported: omit echo or logprobs";
            return Err(RequestError::invalid("echo", text));
        }
        let prompts = self.prompt.into_list()?;
        let echo = |prompt: &Prompt| match prompt {
            Prompt::Text(text) => Ok(text.clone()),
            _ => Err(RequestError::invalid("echo", "echo is supported only for text prompts")),
        };
        let echoed = if echoes { prompts.iter().map(echo).collect::<Result<_, _>>()? } else { Vec::new() };
        let request = |prompt| ClientPrompt {
            seed,
            schema: schema.clone(),
            ..ClientPrompt::with_model_defaults(self.model.clone(), prompt, sampling.clone())
        };
        Ok((prompts.into_iter().map(request).collect(), echoed))
    }
}

/// Joins the streams of several prompts. The choices of the second follow those of the first.
fn join(relays: Vec<Relay>, choices: u32) -> BoxStream<'static, Result<GenerateResponse, RequestError>> {
    let numbered = (0..).zip(relays).map(|(index, relay): (u32, _)| {
        let first = index.saturating_mul(choices);
        relay.map_ok(move |mut message| {
            match &mut message.event {
                Some(Event::Chunk(chunk)) => chunk.choice += first,
                Some(Event::ChoiceEnd(end)) => end.choice += first,
                Some(Event::Start(_) | Event::End(_)) | None => {}
            }
            message
        })
    });
    select_all(numbered).boxed()
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let (context, ignored) = (context(&request)?, IgnoredFields::of(&request));
    let body = api.bodies.read(request).await?;
    let (request, options) =
        parameters::read::<CompletionRequest>(body, unsupported::FOR_COMPLETIONS, &ignored)?;
    let (is_stream, stream_options) =
        (request.stream.unwrap_or_default(), request.stream_options.unwrap_or_default());
    let choices = options.choices();
    let (prompts, echoed) = request.into_prompts(options, &ignored)?;
    let relays = try_join_all(prompts.into_iter().map(|prompt| api.inference.run(prompt, &context))).await?;
    let quota_headers = relays.last().map(Relay::quota_headers).unwrap_or_default().into_headers();
    let messages = join(relays, choices);
    let reply = if is_stream {
        events::respond(messages, CompletionEvents::new(echoed, choices, stream_options.include_usage))
    } else {
        Json(Completion::new(Answer::read(messages).await?, &echoed, choices)).into_response()
    };
    Ok((quota_headers, reply).into_response())
}
