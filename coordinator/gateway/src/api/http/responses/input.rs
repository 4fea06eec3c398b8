//! Converts the input items of the Responses API into messages.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::stored::GONE;
use super::tools::{ResponseTool, ToolSet, qualified_name};
use crate::api::http::chat_tools::TOOL_SEARCH;
use crate::api::http::content::Content;
use crate::api::http::custom_tools;
use crate::api::http::turns::Turn;
use crate::request::chat::{ASSISTANT, SYSTEM, TOOL, USER};
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

const ADDED_TOOLS: &str = "additional_tools";
const ROLES: [&str; 4] = [USER, ASSISTANT, SYSTEM, "developer"];

/// A message of the user, or the items of a conversation.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(
    untagged,
    expecting = "expected a string or a list of items such as {\"role\": \"user\", \"content\": \"…\"}"
)]
pub(super) enum ResponseInput {
    Text(String),
    Items(Vec<InputItem>),
}

/// A message, reasoning, a tool call or its output. Items of hosted tools are skipped.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct InputItem {
    /// `message` (the default), `reasoning`, `function_call`, `function_call_output`, `custom_tool_call`,
    /// `custom_tool_call_output`, `tool_search_call`, `tool_search_output`, `additional_tools`, `agent_message` or `item_reference`.
    #[serde(default, rename = "type")]
    kind: Option<String>,
    #[serde(default)]
    id: Option<String>,
    /// `user`, `assistant`, `system` or `developer`.
    #[serde(default)]
    role: Option<String>,
    #[serde(default)]
    content: Option<Content>,
    /// Stands for reasoning that has no `content`.
    #[serde(default)]
    summary: Option<Content>,
    #[serde(default)]
    call_id: String,
    /// `server` for a tool search that OpenAI has run.
    #[serde(default)]
    execution: Option<String>,
    /// The tool that was called.
    #[serde(default)]
    name: String,
    #[serde(default)]
    namespace: Option<String>,
    /// The arguments of a function, a JSON object as text.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    arguments: Value,
    /// The input of a custom tool.
    #[serde(default)]
    input: String,
    /// What the tool returned: a text, or a list of parts.
    #[serde(default)]
    output: Value,
    #[serde(default)]
    tools: Vec<ResponseTool>,
}

impl InputItem {
    fn kind(&self) -> &str {
        let is_reference = self.role.is_none() && self.id.is_some();
        self.kind.as_deref().unwrap_or(if is_reference { "item_reference" } else { "message" })
    }

    fn is_call(&self) -> bool {
        matches!(self.kind(), "function_call" | "custom_tool_call")
            || (self.kind() == "tool_search_call" && !self.is_hosted())
    }

    fn is_hosted(&self) -> bool {
        self.execution.as_deref() == Some("server")
    }

    fn into_call(self) -> Turn {
        let name = if self.kind() == "tool_search_call" { TOOL_SEARCH } else { &self.name };
        let name = qualified_name(self.namespace.as_deref(), name);
        let arguments = if self.kind() == "custom_tool_call" {
            custom_tools::arguments(self.input)
        } else {
            self.arguments
        };

        let mut turn = Turn::new(ASSISTANT);
        turn.push_call(self.call_id, name, arguments);
        turn
    }

    fn into_result(self) -> Turn {
        let mut turn = Turn::tool_result(self.call_id);
        match Option::<Content>::deserialize(&self.output) {
            Ok(content) => content.into_iter().for_each(|content| content.append_to(&mut turn)),
            // Some clients send a tool's JSON without encoding it.
            Err(_) => turn.push_text(&self.output.to_string()),
        }

        turn
    }

    fn into_message(self) -> Result<Turn, RequestError> {
        let Some(role) = self.role.filter(|role| ROLES.contains(&role.as_str())) else {
            return Err(RequestError::invalid(
                "input",
                format!("a message needs a role: use one of {}", ROLES.join(", ")),
            ));
        };

        let mut turn = Turn::new(&role);
        Content::fill(self.content, &mut turn);
        Ok(turn)
    }

    fn into_reasoning(self) -> Turn {
        let read = |content: Option<Content>| {
            let mut parts = Turn::new(ASSISTANT);
            content?.append_to(&mut parts);
            Some(format!("{}{}", parts.reasoning, parts.content)).filter(|text| !text.is_empty())
        };

        let mut turn = Turn::new(ASSISTANT);
        turn.reasoning = read(self.content).or(read(self.summary)).unwrap_or_default();
        turn
    }
}

/// Returns the messages, and the request's tools with those that the items add.
pub(super) fn read(
    instructions: Option<&str>,
    input: ResponseInput,
    mut tools: Vec<ResponseTool>,
    ignored: &IgnoredFields,
) -> Result<(Vec<Turn>, ToolSet), RequestError> {
    let instructions = instructions.filter(|text| !text.is_empty()).map(|text| text_turn(SYSTEM, text));
    let mut turns = Vec::from_iter(instructions);
    let mut items = match input {
        ResponseInput::Text(text) => {
            turns.push(text_turn(USER, &text));
            return Ok((turns, ToolSet::new(tools, ignored)?));
        }
        ResponseInput::Items(items) => items,
    };

    // Before the first answer, no cached prompt keeps added tools from being listed.
    let is_opening = |item: &&mut InputItem| {
        ["message", ADDED_TOOLS].contains(&item.kind()) && item.role.as_deref() != Some(ASSISTANT)
    };
    items.iter_mut().take_while(is_opening).for_each(|item| tools.append(&mut item.tools));

    let mut tools = ToolSet::new(tools, ignored)?;
    let mut items = items.into_iter().peekable();
    while let Some(item) = items.next() {
        match item.kind() {
            "message" => push(&mut turns, item.into_message()?),
            "reasoning" => push(&mut turns, item.into_reasoning()),
            _ if item.is_call() => push(&mut turns, item.into_call()),
            "function_call_output" | "custom_tool_call_output" => turns.push(item.into_result()),
            "tool_search_output" if !item.is_hosted() => {
                let mut turn = Turn::tool_result(item.call_id);
                let text = tools.introduce(&item.tools, ignored)?;
                turn.push_text(if text.is_empty() { "No tool was found." } else { &text });
                turns.push(turn);
            }
            ADDED_TOOLS => {
                let text = tools.introduce(&item.tools, ignored)?;
                turns.extend((!text.is_empty()).then(|| text_turn(SYSTEM, &text)));
            }
            "agent_message" => push_agent_message(&mut turns, item.content),
            // Before a call, the reference stands only for the sentence that announces the call.
            "item_reference" if !items.peek().is_some_and(InputItem::is_call) => {
                let text = format!(
                    "the response of an item_reference was not found: {GONE}; set store to false in the client, so that it sends the items themselves"
                );
                return Err(RequestError::invalid("input", text));
            }
            other => ignored.add(&format!("input.{other}")),
        }
    }

    if turns.is_empty() {
        return Err(RequestError::invalid(
            "input",
            "input has no message: give a text, or a message with the role \"user\"",
        ));
    }

    Ok((turns, tools))
}

fn text_turn(role: &str, text: &str) -> Turn {
    let mut turn = Turn::new(role);
    turn.push_text(text);
    turn
}

/// Appends a task or an answer of another agent. In a running task it joins the last tool result, as a reminder does.
fn push_agent_message(turns: &mut Vec<Turn>, content: Option<Content>) {
    // Codex interrupts a response for such a message, and keeps its reasoning.
    turns.pop_if(|last| last.role == ASSISTANT && last.is_empty());
    let mut turn = turns.pop_if(|last| last.role == TOOL).unwrap_or_else(|| Turn::new(USER));
    Content::fill(content, &mut turn);
    turns.push(turn);
}

/// Appends a message. The reasoning, the text and the calls of one response are separate items, but one message for a template.
fn push(turns: &mut Vec<Turn>, mut turn: Turn) {
    match turns.last_mut().filter(|last| last.role == ASSISTANT && turn.role == ASSISTANT) {
        Some(last) => {
            last.push_reasoning(&turn.reasoning);
            last.push_text(&turn.content);
            last.tool_calls.append(&mut turn.tool_calls);
        }
        None => turns.push(turn),
    }
}
