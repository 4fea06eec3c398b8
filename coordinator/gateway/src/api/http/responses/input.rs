//! Converts the input items of the Responses API into messages.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::stored::GONE;
use super::tools::{CUSTOM_INPUT, ResponseTool, qualified_name};
use crate::api::http::content::Content;
use crate::api::http::turns::Turn;
use crate::request::chat::{ASSISTANT, SYSTEM, USER};
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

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
    /// `custom_tool_call_output`, `additional_tools` or `item_reference`.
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
    }

    fn into_call(self) -> Turn {
        let arguments =
            if self.kind() == "function_call" { self.arguments } else { json!({ CUSTOM_INPUT: self.input }) };
        let mut turn = Turn::new(ASSISTANT);
        turn.push_call(self.call_id, qualified_name(self.namespace.as_deref(), &self.name), arguments);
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
        self.content.into_iter().for_each(|content| content.append_to(&mut turn));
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

/// Returns the messages, and the tools that the items add.
pub(super) fn read(
    instructions: Option<&str>,
    input: ResponseInput,
    ignored: &IgnoredFields,
) -> Result<(Vec<Turn>, Vec<ResponseTool>), RequestError> {
    let instructions = instructions.filter(|text| !text.is_empty()).map(|text| text_turn(SYSTEM, text));
    let (mut turns, mut tools) = (Vec::from_iter(instructions), Vec::new());
    let mut items = match input {
        ResponseInput::Text(text) => {
            turns.push(text_turn(USER, &text));
            return Ok((turns, tools));
        }
        ResponseInput::Items(items) => items.into_iter().peekable(),
    };
    while let Some(item) = items.next() {
        match item.kind() {
            "message" => push(&mut turns, item.into_message()?),
            "reasoning" => push(&mut turns, item.into_reasoning()),
            _ if item.is_call() => push(&mut turns, item.into_call()),
            "function_call_output" | "custom_tool_call_output" => turns.push(item.into_result()),
            "additional_tools" => tools.extend(item.tools),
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
