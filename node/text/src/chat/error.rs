//! The errors of chat templates.

use serde::{Deserialize, Serialize};

use super::template::{MAX_MESSAGES, MAX_TEMPLATE_BYTES};
use crate::encoding::MAX_TEXT_BYTES;

/// The chat cannot be rendered.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum ChatError {
    /// The template is longer than [`MAX_TEMPLATE_BYTES`].
    #[error(
        "the model's chat template has {0} bytes, more than {MAX_TEMPLATE_BYTES}; use another model file"
    )]
    TemplateTooLong(usize),
    /// The template is not valid Jinja.
    #[error(
        "the model's chat template is invalid ({0}); use another model file, or Generate without a template"
    )]
    Syntax(String),
    /// The chat has no messages.
    #[error("the chat has no messages; send at least one")]
    NoMessages,
    /// The chat has more than [`MAX_MESSAGES`] messages.
    #[error("the chat has {0} messages, more than {MAX_MESSAGES}; omit the oldest")]
    TooManyMessages(usize),
    /// Messages and tools are longer than [`MAX_TEXT_BYTES`].
    #[error("the messages have {0} bytes in total, more than {MAX_TEXT_BYTES}; omit the oldest")]
    TooLong(usize),
    /// The name of a role is invalid.
    #[error("the role of message {index} must be 1 to 32 letters, digits, '_' or '-', as in \"user\"")]
    RoleName {
        /// The index of the message.
        index: usize,
    },
    /// The template ignores messages of this role.
    #[error("the model's chat template does not support the role {0:?}; use system, user or assistant")]
    UnknownRole(String),
    /// The template ignores tools.
    #[error(
        "the model's chat template does not support tools; omit them, force a call with tool_choice, or use a model with tool calling"
    )]
    NoTools,
    /// The template does not write the text of the message that the model is to continue.
    #[error(
        "the model's chat template does not write the last message, so it cannot be continued; end with a user message"
    )]
    CannotContinue,
    /// The template raised an exception.
    #[error("the model's chat template refuses these messages: {0}")]
    Refused(String),
    /// The rendering exceeded its maximum cost.
    #[error("rendering these messages is too expensive; send fewer or shorter ones")]
    Exhausted,
    /// The template failed.
    #[error(
        "the model's chat template failed on these messages ({0}); change them, or use Generate without a template"
    )]
    Failed(String),
    /// The process that runs the template has ended, as it does at a limit.
    #[error(
        "the model's chat template needs too much memory, time or depth; send fewer or shorter messages, or use another model file"
    )]
    Aborted,
    /// No process can be started to run the template.
    #[error("the process that renders chats cannot start ({0}); try again later")]
    Unavailable(String),
}
impl ChatError {
    /// Whether a template that fails a short probe in this way is unusable, rather than lacks one capability.
    pub(super) const fn is_fatal_for_probe(&self) -> bool {
        matches!(self, Self::Syntax(_) | Self::Exhausted | Self::Aborted | Self::Unavailable(_))
    }
}
