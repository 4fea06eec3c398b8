//! Chat template input (messages and tools), and the JSON schema that enforces structured output or a tool call.

use helixflow_proto::error::Reason;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{ChatMessage, ChatPrompt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::history::{self, Turn};
use super::ignored::IgnoredFields;
use super::schema::{ClientSchema, call_or_answer};
use crate::request_error::RequestError;

/// Everything that a chat template gets. Tools come first, so that a conversation that goes on begins with the same text.
#[derive(Debug, Default, Serialize)]
pub(super) struct Conversation {
    pub(super) tools: Vec<Tool>,
    pub(super) messages: Vec<Turn>,
}

/// A tool that the model may call.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub(super) struct Tool {
    /// `function`. Tools that a provider hosts, such as `web_search`, are skipped.
    #[serde(rename = "type")]
    pub(super) kind: String,
    #[serde(default)]
    #[schemars(!default)]
    pub(super) function: ToolFunction,
}

impl From<ToolFunction> for Tool {
    fn from(function: ToolFunction) -> Self {
        Self { kind: "function".to_owned(), function }
    }
}

/// What a tool does, and its arguments.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(super) struct ToolFunction {
    pub(super) name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) description: Option<String>,
    /// The JSON schema of the arguments.
    #[serde(default)]
    pub(super) parameters: Map<String, Value>,
    /// Rejects a forced call if a keyword of the schema cannot be enforced.
    #[serde(default, skip_serializing)]
    pub(super) strict: Option<bool>,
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
    /// Adds a tool, or skips and reports it if a provider would have to run it.
    pub(super) fn add_tool(&mut self, tool: Tool, ignored: &IgnoredFields) -> Result<(), RequestError> {
        match tool.kind.as_str() {
            _ if !tool.function.name.is_empty() => self.tools.push(tool),
            "function" | "custom" => {
                return Err(RequestError::invalid(
                    "tools",
                    "a tool is not a function with a name: see /openapi.json",
                ));
            }
            hosted => ignored.add(&format!("tools.{hosted}")),
        }
        Ok(())
    }

    /// Applies a choice of tools, and the form that an answer other than a call must have. Returns the schema of the text; `None` for any text.
    pub(super) fn restrict(
        &mut self,
        tool_use: &ToolUse,
        form: Option<&ClientSchema>,
        ignored: &IgnoredFields,
    ) -> Result<Option<Value>, RequestError> {
        let form = form.map(|form| form.simplify(ignored));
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
        let arguments = |tool: &ToolFunction| {
            ClientSchema::new(tool.parameters.clone().into(), tool.strict).simplify(ignored)
        };
        Ok(Some(call_or_answer(
            callable.into_iter().map(|tool| (tool.name.as_str(), arguments(tool))).collect(),
            form,
        )))
    }

    /// Returns the prompt. Nodes of earlier releases know only messages with a role and a text.
    pub(super) fn into_prompt(mut self) -> Result<Prompt, RequestError> {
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn tool(name: &str) -> Tool {
        let function = json!({ "name": name, "strict": true, "parameters": { "title": "Arguments" } });
        serde_json::from_value(json!({ "type": "function", "function": function })).expect("a tool")
    }

    #[test]
    fn the_schema_allows_the_calls_that_the_tool_choice_allows() {
        let restrict = |tool_use: ToolUse, form: Option<&ClientSchema>| {
            let mut conversation = Conversation { tools: vec![tool("a"), tool("b")], messages: Vec::new() };
            conversation.restrict(&tool_use, form, &IgnoredFields::default()).map(Option::unwrap_or_default)
        };
        let named = restrict(ToolUse::Named("b".to_owned()), None).unwrap();
        assert_eq!(
            named["anyOf"][0]["properties"],
            json!({ "name": { "const": "b" }, "arguments": { "type": "object" } })
        );
        assert!(restrict(ToolUse::Named("c".to_owned()), None).is_err());
        let form = ClientSchema::new(json!({ "type": "object" }), None);
        for (tool_use, form, variants) in [
            (ToolUse::Required, Some(&form), Some(2)),
            (ToolUse::Allowed, Some(&form), Some(3)),
            (ToolUse::Allowed, None, None),
            (ToolUse::None, Some(&form), None),
        ] {
            assert_eq!(restrict(tool_use, form).unwrap()["anyOf"].as_array().map(Vec::len), variants);
        }
    }

    #[test]
    fn only_what_older_nodes_do_not_know_is_sent_as_json() {
        let turn = || Turn { role: "user".to_owned(), content: "hi".to_owned(), ..Turn::default() };
        let plain = Conversation { messages: vec![turn()], ..Conversation::default() };
        assert!(matches!(plain.into_prompt(), Ok(Prompt::Chat(_))));
        let with_tool = Conversation { messages: vec![turn()], tools: vec![tool("a")] };
        let Ok(Prompt::Conversation(json)) = with_tool.into_prompt() else { panic!("another prompt") };
        assert!(json.starts_with(r#"{"tools":[{"type":"function","function":{"name":"a""#), "{json}");
        assert!(Conversation::default().into_prompt().is_err());
    }
}
