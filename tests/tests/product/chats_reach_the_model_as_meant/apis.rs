//! Sends one chat through each API, in the form that its clients use.

use anyhow::{Context, Result, ensure};
use helixflow_client::v1::chat_delta::Kind;
use helixflow_client::v1::generate_response::Event;
use helixflow_client::v1::{ChatInput, ChatRequest, ChatTurn, ToolCall, ToolChoice};
use helixflow_client::{Client, ClientOptions, Env};
use helixflow_tests::fleet::Fleet;
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Api {
    ChatCompletions,
    Responses,
    Messages,
    Grpc,
}

impl Api {
    /// Returns the APIs that can express a chat. Only the Messages API has no `allowed_tools`.
    pub(super) fn all_for(chat: &ChatInput) -> Vec<Self> {
        let mut apis = vec![Self::ChatCompletions, Self::Responses, Self::Grpc];
        apis.extend(chat.allowed_tools.is_empty().then_some(Self::Messages));
        apis
    }

    /// Sends a chat, and returns the names of the tools that the client is to run.
    pub(super) async fn ask(self, fleet: &Fleet, model: &str, chat: &ChatInput) -> Result<Vec<String>> {
        let (path, mut request, calls, name) = match self {
            Self::Grpc => return ask_by_grpc(fleet, model, chat).await,
            Self::ChatCompletions => (
                "/v1/chat/completions",
                chat_completion(chat),
                "/choices/0/message/tool_calls",
                "/function/name",
            ),
            Self::Responses => ("/v1/responses", response(chat), "/output", "/name"),
            Self::Messages => ("/v1/messages", message(chat), "/content", "/name"),
        };

        request["model"] = json!(model);
        let (status, answer) = fleet.post(path, &request)?;
        ensure!(status == 200, "{answer}");

        let items = answer.pointer(calls).and_then(Value::as_array).into_iter().flatten();
        Ok(items.filter_map(|item| Some(item.pointer(name)?.as_str()?.to_owned())).collect())
    }
}

async fn ask_by_grpc(fleet: &Fleet, model: &str, chat: &ChatInput) -> Result<Vec<String>> {
    let client = Client::new(&Env::real(), &fleet.cluster.endpoints()?, ClientOptions::default())?;
    let request = ChatRequest { model: model.to_owned(), input: Some(chat.clone()), ..Default::default() };
    let mut stream = client.chat(request).await?;

    let mut names = Vec::new();
    while let Some(event) = stream.next().await? {
        let deltas = match event {
            Event::Chunk(chunk) => chunk.deltas,
            Event::ChoiceEnd(end) => end.deltas,
            Event::Start(_) | Event::End(_) => Vec::new(),
        };

        for delta in deltas {
            match delta.kind {
                Some(Kind::Call(call)) => names.push(call.name),
                Some(Kind::MalformedCall(_)) => drop(names.pop().context("a call")?),
                _ => {}
            }
        }
    }

    Ok(names)
}

fn effort(chat: &ChatInput) -> Option<&str> {
    Some(chat.reasoning_effort.as_str()).filter(|effort| !effort.is_empty())
}

fn mode(chat: &ChatInput) -> &'static str {
    if chat.tool_choice() == ToolChoice::None { "none" } else { "auto" }
}

fn chat_completion(chat: &ChatInput) -> Value {
    let function = |name: &String| json!({ "type": "function", "function": { "name": name } });
    let call = |call: &ToolCall| json!({ "id": call.id, "function": { "name": call.name, "arguments": call.arguments } });
    let message = |turn: &ChatTurn| {
        let calls = Vec::from_iter(turn.tool_calls.iter().map(call));
        json!({ "role": turn.role, "content": turn.content, "tool_calls": calls, "tool_call_id": turn.tool_call_id })
    };

    let allowed = Vec::from_iter(chat.allowed_tools.iter().map(function));
    let restriction =
        json!({ "type": "allowed_tools", "allowed_tools": { "mode": "auto", "tools": allowed } });
    json!({
        "messages": Vec::from_iter(chat.messages.iter().map(message)),
        "tools": Vec::from_iter(chat.tools.iter().map(|tool| function(&tool.name))),
        "tool_choice": if allowed.is_empty() { json!(mode(chat)) } else { restriction },
        "reasoning_effort": effort(chat),
    })
}

fn response(chat: &ChatInput) -> Value {
    let function = |name: &String| json!({ "type": "function", "name": name });
    let call = |call: &ToolCall| json!({ "type": "function_call", "call_id": call.id, "name": call.name, "arguments": call.arguments });
    let items = |turn: &ChatTurn| match &turn.tool_call_id {
        Some(id) => vec![json!({ "type": "function_call_output", "call_id": id, "output": turn.content })],
        None if turn.tool_calls.is_empty() => vec![json!({ "role": turn.role, "content": turn.content })],
        None => turn.tool_calls.iter().map(call).collect(),
    };

    let allowed = Vec::from_iter(chat.allowed_tools.iter().map(function));
    let restriction = json!({ "type": "allowed_tools", "mode": "auto", "tools": allowed });
    json!({
        "input": Vec::from_iter(chat.messages.iter().flat_map(items)),
        "tools": Vec::from_iter(chat.tools.iter().map(|tool| function(&tool.name))),
        "tool_choice": if allowed.is_empty() { json!(mode(chat)) } else { restriction },
        "reasoning": { "effort": effort(chat) },
    })
}

fn message(chat: &ChatInput) -> Value {
    let call = |call: &ToolCall| {
        let input: Value = call.arguments.parse().unwrap_or_else(|_| json!({}));
        json!({ "type": "tool_use", "id": call.id, "name": call.name, "input": input })
    };
    let message = |turn: &ChatTurn| match &turn.tool_call_id {
        Some(id) => {
            let result = json!({ "type": "tool_result", "tool_use_id": id, "content": turn.content });
            json!({ "role": "user", "content": [result] })
        }
        None if turn.tool_calls.is_empty() => {
            json!({ "role": turn.role.replace("developer", "system"), "content": turn.content })
        }
        None => json!({ "role": turn.role, "content": Vec::from_iter(turn.tool_calls.iter().map(call)) }),
    };

    let tool = |name: &String| json!({ "name": name, "input_schema": { "type": "object" } });
    json!({
        "messages": Vec::from_iter(chat.messages.iter().map(message)),
        "tools": Vec::from_iter(chat.tools.iter().map(|defined| tool(&defined.name))),
        "tool_choice": { "type": mode(chat) },
        "thinking": { "type": if effort(chat) == Some("none") { "disabled" } else { "adaptive" } },
        "output_config": { "effort": effort(chat).filter(|effort| *effort != "none") },
        "max_tokens": 400,
    })
}
