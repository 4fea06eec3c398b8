//! Chats and their deltas.

use serde_json::{Map, Value, json};

use super::InvalidMessage;
use crate::v1;
use crate::v1::chat_delta::Kind;

impl From<Kind> for v1::ChatDelta {
    fn from(kind: Kind) -> Self {
        Self { kind: Some(kind) }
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
        prost::Message::encoded_len(self)
    }

    /// Returns `tools` and `messages` as the chat templates of Hugging Face read them.
    pub fn template_input(&self) -> Result<Value, InvalidMessage> {
        let tools = self.tools.iter().map(v1::ToolDefinition::template_input).collect::<Result<_, _>>()?;
        let messages = self.messages.iter().map(v1::ChatTurn::template_input).collect();
        Ok(Value::from_iter([("tools", Value::Array(tools)), ("messages", messages)]))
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
    /// Whether it has only a role and a text.
    pub fn is_plain(&self) -> bool {
        self.reasoning.is_empty() && self.tool_calls.is_empty() && self.tool_call_id.is_none()
    }

    fn template_input(&self) -> Value {
        let call = |v1::ToolCall { id, name, arguments }: &v1::ToolCall| {
            // A bad call in the history would block its conversation for good.
            let arguments = object("arguments", arguments).unwrap_or_default();
            json!({ "id": id, "type": "function", "function": { "name": name, "arguments": arguments } })
        };
        let members = [
            ("role", Some(json!(self.role))),
            ("content", Some(json!(self.content))),
            ("reasoning_content", (!self.reasoning.is_empty()).then(|| json!(self.reasoning))),
            ("tool_calls", (!self.tool_calls.is_empty()).then(|| self.tool_calls.iter().map(call).collect())),
            ("tool_call_id", self.tool_call_id.as_deref().map(Value::from)),
            ("name", self.name.as_deref().map(Value::from)),
        ];
        members.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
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
