//! The tools of the Responses API. Chat templates know only functions, so custom tools and the members of namespaces become
//! functions, and their calls are translated back.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_proto::v1::{ChatInput, ChatTurn, ToolDefinition};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::api::http::chat_tools::{ChatTools, TOOL_SEARCH};
use crate::api::http::custom_tools;
use crate::api::http::tools::{ToolFunction, ToolMode};
use crate::request::chat::allow_only;
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

const FUNCTION: &str = "function";
const CUSTOM: &str = "custom";
const NAMESPACE: &str = "namespace";
/// A namespace's name is repeated for each of its tools, so it needs a bound. OpenAI allows 64 bytes.
const MAX_NAMESPACE_BYTES: usize = 256;

/// A tool that the model may call.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub(super) struct ResponseTool {
    /// `function`, `custom`, `namespace` or `tool_search`. Tools that OpenAI hosts or defines, such as `web_search`, are not available.
    #[serde(default, rename = "type")]
    kind: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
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
    /// `client` for a `tool_search` that the client runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    execution: Option<String>,
    /// Keeps the tool out of the prompt until the client's `tool_search` has found it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    defer_loading: Option<bool>,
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

impl ChosenTools {
    fn name(&self) -> &str {
        if self.kind == TOOL_SEARCH { TOOL_SEARCH } else { &self.name }
    }
}

/// The type of the item that calls a tool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    Function,
    Custom,
    ToolSearch,
}

/// A tool as the client knows it.
#[derive(Clone, Debug)]
pub(super) struct ClientTool {
    pub(super) name: String,
    pub(super) namespace: Option<String>,
    pub(super) kind: CallKind,
}

/// The tools of a request, without the skipped ones.
#[derive(Debug, Default)]
pub(super) struct ToolSet {
    tools: Vec<ResponseTool>,
    /// By the name that the model sees.
    callable: BTreeMap<String, ClientTool>,
    for_model: ChatTools,
}

/// Returns the name by which the model calls a tool.
pub(super) fn qualified_name(namespace: Option<&str>, name: &str) -> String {
    namespace
        .map_or_else(|| name.to_owned(), |namespace| format!("{}__{name}", namespace.trim_end_matches('_')))
}

impl ResponseTool {
    fn call_kind(&self) -> Option<CallKind> {
        match self.kind.as_str() {
            FUNCTION => Some(CallKind::Function),
            CUSTOM => Some(CallKind::Custom),
            TOOL_SEARCH if self.execution.as_deref() == Some("client") => Some(CallKind::ToolSearch),
            _ => None,
        }
    }

    fn name(&self) -> &str {
        if self.kind == TOOL_SEARCH { TOOL_SEARCH } else { &self.name }
    }

    /// Returns the tools that the client runs, each with its namespace.
    fn members(&self) -> impl Iterator<Item = (Option<&str>, &Self)> {
        let members =
            self.tools.iter().filter(|_| self.kind == NAMESPACE).map(|tool| (Some(self.name.as_str()), tool));
        members.chain([(None, self)]).filter(|(_, tool)| tool.call_kind().is_some())
    }

    fn function(&self, namespace: Option<&str>) -> ToolFunction {
        let parameters = if self.kind == CUSTOM {
            custom_tools::parameters(
                self.format.as_ref().and_then(|format| format.get("definition")?.as_str()),
            )
        } else {
            self.parameters.clone().unwrap_or_default()
        };

        let name = qualified_name(namespace, self.name());
        ToolFunction { name, description: self.description.clone(), parameters, strict: self.strict }
    }
}

impl ToolSet {
    /// Tools are deferred only if the client can search for them.
    pub(super) fn new(tools: Vec<ResponseTool>, ignored: &IgnoredFields) -> Result<Self, RequestError> {
        let can_search = tools.iter().any(|tool| tool.call_kind() == Some(CallKind::ToolSearch));
        let mut set = Self::default();
        for tool in tools {
            for function in set.register(&tool, ignored)? {
                set.for_model.add(ToolDefinition { deferred: function.deferred && can_search, ..function });
            }
            set.tools.extend(Some(tool).filter(|tool| tool.members().next().is_some()));
        }

        Ok(set)
    }

    /// Adds the tools of an input item, and returns the text that defines them.
    pub(super) fn introduce(
        &mut self,
        tools: &[ResponseTool],
        ignored: &IgnoredFields,
    ) -> Result<String, RequestError> {
        let mut texts = Vec::new();
        for tool in tools {
            let functions = self.register(tool, ignored)?;
            texts.extend(functions.into_iter().map(|function| self.for_model.introduce(function)));
        }
        Ok(texts.join("\n"))
    }

    /// Notes how the client knows the members of a tool, and returns them as functions.
    fn register(
        &mut self,
        tool: &ResponseTool,
        ignored: &IgnoredFields,
    ) -> Result<Vec<ToolDefinition>, RequestError> {
        if tool.kind.is_empty() || tool.members().any(|(_, member)| member.name().is_empty()) {
            let text =
                r#"a tool needs a type and a name at its top level, as in {"type": "function", "name": "…"}"#;
            return Err(RequestError::invalid("tools", text));
        }

        if tool.kind == NAMESPACE && tool.name.len() > MAX_NAMESPACE_BYTES {
            let text =
                format!("the name of a namespace is too long: use at most {MAX_NAMESPACE_BYTES} bytes");
            return Err(RequestError::invalid("tools", text));
        }

        if tool.kind != NAMESPACE && tool.call_kind().is_none() {
            self.for_model.add_hosted(&tool.kind, ignored);
        }

        let register = |(namespace, member): (Option<&str>, &ResponseTool)| {
            let function = member.function(namespace);
            let kind = member.call_kind()?;
            let client =
                ClientTool { name: member.name().to_owned(), namespace: namespace.map(str::to_owned), kind };
            self.callable.insert(function.name.clone(), client);
            Some(ToolDefinition { deferred: member.defer_loading.unwrap_or_default(), ..function.into() })
        };
        Ok(tool.members().filter_map(register).collect())
    }

    /// Returns the tools as the response repeats them, and keeps only their names.
    pub(super) fn take_definitions(&mut self) -> Vec<Value> {
        std::mem::take(&mut self.tools).into_iter().map(|tool| json!(tool)).collect()
    }

    /// Returns the tool that the model has called.
    pub(super) fn find(&self, name: String) -> ClientTool {
        self.callable.get(&name).cloned().unwrap_or(ClientTool {
            name,
            namespace: None,
            kind: CallKind::Function,
        })
    }

    /// Returns a chat with these messages, the functions, and the restrictions of `tool_choice`.
    pub(super) fn take_chat(
        &mut self,
        messages: Vec<ChatTurn>,
        choice: Option<&ResponseToolChoice>,
    ) -> Result<ChatInput, RequestError> {
        let mut required = String::new();
        let mut allowed = None;
        let mode = match choice {
            None => ToolMode::Auto,
            Some(ResponseToolChoice::Mode(mode)) => *mode,
            Some(ResponseToolChoice::Tools(chosen)) if [FUNCTION, CUSTOM].contains(&chosen.kind.as_str()) => {
                let member =
                    self.callable.iter().find(|(_, tool)| tool.name == chosen.name).map(|(name, _)| name);
                required.clone_from(
                    member.filter(|_| !self.callable.contains_key(&chosen.name)).unwrap_or(&chosen.name),
                );
                ToolMode::Required
            }
            Some(ResponseToolChoice::Tools(chosen)) if chosen.kind == "allowed_tools" => {
                allowed = Some(chosen.tools.iter().map(ChosenTools::name).collect::<BTreeSet<_>>());
                chosen.mode.unwrap_or(ToolMode::Auto)
            }
            Some(ResponseToolChoice::Tools(_)) => {
                let text = "hosted tools are not supported: choose a function or a custom tool";
                return Err(RequestError::invalid("tool_choice", text));
            }
        };

        let mut input = std::mem::take(&mut self.for_model).into_chat(messages, &required);
        input.set_tool_choice(mode.into());
        input.required_tool = required;

        if let Some(allowed) = allowed {
            let is_allowed = |name: &String| allowed.contains(self.find(name.clone()).name.as_str());
            let names = input.tools.iter().map(|tool| tool.name.clone()).filter(is_allowed).collect();
            allow_only(&mut input, names)?;
        }

        Ok(input)
    }
}
