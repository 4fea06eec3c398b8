//! Chat templates: render the messages of a chat to a prompt with the template from the model's file.
//!
//! Messages and tools must not inject control tokens: `<|im_end|>` in a message stays text. [`ChatPrompt`] distinguishes the
//! template's text from the messages' text until [`crate::Tokenizer::encode_chat`] has recognized the control tokens.

mod capabilities;
mod dialect;
mod environment;
mod error;
mod history;
mod interpreter;
mod json;
mod marks;
mod options;
mod polyfills;
mod prompt;
mod sorting;
mod support;
mod template;
mod tool_schemas;
mod values;

pub use error::ChatError;
pub use interpreter::{Rendering, TemplateInterpreter, TemplateJob, TemplateRunner, TemplateSource};
pub use options::{Ending, RenderOptions};
pub use polyfills::append_system_to_results;
pub use prompt::{ChatPrompt, Conversation, Message, RenderTime};
pub use support::TemplateSupport;
pub use template::{ChatTemplate, MAX_MESSAGES, MAX_TEMPLATE_BYTES};
pub use tool_schemas::with_printable_tools;
