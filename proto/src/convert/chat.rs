//! Chats and their deltas.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::InvalidMessage;
use crate::v1;
use crate::v1::chat_delta::Kind;

/// The usual number of bytes of English text in a token.
pub const BYTES_PER_TOKEN: usize = 4;
/// The usual number of tokens of an image. Models use between a few hundred and a few thousand.
pub const TOKENS_PER_IMAGE: usize = 1000;
/// The reason in the note for a part that no model here can read.
pub const ONLY_TEXT: &str = "only text is supported";

/// The user's new message has an image.
#[derive(Debug, PartialEq, Eq)]
pub struct ImageInQuestion;

/// Returns the text that stands for a part of a message, so that the model can tell its user what is missing.
pub fn omission_note(kind: &str, reason: &str) -> String {
    format!("[{kind} omitted: {reason}]")
}

/// Appends a part of a message. A newline separates it from the text before, unless white space does.
pub fn append_part(text: &mut String, part: &str) {
    let is_word = |character: char| !character.is_whitespace();
    if text.ends_with(is_word) && part.starts_with(is_word) {
        text.push('\n');
    }
    text.push_str(part);
}

impl From<Kind> for v1::ChatDelta {
    fn from(kind: Kind) -> Self {
        Self { kind: Some(kind), malformed_source: String::new() }
    }
}

impl v1::ChatDelta {
    /// Returns the delta that withdraws the latest call. `source` is the call as the model has written it.
    pub const fn malformed_call(source: String) -> Self {
        Self { kind: Some(Kind::MalformedCall(true)), malformed_source: source }
    }
}

impl From<v1::ChatMessage> for v1::ChatTurn {
    fn from(v1::ChatMessage { role, content }: v1::ChatMessage) -> Self {
        Self { role, content, ..Self::default() }
    }
}

impl v1::ChatInput {
    /// Returns the length of all its texts in bytes.
    pub fn text_bytes(&self) -> usize {
        let images: usize = self.images().map(|image| image.data.len() + image.url.len()).sum();
        prost::Message::encoded_len(self) - images
    }

    /// Estimates the length of the prompt without a tokenizer.
    pub fn estimated_tokens(&self) -> u32 {
        let tokens = self.text_bytes() / BYTES_PER_TOKEN + self.images().count() * TOKENS_PER_IMAGE;
        u32::try_from(tokens).unwrap_or(u32::MAX)
    }

    /// Returns the images of all messages.
    pub fn images(&self) -> impl Iterator<Item = &v1::ChatImage> {
        self.messages.iter().flat_map(|turn| &turn.images)
    }

    /// Returns the index of the user's new message. A message that follows a tool result comes from the tool.
    pub fn question(&self) -> Option<usize> {
        let mut latest = self.messages.iter().enumerate().rev().filter(|(_, turn)| turn.role != "system");
        let (index, _) = latest.next().filter(|(_, turn)| turn.role == "user")?;
        latest.next().is_none_or(|(_, before)| before.role != "tool").then_some(index)
    }

    /// Replaces each image by a note, for a model that takes only text. Fails if the user's new message has an image, since the answer
    /// would be wrong. Clients repeat older messages with each request, so refusing those would block the conversation for good.
    pub fn omit_images(&mut self) -> Result<(), ImageInQuestion> {
        let question = self.question().and_then(|index| self.messages.get(index));
        if question.is_some_and(|turn| !turn.images.is_empty()) {
            return Err(ImageInQuestion);
        }

        for turn in &mut self.messages {
            turn.replace_images(|_| Some(omission_note("image", ONLY_TEXT)));
        }

        Ok(())
    }

    /// Whether `tool_choice` or `allowed_tools` keeps the model from calling some of the tools.
    pub fn restricts_tools(&self) -> bool {
        self.tool_choice() == v1::ToolChoice::None || !self.allowed_tools.is_empty()
    }

    /// Returns the tools that `tool_choice`, `required_tool` and `allowed_tools` let the model call.
    pub fn callable_tools(&self) -> Vec<&v1::ToolDefinition> {
        let allowed: BTreeSet<&String> = self.allowed_tools.iter().collect();
        let is_callable = |tool: &&v1::ToolDefinition| {
            let is_allowed = allowed.is_empty() || allowed.contains(&tool.name);
            match self.tool_choice() {
                v1::ToolChoice::None => false,
                v1::ToolChoice::Required if !self.required_tool.is_empty() => {
                    is_allowed && tool.name == self.required_tool
                }
                v1::ToolChoice::Required | v1::ToolChoice::Auto => is_allowed,
            }
        };

        self.tools.iter().filter(is_callable).collect()
    }

    /// Returns the tools as the chat templates of Hugging Face read them.
    pub fn template_tools(&self) -> Result<Vec<Value>, InvalidMessage> {
        self.tools.iter().map(v1::ToolDefinition::template_input).collect()
    }

    /// Returns the further variables of the template.
    pub fn variables(&self) -> Result<Map<String, Value>, InvalidMessage> {
        object("template_variables", &self.template_variables)
    }
}

impl v1::ToolDefinition {
    /// Returns the JSON schema of the arguments.
    pub fn schema(&self) -> Result<Value, InvalidMessage> {
        object("tools.parameters", &self.parameters).map(Value::Object)
    }

    fn template_input(&self) -> Result<Value, InvalidMessage> {
        let mut function = json!({ "name": self.name });
        if let Some(description) = &self.description {
            function["description"] = json!(description);
        }
        function["parameters"] = self.schema()?;
        Ok(Value::from_iter([("type", json!("function")), ("function", function)]))
    }
}

impl v1::ChatTurn {
    /// Puts a text in the place of each image for which `replacement` returns one, and keeps the other images.
    pub fn replace_images(&mut self, mut replacement: impl FnMut(&mut v1::ChatImage) -> Option<String>) {
        if self.images.is_empty() {
            return;
        }

        let text = std::mem::take(&mut self.content);
        let mut copied = 0;
        for mut image in std::mem::take(&mut self.images) {
            let offset = text.floor_char_boundary(image.offset as usize).max(copied);
            append_part(&mut self.content, &text[std::mem::replace(&mut copied, offset)..offset]);
            match replacement(&mut image) {
                Some(note) => append_part(&mut self.content, &note),
                None => self.images.push(v1::ChatImage { offset: self.content.len() as u32, ..image }),
            }
        }

        append_part(&mut self.content, &text[copied..]);
    }

    /// Returns its members beside the role, as the chat templates of Hugging Face read them.
    pub fn template_members(&self) -> Map<String, Value> {
        let call = |v1::ToolCall { id, name, arguments }: &v1::ToolCall| {
            // A bad call in the history would block its conversation for good.
            let arguments = object("arguments", arguments).unwrap_or_default();
            json!({ "id": id, "type": "function", "function": { "name": name, "arguments": arguments } })
        };

        let members = [
            ("content", Some(json!(self.content))),
            ("reasoning_content", (!self.reasoning.is_empty()).then(|| json!(self.reasoning))),
            ("tool_calls", (!self.tool_calls.is_empty()).then(|| self.tool_calls.iter().map(call).collect())),
            ("tool_call_id", self.tool_call_id.as_deref().map(Value::from)),
            ("name", self.name.as_deref().map(Value::from)),
        ];
        members.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }
}

/// Parses a JSON object. An empty text is an empty object.
fn object(field: &'static str, json: &str) -> Result<Map<String, Value>, InvalidMessage> {
    if json.is_empty() {
        return Ok(Map::new());
    }
    serde_json::from_str(json)
        .map_err(|error| InvalidMessage::new(field, format!("expected a JSON object: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turn(role: &str, content: &str, offsets: &[u32]) -> v1::ChatTurn {
        let image = |offset: &u32| v1::ChatImage { offset: *offset, ..Default::default() };
        let images = offsets.iter().map(image).collect();
        v1::ChatTurn { role: role.to_owned(), content: content.to_owned(), images, ..Default::default() }
    }

    #[test]
    fn a_replaced_image_moves_the_later_ones_and_any_offset_is_safe() {
        let mut message = turn("user", "a \u{e9} b", &[0, 3, 1, 99]);
        let mut notes = [Some("1"), None, Some("3"), None].into_iter();
        message.replace_images(|_| notes.next().flatten().map(str::to_owned));
        assert_eq!(message, turn("user", "1\na 3\n\u{e9} b", &[4, 10]));
    }

    #[test]
    fn only_an_image_in_the_new_question_cannot_be_omitted() {
        let image = |role| turn(role, "", &[0]);
        let text = |role| turn(role, "a", &[]);
        let omit = |messages| {
            let mut input = v1::ChatInput { messages, ..Default::default() };
            input
                .omit_images()
                .map(|()| input.messages.iter().any(|turn| turn.content.starts_with("[image omitted")))
        };
        assert_eq!(omit(vec![image("user"), text("system")]), Err(ImageInQuestion));

        for messages in
            [vec![image("user"), text("user")], vec![image("tool")], vec![text("tool"), image("user")]]
        {
            assert_eq!(omit(messages), Ok(true));
        }
    }
}
