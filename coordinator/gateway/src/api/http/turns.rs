//! Builds the messages of a conversation from the parts that the HTTP APIs have.

use std::ops::{Deref, DerefMut};

use helixflow_proto::convert::{ONLY_TEXT, append_part, omission_note};
use helixflow_proto::json::count_values;
use helixflow_proto::v1::{ChatImage, ChatTurn, ToolCall};
use serde_json::Value;

use super::surrogates::parse_json;
use crate::request::chat::{ASSISTANT, DEVELOPER, SYSTEM, TOOL, USER};
use crate::request::error::RequestError;
use crate::request::limits::max_values;

/// Claude Code begins its system prompt with such a line. The line changes with each request, which would defeat the prefix cache.
const BILLING_HEADER: &str = "x-anthropic-billing-header:";
/// The longest content type that is quoted, in characters.
const MAX_TYPE_LENGTH: usize = 40;

/// A message that is being built.
#[derive(Debug)]
pub(super) struct Turn {
    message: ChatTurn,
    /// The type of a part that is neither text nor an image.
    media_type: Option<String>,
    /// Whether the content was missing, `null` or an empty list.
    pub(super) lacks_content: bool,
}

/// The labels of a document or a search result.
pub(super) struct Document {
    pub(super) tag: &'static str,
    pub(super) title: Option<String>,
    pub(super) source: Option<String>,
    pub(super) context: Option<String>,
}

impl Deref for Turn {
    type Target = ChatTurn;

    fn deref(&self) -> &ChatTurn {
        &self.message
    }
}

impl DerefMut for Turn {
    fn deref_mut(&mut self) -> &mut ChatTurn {
        &mut self.message
    }
}

impl Turn {
    pub(super) fn new(role: &str) -> Self {
        let role = if role == DEVELOPER { SYSTEM } else { role }.to_owned();
        Self { message: ChatTurn { role, ..ChatTurn::default() }, media_type: None, lacks_content: false }
    }

    pub(super) fn tool_result(call_id: String) -> Self {
        let mut turn = Self::new(TOOL);
        turn.tool_call_id = Some(call_id);
        turn
    }

    /// Appends a text part.
    pub(super) fn push_text(&mut self, mut text: &str) {
        if self.role == SYSTEM && text.starts_with(BILLING_HEADER) {
            text = text.split_once('\n').map_or("", |(_, rest)| rest);
        }
        append_part(&mut self.content, text);
    }

    /// Appends a document between tags. `push_content` appends its parts.
    pub(super) fn push_document(&mut self, document: &Document, push_content: impl FnOnce(&mut Self)) {
        let Document { tag, title, source, context } = document;
        self.push_text(&format!("<{tag}>"));
        for (label, text) in [("title", title), ("source", source), ("context", context)] {
            text.iter().for_each(|text| self.push_text(&format!("{label}: {text}\n")));
        }

        push_content(self);
        self.push_text(&format!("</{tag}>"));
    }

    pub(super) fn push_reasoning(&mut self, text: &str) {
        append_part(&mut self.reasoning, text);
    }

    /// Appends a part of the type `kind`, which is an image if it has a URL.
    pub(super) fn push_image(&mut self, kind: &str, url: Option<String>) {
        match url.filter(|_| [USER, TOOL].contains(&self.role.as_str())) {
            Some(url) => {
                let offset = u32::try_from(self.content.len()).unwrap_or(u32::MAX);
                self.images.push(ChatImage { offset, url, ..ChatImage::default() });
            }
            None => self.push_media(kind),
        }
    }

    /// Appends a note in place of a part that no model can read. The model would imitate a note in its own messages, so those get none.
    pub(super) fn push_media(&mut self, kind: &str) {
        if self.role != ASSISTANT {
            let kind: String = kind.chars().take(MAX_TYPE_LENGTH).collect();
            append_part(&mut self.content, &omission_note(&kind, ONLY_TEXT));
            self.media_type = Some(kind);
        }
    }

    /// `arguments` is an object or its JSON text. Anything else, such as the text of a truncated call, counts as no arguments.
    pub(super) fn push_call(&mut self, id: String, name: String, mut arguments: Value) {
        // Some clients encode the text twice.
        while let Value::String(text) = arguments {
            if count_values(text.as_bytes()) > max_values(text.len()) {
                // It is too large to be repaired. The limit of the whole chat decides about it.
                return self.tool_calls.push(ToolCall { id, name, arguments: text });
            }
            arguments = parse_json(text.as_bytes()).unwrap_or_default();
        }

        let arguments = if arguments.is_object() { arguments.to_string() } else { "{}".to_owned() };
        self.tool_calls.push(ToolCall { id, name, arguments });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.content.is_empty() && self.tool_calls.is_empty() && self.images.is_empty()
    }
}

/// Returns the finished messages.
pub(super) fn finish(turns: Vec<Turn>) -> Result<Vec<ChatTurn>, RequestError> {
    check_question(&turns)?;
    Ok(turns.into_iter().map(|turn| turn.message).collect())
}

/// Rejects a new message of the user that has no content, or other media than images: an answer that has not seen them would be wrong. Media
/// that follow a tool result come from the tool.
fn check_question(turns: &[Turn]) -> Result<(), RequestError> {
    let mut latest = turns.iter().rev().filter(|turn| turn.role != SYSTEM);
    let question = latest.next().filter(|turn| turn.role == USER);
    if question.is_some_and(|turn| turn.lacks_content) {
        return Err(RequestError::invalid("messages", "the user's message has no content: give it a text"));
    }

    let kind = question.and_then(|turn| turn.media_type.as_ref());
    match kind.filter(|_| latest.next().is_none_or(|before| before.role != TOOL)) {
        Some(kind) => Err(RequestError::invalid(
            "messages",
            format!("unsupported content type {kind:?}: send text, or an image with its data"),
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn text(role: &str, parts: &[&str]) -> Turn {
        let mut turn = Turn::new(role);
        parts.iter().for_each(|part| turn.push_text(part));
        turn
    }

    fn audio(role: &str) -> Turn {
        let mut turn = Turn::new(role);
        turn.push_media("audio");
        turn
    }

    #[test]
    fn arguments_always_become_an_object() {
        let arguments = |given| {
            let mut turn = Turn::new(ASSISTANT);
            turn.push_call(String::new(), String::new(), given);
            turn.tool_calls[0].arguments.parse::<Value>().unwrap()
        };

        for broken in [json!(""), json!(r#"{"city": "Os"#), json!("null"), json!("[1]"), json!(null)] {
            assert_eq!(arguments(broken), json!({}));
        }

        let object = json!({"city": "\u{fffd}"});
        for given in
            [object.clone(), json!(r#"{"city": "\ud83d"}"#), json!(json!(object.to_string()).to_string())]
        {
            assert_eq!(arguments(given), object);
        }
    }

    #[test]
    fn parts_stay_apart_and_the_billing_header_is_dropped() {
        assert_eq!(text(USER, &["a", "b ", "c", "", "\nd"]).content, "a\nb c\nd");
        let header = "x-anthropic-billing-header: cch=1a2b;";
        assert_eq!(text(SYSTEM, &[header, "Rules"]).content, "Rules");
        assert_eq!(text("developer", &[&format!("{header}\nRules")]).content, "Rules");
        assert_eq!(text(USER, &[header]).content, header);
    }

    #[test]
    fn only_audio_in_the_new_question_is_rejected() {
        assert!(finish(vec![audio(USER), text(SYSTEM, &["a"])]).unwrap_err().message.contains("audio"));
        for turns in
            [vec![audio(USER), text(USER, &["a"])], vec![audio(TOOL)], vec![text(TOOL, &["a"]), audio(USER)]]
        {
            assert!(finish(turns).unwrap().iter().any(|turn| turn.content.starts_with("[audio omitted")));
        }
    }
}
