//! Chat templates: render the messages of a chat to a prompt with the template from the model's file.
//!
//! Messages and tools must not inject control tokens: `<|im_end|>` in a message stays text. [`ChatPrompt`] distinguishes the
//! template's text from the messages' text until [`crate::Tokenizer::encode_chat`] has recognized the control tokens.

mod capabilities;
mod conventions;
mod dialect;
mod effort;
mod environment;
mod error;
mod history;
mod interpreter;
mod json;
mod marks;
mod options;
mod polyfills;
mod probes;
mod prompt;
mod sorting;
mod support;
mod template;
mod tool_schemas;
mod values;

pub use conventions::ChatConventions;
pub use effort::{COMMON_EFFORTS, EFFORTS, EffortWords, efforts_named_in, nearest_effort};
pub use error::ChatError;
pub use interpreter::{Rendering, TemplateInterpreter, TemplateJob, TemplateRunner, TemplateSource};
pub use options::{EFFORT_VARIABLES, Ending, RenderOptions};
pub use prompt::{ChatPrompt, Conversation, Message, RenderTime};
pub use support::TemplateSupport;
pub use template::{ChatTemplate, MAX_MESSAGES, MAX_TEMPLATE_BYTES};
pub use tool_schemas::with_printable_tools;
