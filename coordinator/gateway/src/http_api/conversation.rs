//! Chat template input (messages and tools), and the JSON schema that enforces structured output or a tool call.

use helixflow_proto::error::Reason;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{ChatMessage, ChatPrompt, Sampling};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::history::{self, Turn};
use crate::inference::ClientPrompt;
use crate::request_error::RequestError;

/// The members of a schema that its references point into.
const DEFINITIONS: [&str; 2] = ["$defs", "definitions"];

/// Everything that a chat template gets. Tools come first, so that a conversation that goes on begins with the same text.
#[derive(Debug, Default, Serialize)]
pub(super) struct Conversation {
    pub(super) tools: Vec<Tool>,
    pub(super) messages: Vec<Turn>,
}

/// A tool that the model may call.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub(super) struct Tool {
    /// Always `function`.
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) function: ToolFunction,
}

/// What a tool does, and its arguments.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub(super) struct ToolFunction {
    pub(super) name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) description: Option<String>,
    /// The JSON schema of the arguments.
    #[serde(default)]
    pub(super) parameters: Map<String, Value>,
}

/// Whether the model has to call a tool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ToolUse {
    /// It must not.
    None,
    /// It may.
    Allowed,
    /// It must call any of them.
    Required,
    /// It must call this one.
    Named(String),
}

impl Conversation {
    /// Applies a choice of tools, and the form that an answer other than a call must have. Returns the schema of the text; `None` for any text.
    fn restrict(&mut self, tool_use: &ToolUse, form: Option<Value>) -> Result<Option<Value>, RequestError> {
        let functions = self.tools.iter().map(|tool| &tool.function);
        let (callable, form): (Vec<&ToolFunction>, _) = match tool_use {
            ToolUse::None => {
                self.tools.clear();
                return Ok(form);
            }
            // A model that may write any text may write any call as well.
            ToolUse::Allowed if form.is_none() || self.tools.is_empty() => return Ok(form),
            ToolUse::Allowed => (functions.collect(), form),
            ToolUse::Required => (functions.collect(), None),
            ToolUse::Named(name) => (functions.filter(|tool| tool.name == *name).collect(), None),
        };
        if callable.is_empty() {
            return Err(RequestError::invalid("tool_choice", "unknown tool: name one of `tools`"));
        }
        answer_schema(&callable, form).map(Some)
    }

    /// Returns the request for the next message, and the names of the tools that the message may call.
    pub(super) fn into_request(
        mut self,
        model: String,
        sampling: Sampling,
        seed: Option<u64>,
        tool_use: &ToolUse,
        form: Option<Value>,
    ) -> Result<(ClientPrompt, Vec<String>), RequestError> {
        let schema = self.restrict(tool_use, form)?;
        let tools = self.tools.iter().map(|tool| tool.function.name.clone()).collect();
        let request = ClientPrompt {
            seed,
            json_schema: schema.map(|schema| schema.to_string()).unwrap_or_default(),
            ..ClientPrompt::with_model_defaults(model, self.into_prompt()?, sampling)
        };
        Ok((request, tools))
    }

    /// Returns the prompt. Nodes of earlier releases know only messages with a role and a text.
    fn into_prompt(mut self) -> Result<Prompt, RequestError> {
        if self.messages.is_empty() {
            return Err(RequestError::invalid(
                "messages",
                "messages is empty: give at least one with role \"user\"",
            ));
        }
        self.messages = history::repair(self.messages)?;
        if self.tools.is_empty() && self.messages.iter().all(Turn::is_plain) {
            let message = |turn: Turn| ChatMessage { role: turn.role, content: turn.content };
            return Ok(Prompt::Chat(ChatPrompt {
                messages: self.messages.into_iter().map(message).collect(),
            }));
        }
        let json = serde_json::to_string(&self);
        let failed = |error| {
            RequestError::new(Reason::Internal, format!("the conversation cannot be serialized: {error}"))
        };
        json.map(Prompt::Conversation).map_err(failed)
    }
}

/// Returns the schema of a call of any of these tools, or of an answer in another form.
fn answer_schema(tools: &[&ToolFunction], form: Option<Value>) -> Result<Value, RequestError> {
    let mut schema = Map::new();
    let mut forms = Vec::new();
    for (number, tool) in tools.iter().enumerate() {
        let mut arguments = tool.parameters.clone();
        move_to(&format!("/anyOf/{number}/properties/arguments"), &mut arguments, &mut schema)?;
        arguments.entry("type").or_insert_with(|| json!("object"));
        forms.push(json!({
            "type": "object",
            "properties": { "name": { "const": tool.name }, "arguments": arguments },
            "required": ["name", "arguments"],
            "additionalProperties": false,
        }));
    }
    if let Some(Value::Object(mut form)) = form {
        move_to(&format!("/anyOf/{}", tools.len()), &mut form, &mut schema)?;
        forms.push(Value::Object(form));
    }
    schema.insert("anyOf".to_owned(), Value::Array(forms));
    Ok(Value::Object(schema))
}

/// Prepares a schema to be a part of another one, at this place. Its definitions move to the top, where its references expect them; the other
/// references follow it.
fn move_to(
    place: &str,
    part: &mut Map<String, Value>,
    whole: &mut Map<String, Value>,
) -> Result<(), RequestError> {
    for key in DEFINITIONS {
        let Some(Value::Object(own)) = part.remove(key) else { continue };
        let Value::Object(all) = whole.entry(key).or_insert_with(|| json!({})) else { continue };
        for (name, definition) in own {
            if all.get(&name).is_some_and(|other| *other != definition) {
                let text = format!("{name} has conflicting schema definitions: give them distinct names");
                return Err(RequestError::invalid("tools", text));
            }
            all.insert(name, definition);
        }
    }
    part.values_mut().for_each(|value| move_references(place, value));
    if let Some(Value::String(reference)) = part.get_mut("$ref") {
        move_reference(place, reference);
    }
    Ok(())
}

fn move_references(place: &str, value: &mut Value) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(|value| move_references(place, value)),
        Value::Object(members) => {
            if let Some(Value::String(reference)) = members.get_mut("$ref") {
                move_reference(place, reference);
            }
            members.values_mut().for_each(|value| move_references(place, value));
        }
        _ => {}
    }
}

fn move_reference(place: &str, reference: &mut String) {
    let is_definition = DEFINITIONS.iter().any(|key| reference.starts_with(&format!("#/{key}/")));
    if let Some(path) = reference.strip_prefix('#').filter(|_| !is_definition) {
        *reference = format!("#{place}{path}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tool(name: &str, definition: &str) -> Tool {
        let parameters = json!({
            "properties": { "city": { "$ref": "#/$defs/City" }, "next": { "$ref": "#" } }, "$defs": { "City": { "type": definition } },
        });
        let Value::Object(parameters) = parameters else { panic!("an object") };
        let function = ToolFunction { name: name.to_owned(), description: None, parameters };
        Tool { kind: "function".to_owned(), function }
    }

    #[test]
    fn a_required_call_has_a_schema_whose_references_are_valid() {
        let tools = vec![tool("a", "string"), tool("b", "string")];
        let mut conversation = Conversation { tools, messages: Vec::new() };
        let schema = conversation.restrict(&ToolUse::Required, None).expect("a schema").expect("a schema");
        assert_eq!(schema["$defs"]["City"]["type"], "string");
        let second = &schema["anyOf"][1]["properties"]["arguments"]["properties"];
        assert_eq!(second["city"]["$ref"], "#/$defs/City");
        assert_eq!(second["next"]["$ref"], "#/anyOf/1/properties/arguments");
        assert_eq!(schema["anyOf"].as_array().map(Vec::len), Some(2));
        let named = conversation
            .restrict(&ToolUse::Named("b".to_owned()), None)
            .expect("a schema")
            .expect("a schema");
        assert_eq!(named["anyOf"][0]["properties"]["name"]["const"], "b");
        assert!(conversation.restrict(&ToolUse::Named("c".to_owned()), None).is_err());
        assert!(matches!(conversation.restrict(&ToolUse::Allowed, None), Ok(None)));
        let form = json!({ "type": "object", "properties": { "degrees": { "type": "number" } } });
        let either =
            conversation.restrict(&ToolUse::Allowed, Some(form)).expect("a schema").expect("a schema");
        assert_eq!(either["anyOf"].as_array().map(Vec::len), Some(3), "a call, or the answer");
        conversation.tools.push(tool("c", "number"));
        assert!(conversation.restrict(&ToolUse::Required, None).is_err(), "two definitions of City");
    }

    #[test]
    fn only_what_older_nodes_do_not_know_is_sent_as_json() {
        let turn = || Turn { role: "user".to_owned(), content: "hi".to_owned(), ..Turn::default() };
        let plain = Conversation { messages: vec![turn()], ..Conversation::default() };
        assert!(matches!(plain.into_prompt(), Ok(Prompt::Chat(_))));
        let with_tool = Conversation { messages: vec![turn()], tools: vec![tool("a", "string")] };
        let Ok(Prompt::Conversation(json)) = with_tool.into_prompt() else { panic!("another prompt") };
        assert!(json.starts_with(r#"{"tools":[{"type":"function","function":{"name":"a""#), "{json}");
        assert!(Conversation::default().into_prompt().is_err());
    }
}
