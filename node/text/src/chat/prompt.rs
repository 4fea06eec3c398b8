//! The data of a chat: messages, tools, render time and rendered prompt.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::answer::Opening;

/// The member of a message that has its text.
pub(super) const CONTENT: &str = "content";

/// The messages of a chat, and the tools that the model may call.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Conversation {
    /// The messages, the oldest first.
    pub messages: Vec<Message>,
    /// The tools as Hugging Face's templates expect them: `{"type": "function", "function": {…}}`. Their texts never
    /// produce control tokens.
    #[serde(default)]
    pub tools: Vec<Value>,
}

/// One turn of a chat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Message {
    /// The author's role: `system`, `user`, `assistant`, or another one that the template supports.
    pub role: String,
    /// What else the template may use: `content`, `tool_calls` and others. Their texts never produce control tokens.
    #[serde(flatten)]
    pub members: Map<String, Value>,
}

impl Message {
    /// Creates a message with a text.
    pub fn new(role: impl Into<String>, content: impl Into<String>) -> Self {
        let content = (CONTENT.to_owned(), Value::String(content.into()));
        Self { role: role.into(), members: Map::from_iter([content]) }
    }
}

/// Shows all texts that must not produce control tokens: those of messages and tools, with the names of their members.
pub(crate) fn visit_texts<'a>(
    messages: &[Message],
    tools: impl IntoIterator<Item = &'a Value>,
    visit: &mut dyn FnMut(&str),
) {
    for (name, member) in messages.iter().flat_map(|message| &message.members) {
        // A plain message is as long as its text.
        if name != CONTENT {
            visit(name);
        }
        visit_value(member, visit);
    }
    tools.into_iter().for_each(|tool| visit_value(tool, visit));
}

fn visit_value(value: &Value, visit: &mut dyn FnMut(&str)) {
    match value {
        Value::String(text) => visit(text),
        Value::Array(items) => items.iter().for_each(|item| visit_value(item, visit)),
        Value::Object(members) => members.iter().for_each(|(name, member)| {
            visit(name);
            visit_value(member, visit);
        }),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// The current time for a template, in seconds since 1970-01-01 00:00:00 UTC.
///
/// The caller passes it, so that a continued stream renders the same prompt again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenderTime(pub i64);

/// A rendered chat, with marks that break control tokens in messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChatPrompt {
    marked: String,
    mark: char,
    opening: Opening,
}

impl ChatPrompt {
    pub(crate) fn new(marked: String, mark: char, opening: Opening) -> Self {
        Self { marked, mark, opening }
    }

    /// Returns where the prompt leaves the answer.
    pub const fn opening(&self) -> Opening {
        self.opening
    }

    /// Returns the prompt's text, for display only. Tokenize the prompt itself: this text can inject control tokens.
    pub fn text(&self) -> String {
        self.without_marks(&self.marked)
    }

    pub(crate) fn marked(&self) -> &str {
        &self.marked
    }

    /// Returns the byte offsets in [`Self::text`] at which the marks stood.
    pub(crate) fn mark_offsets(&self) -> Vec<usize> {
        let marks = self.marked.match_indices(self.mark).enumerate();
        marks.map(|(earlier, (offset, mark))| offset - earlier * mark.len()).collect()
    }

    pub(crate) fn has_mark(&self, text: &str) -> bool {
        text.contains(self.mark)
    }

    pub(crate) fn without_marks(&self, text: &str) -> String {
        text.replace(self.mark, "")
    }
}
