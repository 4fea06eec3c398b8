//! The tools of a chat, as Chat Completions defines them.

use helixflow_proto::v1::{ToolChoice, ToolDefinition};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// A tool that the model may call.
#[derive(Debug, Deserialize, JsonSchema)]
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
#[derive(Debug, Default, Deserialize, JsonSchema)]
pub(super) struct ToolFunction {
    pub(super) name: String,
    #[serde(default)]
    pub(super) description: Option<String>,
    /// The JSON schema of the arguments.
    #[serde(default)]
    pub(super) parameters: Map<String, Value>,
    /// Enforces the schema also when the model itself decides to call the tool.
    #[serde(default)]
    pub(super) strict: Option<bool>,
}

impl From<ToolFunction> for ToolDefinition {
    fn from(ToolFunction { name, description, parameters, strict }: ToolFunction) -> Self {
        Self {
            name,
            description,
            parameters: Value::Object(parameters).to_string(),
            strict: strict.unwrap_or_default(),
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum ToolMode {
    None,
    Auto,
    Required,
}

impl From<ToolMode> for ToolChoice {
    fn from(mode: ToolMode) -> Self {
        match mode {
            ToolMode::None => Self::None,
            ToolMode::Auto => Self::Auto,
            ToolMode::Required => Self::Required,
        }
    }
}

/// Returns the tools without those that a provider would have to run, which are reported.
pub(super) fn definitions(
    tools: impl IntoIterator<Item = Tool>,
    ignored: &IgnoredFields,
) -> Result<Vec<ToolDefinition>, RequestError> {
    let mut definitions = Vec::new();
    for Tool { kind, function } in tools {
        match kind.as_str() {
            _ if !function.name.is_empty() => definitions.push(function.into()),
            "function" | "custom" => {
                let text = "a tool is not a function with a name: see /openapi.json";
                return Err(RequestError::invalid("tools", text));
            }
            hosted => ignored.add(&format!("tools.{hosted}")),
        }
    }
    Ok(definitions)
}
