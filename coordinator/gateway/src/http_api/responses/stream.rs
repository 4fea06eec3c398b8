//! Builds a response from deltas, and writes the events that describe each step.

use axum::response::sse::Event;
use helixflow_proto::v1::{TokenLogprobs, Usage};
use serde::Serialize;
use serde_json::{Value, json};

use super::object::{
    OutputItem, OutputText, ResponseError, ResponseObject, ResponseSettings, ResponseStatus,
};
use super::tools::ToolSet;
use crate::http_api::adapter::Adapter;
use crate::http_api::chat_reply::TokenObject;
use crate::http_api::deltas::{Call, ChatAnswer, ChatDelta, Finish};
use crate::http_api::error::ApiError;
use crate::http_api::events::{Convert, named};
use crate::request_error::RequestError;

/// Writes the responses of the Responses API.
pub(super) struct ResponsesAdapter {
    response: ResponseObject,
    tools: ToolSet,
    /// The text of the message that is being generated.
    open_text: Option<OutputText>,
    /// The events that have not been taken yet.
    events: Vec<Event>,
    sequence_number: u64,
}

impl ResponsesAdapter {
    pub(super) fn new(settings: ResponseSettings, tools: ToolSet) -> Self {
        Self {
            response: ResponseObject::new(settings),
            tools,
            open_text: None,
            events: Vec::new(),
            sequence_number: 0,
        }
    }

    fn emit(&mut self, kind: &str, mut data: Value) {
        data["sequence_number"] = self.sequence_number.into();
        self.sequence_number += 1;
        self.events.push(named(kind, data));
    }

    fn emit_response(&mut self, kind: &str) {
        self.emit(kind, json!({ "response": self.response }));
    }

    /// Emits an event about the item that is being generated.
    fn emit_item(&mut self, kind: &str, mut data: Value) {
        data["output_index"] = self.response.output.len().into();
        self.emit(kind, data);
    }

    fn emit_part(&mut self, kind: &str, mut data: Value) {
        (data["item_id"], data["content_index"]) = (self.response.item_id("msg").into(), 0.into());
        self.emit_item(kind, data);
    }

    fn add_item(&mut self, item: OutputItem) {
        self.emit_item("response.output_item.done", json!({ "item": item }));
        self.response.output.push(item);
    }

    fn open_message(&mut self) -> OutputText {
        let (item, part) = (
            self.response.message(ResponseStatus::InProgress, None),
            OutputText::new(String::new(), Vec::new()),
        );
        self.emit_item("response.output_item.added", json!({ "item": item }));
        self.emit_part("response.content_part.added", json!({ "part": part }));
        part
    }

    fn add_text(&mut self, text: &str, logprobs: Vec<TokenLogprobs>) {
        let mut part = self.open_text.take().unwrap_or_else(|| self.open_message());
        let logprobs: Vec<TokenObject> = logprobs.into_iter().map(TokenObject::new).collect();
        self.emit_part("response.output_text.delta", json!({ "delta": text, "logprobs": logprobs }));
        part.text.push_str(text);
        part.logprobs.extend(logprobs);
        self.open_text = Some(part);
    }

    fn close_message(&mut self, status: ResponseStatus) {
        let Some(part) = self.open_text.take() else { return };
        self.emit_part("response.output_text.done", json!({ "text": part.text, "logprobs": part.logprobs }));
        self.emit_part("response.content_part.done", json!({ "part": part }));
        self.add_item(self.response.message(status, Some(part)));
    }

    fn add_call(&mut self, call: Call) {
        self.close_message(ResponseStatus::Completed);
        let item = self.response.call(call, &self.tools);
        let (field, events) = match item {
            OutputItem::CustomToolCall { .. } => ("input", "response.custom_tool_call_input"),
            _ => ("arguments", "response.function_call_arguments"),
        };
        let mut begun = json!(item);
        let text = std::mem::replace(&mut begun[field], json!(""));
        begun["status"] = json!(ResponseStatus::InProgress);
        self.emit_item("response.output_item.added", json!({ "item": begun }));
        self.emit_item(&format!("{events}.delta"), json!({ "item_id": begun["id"], "delta": text }));
        self.emit_item(
            &format!("{events}.done"),
            json!({ "item_id": begun["id"], "name": begun["name"], field: text }),
        );
        self.add_item(item);
    }

    fn finish(&mut self, finish: &Finish) {
        // Clients expect an item even if the model has written nothing.
        if self.open_text.is_none() && !finish.has_calls {
            self.open_text = Some(self.open_message());
        }
        self.close_message(finish.into());
        self.response.finish(finish);
    }

    fn complete(&mut self, usage: Usage) {
        self.response.usage = Some(usage.into());
        let is_complete = self.response.status == ResponseStatus::Completed;
        self.emit_response(if is_complete { "response.completed" } else { "response.incomplete" });
    }
}

impl Convert<ChatDelta> for ResponsesAdapter {
    fn next(&mut self, delta: ChatDelta) -> Vec<Event> {
        match delta {
            ChatDelta::Start(start) => {
                self.response.begin(*start);
                self.emit_response("response.created");
                self.emit_response("response.in_progress");
            }
            ChatDelta::Text { text, logprobs, .. } => self.add_text(&text, logprobs),
            ChatDelta::Call { call, .. } => self.add_call(call),
            ChatDelta::Finish { finish, .. } => self.finish(&finish),
            ChatDelta::End(usage) => self.complete(usage),
        }
        std::mem::take(&mut self.events)
    }

    fn fail(&mut self, error: RequestError) -> Vec<Event> {
        self.close_message(ResponseStatus::Incomplete);
        let error = ApiError::from(error).for_responses();
        let (code, error) = (error.name(), json!(error.body())["error"].take());
        let message = error["message"].as_str().unwrap_or_default().to_owned();
        // OpenAI's SDKs raise the nested object, its reference has the flat fields, and Codex reads only the last event.
        self.emit(
            "error",
            json!({ "code": code, "message": message, "param": error["param"], "error": error }),
        );
        (self.response.status, self.response.error) =
            (ResponseStatus::Failed, Some(ResponseError { code, message }));
        self.emit_response("response.failed");
        std::mem::take(&mut self.events)
    }
}

impl Adapter for ResponsesAdapter {
    fn whole(mut self, ChatAnswer { start, choices, usage }: ChatAnswer) -> impl Serialize {
        let choice = choices.into_values().next().unwrap_or_default();
        self.response.begin(start);
        if !choice.text.is_empty() || !choice.logprobs.is_empty() {
            self.add_text(&choice.text, choice.logprobs);
        }
        choice.calls.into_iter().for_each(|call| self.add_call(call));
        self.finish(&choice.finish);
        self.response.usage = Some(usage.into());
        self.response
    }
}
