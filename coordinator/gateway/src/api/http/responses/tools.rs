//! The tools of the Responses API. Chat templates know only functions, so custom tools and the members of namespaces become
//! functions, and their calls are translated back.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_proto::v1::{ChatInput, ToolChoice, ToolDefinition};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::api::http::tools::{ToolFunction, ToolMode};
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// The only argument of the function that stands for a custom tool.
pub(super) const CUSTOM_INPUT: &str = "input";
const FUNCTION: &str = "function";
const CUSTOM: &str = "custom";
const NAMESPACE: &str = "namespace";
/// A namespace's name is repeated for each of its tools, so it needs a bound. OpenAI allows 64 bytes.
const MAX_NAMESPACE_BYTES: usize = 256;

/// A tool that the model may call.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(super) struct ResponseTool {
    /// `function`, `custom` or `namespace`. Tools that OpenAI hosts or defines, such as `web_search`, are skipped.
    #[serde(default, rename = "type")]
    kind: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    description: Option<String>,
    /// The JSON schema of a function's arguments.
    #[serde(default)]
    parameters: Option<Map<String, Value>>,
    /// Enforces the schema also when the model itself decides to call the tool.
    #[serde(default)]
    strict: Option<bool>,
    /// The format of a custom tool's input. The model is shown a grammar's `definition`, which is not enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    format: Option<Map<String, Value>>,
    /// The members of a namespace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tools: Vec<ResponseTool>,
}

/// `none`, `auto`, `required`, the tool that the model must call, or the tools that it may call.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected \"none\", \"auto\", \"required\" or an object with a type")]
pub(super) enum ResponseToolChoice {
    Mode(ToolMode),
    Tools(ChosenTools),
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(super) struct ChosenTools {
    /// `function` or `custom` with a `name`, or `allowed_tools` with `tools` and a `mode`.
    #[serde(rename = "type")]
    kind: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mode: Option<ToolMode>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tools: Vec<ChosenTools>,
}

/// A tool as the client knows it.
#[derive(Clone, Debug)]
pub(super) struct ClientTool {
    pub(super) name: String,
    pub(super) namespace: Option<String>,
    pub(super) is_custom: bool,
}

/// The tools of a request, without the skipped ones.
#[derive(Debug, Default)]
pub(super) struct ToolSet {
    tools: Vec<ResponseTool>,
    /// By the name that the model sees.
    callable: BTreeMap<String, ClientTool>,
}

/// Returns the name by which the model calls a tool.
pub(super) fn qualified_name(namespace: Option<&str>, name: &str) -> String {
    namespace
        .map_or_else(|| name.to_owned(), |namespace| format!("{}__{name}", namespace.trim_end_matches('_')))
}

impl ResponseTool {
    /// Returns the functions and custom tools, each with its namespace.
    fn members(&self) -> impl Iterator<Item = (Option<&str>, &Self)> {
        let members =
            self.tools.iter().filter(|_| self.kind == NAMESPACE).map(|tool| (Some(self.name.as_str()), tool));
        members.chain([(None, self)]).filter(|(_, tool)| tool.kind == FUNCTION || tool.kind == CUSTOM)
    }

    fn function(&self, namespace: Option<&str>) -> ToolFunction {
        let parameters = if self.kind == CUSTOM {
            self.custom_parameters()
        } else {
            self.parameters.clone().unwrap_or_default()
        };
        let name = qualified_name(namespace, &self.name);
        ToolFunction { name, description: self.description.clone(), parameters, strict: self.strict }
    }

    fn custom_parameters(&self) -> Map<String, Value> {
        let description = match self.format.as_ref().and_then(|format| format.get("definition")?.as_str()) {
            Some(grammar) => format!("The tool's input, which must match this grammar:\n{grammar}"),
            None => "The tool's input.".to_owned(),
        };
        let keywords = [
            ("type", json!("object")),
            ("properties", json!({ CUSTOM_INPUT: { "type": "string", "description": description } })),
            ("required", json!([CUSTOM_INPUT])),
            ("additionalProperties", json!(false)),
        ];
        keywords.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

impl ToolSet {
    pub(super) fn new(
        tools: impl Iterator<Item = ResponseTool>,
        ignored: &IgnoredFields,
    ) -> Result<Self, RequestError> {
        let mut set = Self::default();
        for tool in tools {
            if tool.kind.is_empty() || tool.members().any(|(_, member)| member.name.is_empty()) {
                let text = r#"a tool needs a type and a name at its top level, as in {"type": "function", "name": "…"}"#;
                return Err(RequestError::invalid("tools", text));
            }
            if tool.kind == NAMESPACE && tool.name.len() > MAX_NAMESPACE_BYTES {
                let text =
                    format!("the name of a namespace is too long: use at most {MAX_NAMESPACE_BYTES} bytes");
                return Err(RequestError::invalid("tools", text));
            }
            for (namespace, member) in tool.members() {
                let (name, is_custom) = (member.name.clone(), member.kind == CUSTOM);
                let client = ClientTool { name, namespace: namespace.map(str::to_owned), is_custom };
                set.callable.insert(qualified_name(namespace, &member.name), client);
            }
            if tool.members().next().is_some() {
                set.tools.push(tool);
            } else {
                ignored.add(&format!("tools.{}", tool.kind));
            }
        }
        Ok(set)
    }

    /// Returns the tools as a chat template gets them.
    pub(super) fn functions(&self) -> Vec<ToolDefinition> {
        self.tools
            .iter()
            .flat_map(ResponseTool::members)
            .map(|(namespace, tool)| tool.function(namespace).into())
            .collect()
    }

    /// Returns the tools as the response repeats them, and keeps only their names.
    pub(super) fn take_definitions(&mut self) -> Vec<Value> {
        std::mem::take(&mut self.tools).into_iter().map(|tool| json!(tool)).collect()
    }

    /// Returns the tool that the model has called.
    pub(super) fn find(&self, name: String) -> ClientTool {
        self.callable.get(&name).cloned().unwrap_or(ClientTool { name, namespace: None, is_custom: false })
    }

    /// Applies `tool_choice`, and removes the functions that it does not allow.
    pub(super) fn choose(
        &self,
        choice: &ResponseToolChoice,
        input: &mut ChatInput,
    ) -> Result<ToolChoice, RequestError> {
        let chosen = match choice {
            ResponseToolChoice::Mode(mode) => return Ok((*mode).into()),
            ResponseToolChoice::Tools(chosen) => chosen,
        };
        match chosen.kind.as_str() {
            FUNCTION | CUSTOM => {
                let member =
                    self.callable.iter().find(|(_, tool)| tool.name == chosen.name).map(|(name, _)| name);
                let name =
                    member.filter(|_| !self.callable.contains_key(&chosen.name)).unwrap_or(&chosen.name);
                input.required_tool.clone_from(name);
                Ok(ToolChoice::Required)
            }
            "allowed_tools" => {
                let allowed: BTreeSet<&str> = chosen.tools.iter().map(|tool| tool.name.as_str()).collect();
                input.tools.retain(|tool| allowed.contains(self.find(tool.name.clone()).name.as_str()));
                Ok(chosen.mode.unwrap_or(ToolMode::Auto).into())
            }
            _ => Err(RequestError::invalid(
                "tool_choice",
                "hosted tools are not supported: choose a function or a custom tool",
            )),
        }
    }
}
