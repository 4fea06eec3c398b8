//! Finds out whether this crate can render a template and parse the model's tool calls. An attached engine may do the rest.

use serde_json::json;

use super::capabilities::Capability;
use super::error::ChatError;
use super::prompt::{Conversation, Message};

/// The text of a message, and the name of a called tool.
const PROBE: &str = "probe7support";

/// The chats of a model that this crate can render and parse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TemplateSupport {
    /// The template fails on a plain message, or leaves its text out.
    None,
    /// The template fails on tools, or writes calls in an unknown format.
    WithoutTools,
    /// All chats that the template accepts.
    Full,
}

impl TemplateSupport {
    /// Unless `is_format_known`, the parser expects calls as JSON objects with a `name`.
    pub(super) fn detect(
        render: impl Fn(&Conversation) -> Result<String, ChatError>,
        is_format_known: bool,
    ) -> Self {
        let plain = Conversation { messages: vec![Message::new("user", PROBE)], tools: Vec::new() };
        match render(&plain) {
            Ok(prompt) if !prompt.contains(PROBE) => return Self::None,
            Err(ChatError::Failed(_)) => return Self::None,
            _ => {}
        }
        let mut with_call = Capability::Calls.probe();
        for calls in with_call.messages.iter_mut().filter_map(|message| message.members.get_mut("tool_calls"))
        {
            calls[0]["function"]["name"] = json!(PROBE);
        }
        let is_json = |prompt: &str| {
            prompt.split_whitespace().collect::<String>().contains(&format!(r#""name":"{PROBE}""#))
        };
        match render(&with_call) {
            Ok(prompt) if !is_format_known && prompt.contains(PROBE) && !is_json(&prompt) => {
                Self::WithoutTools
            }
            Err(ChatError::Failed(_)) => Self::WithoutTools,
            _ => Self::Full,
        }
    }
}
