//! The tools of a chat, as Chat Completions defines them.

use helixflow_proto::v1::{ToolChoice, ToolDefinition};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::chat_tools::ChatTools;
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// A tool that the model may call.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct Tool {
    /// `function`. Tools that a provider hosts, such as `web_search`, are not available, and the model is told so.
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
            deferred: false,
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

impl Tool {
    pub(super) fn hosted(kind: &str) -> Self {
        Self { kind: kind.to_owned(), function: ToolFunction::default() }
    }

    pub(super) fn add_to(
        self,
        tools: &mut ChatTools,
        deferred: bool,
        ignored: &IgnoredFields,
    ) -> Result<(), RequestError> {
        match self.kind.as_str() {
            _ if !self.function.name.is_empty() => {
                tools.add(ToolDefinition { deferred, ..self.function.into() });
            }
            "function" | "custom" => {
                let text = "a tool is not a function with a name: see /openapi.json";
                return Err(RequestError::invalid("tools", text));
            }
            hosted => tools.add_hosted(hosted, ignored),
        }

        Ok(())
    }
}
