//! The tools of a chat, as Chat Completions defines them.

use helixflow_proto::v1::{ToolChoice, ToolDefinition};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::chat_tools::ChatTools;
use super::custom_tools;
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// A tool that the model may call.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct Tool {
    /// `function` or `custom`. Tools that a provider hosts, such as `web_search`, are not available, and the model is told so.
    #[serde(rename = "type")]
    pub(super) kind: String,
    #[serde(default)]
    #[schemars(!default)]
    pub(super) function: ToolFunction,
    #[serde(default)]
    custom: Option<CustomTool>,
}

/// A tool whose input is any text.
#[derive(Debug, Deserialize, JsonSchema)]
struct CustomTool {
    name: String,
    #[serde(default)]
    description: Option<String>,
    /// The format of the input. The model is shown the `definition` of a `grammar`, which is not enforced.
    #[serde(default)]
    format: Option<Map<String, Value>>,
}

impl From<CustomTool> for ToolFunction {
    fn from(CustomTool { name, description, format }: CustomTool) -> Self {
        // Some clients put the definition where the Responses API has it.
        let format = Value::Object(format.unwrap_or_default());
        let grammar = format["grammar"]["definition"].as_str().or(format["definition"].as_str());

        Self { name, description, parameters: custom_tools::parameters(grammar), strict: None }
    }
}

impl From<ToolFunction> for Tool {
    fn from(function: ToolFunction) -> Self {
        Self { kind: "function".to_owned(), function, custom: None }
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
        Self { kind: kind.to_owned(), function: ToolFunction::default(), custom: None }
    }

    /// Returns the name of a custom tool.
    pub(super) fn custom_name(&self) -> Option<&str> {
        Some(&self.custom.as_ref()?.name)
    }

    pub(super) fn add_to(
        self,
        tools: &mut ChatTools,
        deferred: bool,
        ignored: &IgnoredFields,
    ) -> Result<(), RequestError> {
        let function = self.custom.map_or(self.function, Into::into);

        match self.kind.as_str() {
            _ if !function.name.is_empty() => {
                tools.add(ToolDefinition { deferred, ..function.into() });
            }
            "function" | "custom" => {
                let text = "a tool has no `function` or `custom` with a name: see /openapi.json";
                return Err(RequestError::invalid("tools", text));
            }
            hosted => tools.add_hosted(hosted, ignored),
        }

        Ok(())
    }
}
