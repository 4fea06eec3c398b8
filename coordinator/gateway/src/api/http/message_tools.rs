//! The tools of the Messages API.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::chat_tools::{ChatTools, TOOL_SEARCH};
use super::tools::{Tool, ToolFunction};
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct MessageTool {
    /// Absent or `custom`. Tools that Anthropic defines, such as `web_search_20250305`, are not available.
    #[serde(default, rename = "type")]
    kind: Option<String>,
    #[serde(default)]
    #[schemars(!default)]
    name: String,
    #[serde(default)]
    description: Option<String>,
    /// The JSON schema of the arguments.
    #[serde(default)]
    #[schemars(!default)]
    input_schema: Map<String, Value>,
    /// Enforces the schema also when the model itself decides to call the tool.
    #[serde(default)]
    strict: Option<bool>,
    /// Keeps the tool out of the prompt until a `tool_reference` names it.
    #[serde(default)]
    defer_loading: Option<bool>,
}

impl From<MessageTool> for Tool {
    fn from(MessageTool { kind, name, description, input_schema, strict, .. }: MessageTool) -> Self {
        match kind.filter(|kind| kind != "custom" && input_schema.is_empty()) {
            Some(kind) => Self::hosted(&kind),
            None => ToolFunction { name, description, parameters: input_schema, strict }.into(),
        }
    }
}

/// Returns the tools of a request. They are deferred only if one of the client's own tools can search for them.
pub(super) fn read(tools: Vec<MessageTool>, ignored: &IgnoredFields) -> Result<ChatTools, RequestError> {
    let tools: Vec<(bool, Tool)> =
        tools.into_iter().map(|tool| (tool.defer_loading.unwrap_or_default(), tool.into())).collect();
    let can_search = tools.iter().any(|(deferred, tool)| !deferred && !tool.function.name.is_empty())
        && !tools.iter().any(|(_, tool)| tool.kind.starts_with(TOOL_SEARCH));
    let mut all = ChatTools::default();
    tools
        .into_iter()
        .try_for_each(|(deferred, tool)| tool.add_to(&mut all, deferred && can_search, ignored))?;

    Ok(all)
}

/// Returns the text for the `tool` of a `tool_addition`: a reference, or a definition.
pub(super) fn addition(mut tool: Value, tools: &mut ChatTools) -> String {
    let definition = tool.get_mut("definition").and_then(|json| MessageTool::deserialize(json.take()).ok());
    match definition.map(Tool::from) {
        Some(Tool { kind, function, .. }) if function.name.is_empty() => tools.refer(&kind),
        Some(Tool { function, .. }) => tools.introduce(function.into()),
        None => tools.refer(tool["name"].as_str().unwrap_or_default()),
    }
}
