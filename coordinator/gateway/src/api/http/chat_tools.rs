//! Decides where the model learns of each tool of a chat. Pure.
//!
//! The chat template lists tools at the start of the prompt, so a tool that is added there invalidates the whole cached prompt. A
//! deferred tool is therefore defined in the message that first refers to it. Hosted tools, which a provider would have to run, are
//! declared unavailable.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_proto::v1::{ChatInput, ChatTurn, ToolDefinition};
use serde_json::json;

use crate::request::chat::SYSTEM;
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// Bounds on the hosted tools that a note or an error names, and on the characters of each name.
const MAX_HOSTED: usize = 16;
const MAX_HOSTED_NAME: usize = 40;
/// The start of the types of tools that search for deferred tools.
pub(super) const TOOL_SEARCH: &str = "tool_search";

/// The tools of a chat whose messages are being read.
#[derive(Debug, Default)]
pub(super) struct ChatTools {
    /// The tools that the model may call.
    callable: Vec<ToolDefinition>,
    /// The last position of each name in `callable`.
    positions: BTreeMap<String, usize>,
    /// The deferred tools that no message has referred to yet.
    waiting: BTreeMap<String, ToolDefinition>,
    hosted: BTreeSet<String>,
}

impl ChatTools {
    /// Adds a tool of the request.
    pub(super) fn add(&mut self, tool: ToolDefinition) {
        if tool.deferred {
            self.waiting.insert(tool.name.clone(), tool);
        } else {
            self.make_callable(tool);
        }
    }

    fn make_callable(&mut self, tool: ToolDefinition) {
        self.positions.insert(tool.name.clone(), self.callable.len());
        self.callable.push(tool);
    }

    /// Notes a tool of a type such as `web_search_20250305`.
    pub(super) fn add_hosted(&mut self, kind: &str, ignored: &IgnoredFields) {
        ignored.add(&format!("tools.{kind}"));
        // A hosted tool search is not missed, since all tools are then listed.
        if !kind.starts_with(TOOL_SEARCH) && self.hosted.len() < MAX_HOSTED {
            let name = kind.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '_');
            self.hosted.insert(name.chars().take(MAX_HOSTED_NAME).collect());
        }
    }

    /// Refuses a request that needs a hosted tool: one that must call `name`, or any tool if that is empty.
    pub(super) fn check_required(&self, name: &str) -> Result<(), RequestError> {
        let hosted = match name {
            "" => self.hosted.first().filter(|_| self.callable.is_empty() && self.waiting.is_empty()),
            name => self.hosted.get(name).filter(|_| !self.positions.contains_key(name)),
        };

        hosted.map_or(Ok(()), |hosted| {
            let text = format!(
                "{hosted} is not available, because this server runs no hosted tools: use a tool that the client runs, such as one of an MCP server"
            );
            Err(RequestError::invalid("tools", text))
        })
    }

    /// Returns the text for a reference to a tool of the request.
    pub(super) fn refer(&mut self, name: &str) -> String {
        match self.waiting.remove(name) {
            Some(tool) => self.introduce(tool),
            None if self.positions.contains_key(name) => format!("The tool {name} is available."),
            None => format!("The tool {name} is not available."),
        }
    }

    /// Returns the text for a tool that a message defines.
    pub(super) fn introduce(&mut self, tool: ToolDefinition) -> String {
        self.waiting.remove(&tool.name);
        let known = self.positions.get(&tool.name).and_then(|position| self.callable.get_mut(*position));
        let text = definition(&tool);
        match known {
            Some(known)
                if (&known.description, &known.parameters) == (&tool.description, &tool.parameters) =>
            {
                return format!("The tool {} is available.", tool.name);
            }
            Some(known) if known.deferred => *known = ToolDefinition { deferred: true, ..tool },
            // The start of the prompt stays as it is.
            Some(_) => {}
            None => self.make_callable(ToolDefinition { deferred: true, ..tool }),
        }

        text
    }

    /// Returns a chat with these messages and the tools. The model must call the tool `required`, unless that is empty.
    pub(super) fn into_chat(mut self, mut messages: Vec<ChatTurn>, required: &str) -> ChatInput {
        self.callable
            .extend(self.waiting.remove(required).map(|tool| ToolDefinition { deferred: false, ..tool }));

        // A compaction drops references. A model that goes on calling such a tool still needs the types of its arguments.
        let called = messages.iter().flat_map(|turn| &turn.tool_calls);
        self.callable.extend(called.filter_map(|call| self.waiting.remove(&call.name)));

        // Templates explain how to call a tool only with their list.
        if self.callable.iter().all(|tool| tool.deferred) {
            self.callable.iter_mut().for_each(|tool| tool.deferred = false);
        }

        if !self.hosted.is_empty() && !messages.is_empty() {
            let content = format!(
                "These tools are not available: {}. If a task needs one, tell the user so, and never claim to have used it.",
                Vec::from_iter(self.hosted).join(", ")
            );
            let position = messages.iter().take_while(|turn| turn.role == SYSTEM).count();
            messages.insert(position, ChatTurn { role: SYSTEM.to_owned(), content, ..ChatTurn::default() });
        }

        ChatInput { messages, tools: self.callable, ..ChatInput::default() }
    }
}

/// Claude Code's search tool tells the model to expect this form.
fn definition(tool: &ToolDefinition) -> String {
    let description = tool.description.as_ref().map(|text| format!(r#""description":{},"#, json!(text)));
    let name = json!(tool.name);
    let description = description.unwrap_or_default();
    let parameters = &tool.parameters;
    format!(
        r#"<functions><function>{{"name":{name},{description}"parameters":{parameters}}}</function></functions>"#
    )
}
