//! Prompt tokenization: turns the prompt of a request into token ids.
//!
//! Long texts are tokenized on threads of their own, so that they do not delay other requests. Tokenization stops at
//! the first token beyond the context length, or when the client disconnects.

use std::sync::Arc;

use helixflow_model::TokenId;
use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, status};
use helixflow_proto::v1;
use helixflow_proto::v1::shard_generate_request::Prompt as Wire;
use helixflow_text::{ChatError, ChatPrompt, Conversation, EncodeError, EncodeOptions, Message, RenderTime};
use tonic::Status;

use super::backend::context_overflow;
use super::slow_work::SlowWork;
use super::text::ModelText;

/// Text up to this length in bytes is tokenized on the calling thread: about a millisecond, less than a thread switch
/// costs.
pub(super) const SHORT_TEXT: usize = 4096;
/// Two long texts are tokenized at a time; a hundred of the longest may wait, or thousands of usual ones.
pub(super) static LONG_TEXTS: SlowWork = SlowWork::new("tokenizer", 2, 256 << 10);
/// Milliseconds per second, the unit of a chat template's clock.
const MILLIS_PER_SECOND: i64 = 1000;

/// A prompt before tokenization.
pub(crate) enum Prompt {
    /// Plain text; the options say whether it may contain control tokens.
    Text(String, EncodeOptions),
    /// Token ids.
    Tokens(Vec<TokenId>),
    /// A chat, and the time that its template may show.
    Chat(Vec<v1::ChatMessage>, RenderTime),
    /// The same as a JSON object, which may have tools. `has_schema` tells whether a JSON schema constrains the answer.
    Conversation { json: String, time: RenderTime, has_schema: bool },
}

impl Prompt {
    /// Reads the prompt of a request.
    pub(crate) fn from_proto(
        wire: Option<Wire>,
        render_time_unix_ms: i64,
        has_schema: bool,
    ) -> Result<Self, Status> {
        let time = RenderTime(render_time_unix_ms.div_euclid(MILLIS_PER_SECOND));
        match wire {
            None => Err(invalid_argument("prompt", "the prompt is missing; set text, tokens or chat")),
            Some(Wire::Text(text)) => Ok(Self::Text(text, EncodeOptions::PROMPT)),
            Some(Wire::Tokens(v1::TokenIds { ids })) => {
                Ok(Self::Tokens(ids.into_iter().map(TokenId).collect()))
            }
            Some(Wire::Chat(v1::ChatPrompt { messages })) => Ok(Self::Chat(messages, time)),
            Some(Wire::Conversation(json)) => Ok(Self::Conversation { json, time, has_schema }),
        }
    }

    /// Returns the prompt's token ids in the model's vocabulary. Refuses a text that has `limit` tokens or more.
    pub(crate) async fn tokenize(self, text: &Arc<ModelText>, limit: usize) -> Result<Vec<TokenId>, Status> {
        if self.len() <= SHORT_TEXT {
            return self.encode(text, limit, &|| true);
        }
        let (bytes, text) = (self.len(), Arc::clone(text));
        LONG_TEXTS.run(bytes, move |is_wanted| self.encode(&text, limit, is_wanted)).await?
    }

    fn len(&self) -> usize {
        match self {
            Self::Text(text, _) | Self::Conversation { json: text, .. } => text.len(),
            Self::Tokens(_) => 0,
            Self::Chat(messages, _) => messages.iter().map(|message| message.content.len()).sum(),
        }
    }

    fn encode(
        self,
        model_text: &ModelText,
        limit: usize,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Vec<TokenId>, Status> {
        let (tokenizer, proceed) = (&model_text.tokenizer, &|tokens| tokens < limit && is_wanted());
        let encoded = match self {
            Self::Tokens(ids) => Ok(ids),
            // Empty text stays an empty prompt, even if the vocabulary adds a start token: the engine then refuses it.
            Self::Text(text, _) if text.is_empty() => Ok(Vec::new()),
            Self::Text(text, options) => tokenizer.encode(&text, options, proceed),
            Self::Chat(messages, time) => {
                let messages = messages.into_iter().map(|m| Message::new(m.role, m.content)).collect();
                tokenizer.encode_chat(
                    &render(model_text, Conversation { messages, tools: Vec::new() }, time, false)?,
                    proceed,
                )
            }
            Self::Conversation { json, time, has_schema } => {
                let conversation = serde_json::from_str(&json);
                let conversation = conversation.map_err(|error| {
                    invalid_argument("messages", format!("the chat cannot be read: {error}"))
                })?;
                tokenizer.encode_chat(&render(model_text, conversation, time, has_schema)?, proceed)
            }
        };
        encoded.map_err(|error| match error {
            EncodeError::Stopped(tokens) => context_overflow(tokens, limit),
            _ => encode_status(&error),
        })
    }
}

fn render(
    text: &ModelText,
    conversation: Conversation,
    time: RenderTime,
    has_schema: bool,
) -> Result<ChatPrompt, Status> {
    let template = text.template.as_ref();
    let template = template.map_err(|reason| invalid_argument("messages", reason.as_str()))?;
    let Conversation { messages, tools } = template.adapt(conversation, has_schema);
    template.render(&messages, &tools, time).map_err(|error| chat_status(&error))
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

fn chat_status(error: &ChatError) -> Status {
    match error {
        ChatError::TooLong(_) => {
            invalid_argument_because(Reason::PromptTooLong, "messages", error.to_string())
        }
        ChatError::NoTools => invalid_argument("tools", error.to_string()),
        _ => invalid_argument("messages", error.to_string()),
    }
}
