//! Prompt tokenization: turns the prompt of a request into token ids.
//!
//! Long texts are tokenized on threads of their own, so that they do not delay other requests. Tokenization stops
//! beyond the context length, or when the client disconnects.

mod chat;
pub(super) mod conventions;
pub(super) mod embedding_input;
pub(super) mod encoded;
mod engine_chat;
pub(super) mod hash;
mod renderer;

use std::sync::{Arc, LazyLock};

use helixflow_engine::kv::CacheSalt;
use helixflow_model::TokenId;
use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, status};
use helixflow_proto::v1;
use helixflow_proto::v1::shard_generate_request::Prompt as Wire;
use helixflow_text::{EncodeError, EncodeOptions, SchemaScope};
use tonic::Status;

use crate::backend::ChatRoute;
use crate::backend::context_overflow;
use crate::shard::slow_work::SlowWork;
use crate::shard::text::model_input::ModelInput;
use crate::shard::text::template_process;
use chat::Chat;
use encoded::EncodedPrompt;

/// Text up to this length in bytes is tokenized on the calling thread: about a millisecond, less than a thread switch
/// costs.
pub(super) const SHORT_TEXT: usize = 4096;
/// Two long texts are tokenized at a time; a hundred of the longest may wait, or thousands of usual ones.
pub(super) static LONG_TEXTS: LazyLock<SlowWork> = LazyLock::new(|| SlowWork::new("tokenizer", 2, 256 << 10));
/// Tokenizer threads for attached engines. There is no built-in engine to yield to, and on a busy machine a low priority would delay each turn.
static ATTACHED_TEXTS: LazyLock<SlowWork> =
    LazyLock::new(|| SlowWork::new("tokenizer", 2, 256 << 10).with_usual_priority());
/// Short chats wait for their template's process on threads of their own, and not behind long texts.
static SHORT_CHATS: LazyLock<SlowWork> =
    LazyLock::new(|| SlowWork::new("chat template", 2, 256 << 10).with_usual_priority());

/// A prompt before tokenization.
pub(crate) enum Prompt {
    /// Plain text; the options say whether it may contain control tokens.
    Text(String, EncodeOptions),
    /// Token ids.
    Tokens(Vec<TokenId>),
    Infill(v1::InfillPrompt),
    Chat(Chat),
}

impl Prompt {
    /// Takes the prompt out of a request.
    pub(crate) fn take(request: &mut v1::ShardGenerateRequest) -> Result<Self, Status> {
        let input = match request.prompt.take() {
            None => {
                return Err(invalid_argument(
                    "prompt",
                    "the prompt is missing; set text, tokens or chat_input",
                ));
            }
            Some(Wire::Text(text)) => return Ok(Self::Text(text, EncodeOptions::PROMPT)),
            Some(Wire::Tokens(tokens)) => return Ok(tokens.into()),
            Some(Wire::Infill(texts)) => return Ok(Self::Infill(texts)),
            Some(Wire::ChatInput(input)) => Box::new(input),
        };

        let schema = match (request.json_schema.is_empty(), request.schema_is_for_calls) {
            (true, _) => SchemaScope::Nothing,
            (false, true) => SchemaScope::Calls,
            (false, false) => SchemaScope::Answer,
        };

        let render_time_unix_ms = request.render_time_unix_ms;
        let is_continued = request.any_numerics;
        let settings = request.chat_settings.drain(..).map(Into::into).collect();
        Ok(Self::Chat(Chat { input, settings, render_time_unix_ms, schema, is_continued }))
    }

    /// Gives a chat the settings of the shipped recipes for its model. Those of added recipes, which came with the request, win.
    pub(super) fn with_shipped_settings(mut self, model_type: &str) -> Self {
        if let Self::Chat(chat) = &mut self {
            chat.settings.splice(..0, conventions::shipped_settings(model_type).cloned());
        }
        self
    }

    /// Returns the prompt's token ids in the model's vocabulary. Refuses a text that has `limit` tokens or more.
    pub(super) async fn tokenize(
        self,
        model: &Arc<ModelInput>,
        route: Option<ChatRoute>,
        limit: usize,
        tenant: CacheSalt,
    ) -> Result<EncodedPrompt, Status> {
        let threads = match &self {
            _ if self.len() > SHORT_TEXT && route.is_some() => &ATTACHED_TEXTS,
            _ if self.len() > SHORT_TEXT => &LONG_TEXTS,
            Self::Chat(_) if template_process::is_isolated() => &SHORT_CHATS,
            _ => return self.encode(model, route, limit, tenant, &|| true),
        };

        let bytes = self.len();
        let model = Arc::clone(model);
        threads
            .run(tenant, bytes, move |is_wanted| self.encode(&model, route, limit, tenant, is_wanted))
            .await?
    }

    fn len(&self) -> usize {
        match self {
            Self::Text(text, _) => text.len(),
            Self::Tokens(_) => 0,
            Self::Infill(texts) => texts.prefix.len() + texts.suffix.len(),
            Self::Chat(chat) => chat.bytes(),
        }
    }

    fn encode(
        self,
        model: &ModelInput,
        route: Option<ChatRoute>,
        limit: usize,
        tenant: CacheSalt,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<EncodedPrompt, Status> {
        let proceed = &|tokens| tokens < limit && is_wanted();
        let refusal = |error| match error {
            EncodeError::Stopped(tokens) => context_overflow(tokens, limit),
            _ => encode_status(&error),
        };

        match self {
            Self::Tokens(ids) => model.text().map(|_| ids.into()),
            // Empty text stays an empty prompt, even if the vocabulary adds a start token: the engine then refuses it.
            Self::Text(text, _) if text.is_empty() => Ok(Vec::new().into()),
            Self::Text(text, options) => {
                Ok(model.text()?.tokenizer.encode(&text, options, proceed).map_err(refusal)?.into())
            }
            Self::Infill(v1::InfillPrompt { prefix, suffix }) => {
                let ids =
                    model.text()?.tokenizer.encode_infill(&prefix, &suffix, proceed).map_err(refusal)?;
                let text =
                    "the model has no fill-in-the-middle tokens: use a code model, or leave suffix out";
                Ok(ids.ok_or_else(|| invalid_argument("suffix", text))?.into())
            }
            Self::Chat(chat) => chat.encode(model, route, &|prompt| {
                let text = model.text()?;

                // An agent shortens its history by the excess that the refusal names, so counting goes on beyond the limit.
                let proceed = &|tokens: usize| proceed(tokens / 2);
                match text.tokenizer.encode_chat(prompt, Some(text.token_cache.of(tenant.0)), proceed) {
                    Ok(ids) if ids.len() >= limit => Err(context_overflow(ids.len(), limit)),
                    encoded => encoded.map_err(refusal),
                }
            }),
        }
    }
}

impl From<v1::TokenIds> for Prompt {
    fn from(v1::TokenIds { ids }: v1::TokenIds) -> Self {
        Self::Tokens(ids.into_iter().map(TokenId).collect())
    }
}

impl From<v1::ShardTokenizeRequest> for Prompt {
    fn from(request: v1::ShardTokenizeRequest) -> Self {
        let v1::ShardTokenizeRequest { text, parse_special, add_special, render_time_unix_ms, .. } = request;
        let schema = if request.has_answer_schema { SchemaScope::Answer } else { SchemaScope::Nothing };
        match (request.chat_input, request.tokens) {
            (Some(input), _) => Self::Chat(Chat {
                input: Box::new(input),
                settings: request.chat_settings.into_iter().map(Into::into).collect(),
                render_time_unix_ms,
                schema,
                is_continued: false,
            }),
            (None, Some(tokens)) => tokens.into(),
            (None, None) => Self::Text(text, EncodeOptions { parse_special, add_special }),
        }
    }
}

pub(super) fn encode_status(error: &EncodeError) -> Status {
    let text = match error {
        EncodeError::Library(_) => return status(Reason::Internal, error.to_string()),
        EncodeError::TooLong { .. } | EncodeError::TooManySpaces => error.to_string(),
        EncodeError::Stopped(tokens) => {
            format!("the prompt has {tokens} tokens or more, which fill the model's context; shorten it")
        }
    };
    invalid_argument_because(Reason::PromptTooLong, "prompt", text)
}
