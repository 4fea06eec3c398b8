//! OpenAI-compatible `POST /v1/completions`: text completion for one or more prompts.

use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use futures::future::try_join_all;
use futures::stream::{self, BoxStream, select_all};
use futures::{StreamExt, TryStreamExt};
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{GenerateResponse, InfillPrompt, TokenIds};
use schemars::JsonSchema;
use serde::Deserialize;

use super::chat::{ResponseFormat, StreamOptions};
use super::completions_reply::{Completion, CompletionEvents};
use super::echo::{Echo, EchoOptions};
use super::error::ApiError;
use super::intake::Admitted;
use super::json_body::BodyKind;
use super::parameters::{self, SamplingOptions};
use super::{HttpApi, events, tokenize, unsupported};
use crate::admission::ticket::Ticket;
use crate::dispatch::model_name::ModelName;
use crate::inference::{ClientPrompt, check_sampling};
use crate::request::chat::{EnforcedSchema, answer_schema};
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;
use crate::request::limits::{MAX_REQUEST, check_length};
use crate::streams::relay::Relay;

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
    /// The text that follows the answer, for a model that can fill in the middle.
    #[serde(default)]
    suffix: Option<String>,
    /// Sends the answer in pieces, as server-sent events.
    #[serde(default)]
    stream: Option<bool>,
    #[serde(default)]
    stream_options: Option<StreamOptions>,
    /// Tells the log-probability of each token and of this many alternatives.
    #[serde(default)]
    logprobs: Option<u32>,
    /// Begins each answer with its prompt, and `logprobs` with those of the prompt. Allows a `max_tokens` of 0.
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
    fn into_list(self, suffix: &str) -> Result<Vec<Prompt>, RequestError> {
        let text = |prefix| {
            if suffix.is_empty() {
                Prompt::Text(prefix)
            } else {
                Prompt::Infill(InfillPrompt { prefix, suffix: suffix.to_owned() })
            }
        };

        let tokens = |ids| Prompt::Tokens(TokenIds { ids });
        let prompts: Vec<_> = match self {
            Self::Text(prompt) => vec![text(prompt)],
            Self::Texts(prompts) => {
                // Each prompt gets a copy.
                check_length("suffix", suffix.len(), MAX_REQUEST / prompts.len().max(1))?;
                prompts.into_iter().map(text).collect()
            }
            _ if !suffix.is_empty() => {
                return Err(RequestError::invalid(
                    "suffix",
                    "suffix needs a prompt of text: send that instead of token ids",
                ));
            }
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
    /// Returns a request for each prompt, and the options of `echo` if it is set.
    fn into_prompts(
        self,
        options: SamplingOptions,
        ignored: &IgnoredFields,
    ) -> Result<(Vec<ClientPrompt>, Option<EchoOptions>), RequestError> {
        let schema = self.response_format.and_then(ResponseFormat::into_schema);
        let json = schema
            .map(|schema| answer_schema(&schema, ignored))
            .transpose()?
            .map(|schema| schema.to_string());
        let schema = EnforcedSchema { json: json.unwrap_or_default(), is_for_calls: false };
        let seed = options.seed();
        let mut sampling = options.into_sampling(DEFAULT_MAX_TOKENS);
        sampling.logprobs = self.logprobs;

        let echo = self.echo.unwrap_or_default().then(|| EchoOptions {
            choices: sampling.n.unwrap_or(1),
            alternatives: self.logprobs.unwrap_or(0),
            is_prompt_only: sampling.max_tokens == Some(0),
        });

        if echo.is_some() {
            sampling.prompt_logprobs = self.logprobs;
            sampling.max_tokens = sampling.max_tokens.max(Some(1));
        }

        let suffix = self.suffix.unwrap_or_default();
        if echo.is_some() && !suffix.is_empty() {
            return Err(RequestError::invalid(
                "suffix",
                "suffix cannot be combined with echo: leave one of them out",
            ));
        }

        let prompts = self.prompt.into_list(&suffix)?;

        // Each prompt gets a copy of both.
        check_sampling(sampling.clone())?;
        check_length("response_format", schema.json.len(), MAX_REQUEST / prompts.len())?;

        let may_fall_back = prompts.len() == 1 && echo.is_none();
        let request = |prompt| ClientPrompt {
            may_fall_back,
            seed,
            schema: schema.clone(),
            ..ClientPrompt::with_model_defaults(
                ModelName::any_version(self.model.clone()),
                prompt,
                sampling.clone(),
            )
        };
        Ok((prompts.into_iter().map(request).collect(), echo))
    }
}

/// Joins the streams of several prompts. The choices of the second follow those of the first.
fn join(
    relays: Vec<Relay>,
    choices: u32,
    is_stream: bool,
) -> BoxStream<'static, Result<GenerateResponse, RequestError>> {
    let numbered = (0..).zip(relays).map(|(index, relay): (u32, Relay)| {
        let first = index.saturating_mul(choices);
        relay.messages(is_stream).map_ok(move |mut message| {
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

async fn prompt_text(api: &HttpApi, request: &ClientPrompt, ticket: &Ticket) -> Result<String, RequestError> {
    match &request.prompt {
        Prompt::Tokens(tokens) => {
            tokenize::text_of(api, request.model.name.clone(), tokens.clone(), ticket).await
        }
        Prompt::Text(text) => Ok(text.clone()),
        _ => Ok(String::new()),
    }
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let Admitted { ticket, ignored, body, token_ids } = api.admit(request, BodyKind::Prompt).await?;
    let (mut request, options) =
        parameters::read::<CompletionRequest>(body, unsupported::FOR_COMPLETIONS, &ignored)?;
    request.prompt = token_ids.unwrap_or(request.prompt);

    let is_stream = request.stream.unwrap_or_default();
    let stream_options = request.stream_options.unwrap_or_default();
    let choices = options.choices();

    let (prompts, echo) = request.into_prompts(options, &ignored)?;
    let may_wake = is_stream
        && prompts.first().is_some_and(|prompt| api.inference.may_wake(&prompt.model, &ticket.context));
    let request = async move {
        let echoed =
            prompts.iter().filter(|_| echo.is_some()).map(|prompt| prompt_text(&api, prompt, &ticket));
        let echoed = try_join_all(echoed).await?;
        let relays =
            try_join_all(prompts.into_iter().map(|prompt| api.inference.run(prompt, &ticket))).await?;
        let quota_headers = relays.last().map(Relay::quota_headers).unwrap_or_default().into_headers();
        let mut messages = join(relays, choices, is_stream);

        if let Some(mut echo) = echo.map(|options| Echo::new(echoed, options)) {
            let add = move |message| echo.add(message?).map(|messages| stream::iter(messages).map(Ok));
            messages = messages.map(add).try_flatten().boxed();
        }

        Ok((quota_headers, messages))
    };

    let (quota_headers, messages) = events::start(may_wake, Box::pin(request)).await?;
    let reply = if is_stream {
        events::respond(messages, CompletionEvents::new(stream_options.include_usage))
    } else {
        Json(Completion::read(messages).await?).into_response()
    };
    Ok((quota_headers, reply).into_response())
}
