//! Builds a response from deltas, and writes the events that describe each step.

use axum::response::sse::Event;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::{StreamStart, TokenLogprobs, ToolCallStart};
use serde::Serialize;
use serde_json::{Value, json};

use super::object::{
    CallHead, OutputItem, OutputText, ReasoningText, ResponseError, ResponseObject, ResponseSettings,
    ResponseStatus,
};
use super::tools::{CallKind, ToolSet};
use crate::admission::ticket::MemoryPermit;
use crate::api::http::adapter::Adapter;
use crate::api::http::chat_reply::TokenObject;
use crate::api::http::custom_tools::{InputReader, whole_input};
use crate::api::http::deltas::{ChatAnswer, ChatEvent, ChatUsage, Finish};
use crate::api::http::error::ApiError;
use crate::api::http::events::{Convert, named};
use crate::api::http::stored_responses::PendingResponse;
use crate::api::http::wording::ChatApi;
use crate::request::error::RequestError;

/// The item that is being generated.
enum OpenItem {
    Message(OutputText),
    Reasoning(ReasoningText),
    Call(OpenCall),
}

struct OpenCall {
    head: CallHead,
    kind: CallKind,
    arguments: String,
    /// Present in the call of a custom tool.
    input: Option<InputReader>,
}

impl OpenCall {
    /// Returns the prefix of the call's events, and the field that they fill. A tool search has no such events.
    const fn names(&self) -> Option<(&'static str, &'static str)> {
        match self.kind {
            CallKind::Function => Some(("response.function_call_arguments", "arguments")),
            CallKind::Custom => Some(("response.custom_tool_call_input", "input")),
            CallKind::ToolSearch => None,
        }
    }

    /// Returns the type and the data of the event for a part of the arguments.
    fn delta(&self, text: &str) -> Option<(String, Value)> {
        Some((format!("{}.delta", self.names()?.0), json!({ "item_id": self.head.id, "delta": text })))
    }

    fn item(&self, status: ResponseStatus, text: String) -> OutputItem {
        let mut head = self.head.clone();
        head.status = status;
        match self.kind {
            CallKind::Function => OutputItem::FunctionCall { head, arguments: text },
            CallKind::Custom => OutputItem::CustomToolCall { head, input: text },
            CallKind::ToolSearch => {
                let CallHead { id, call_id, .. } = head;
                let arguments = serde_json::from_str(&text).unwrap_or_default();
                OutputItem::ToolSearchCall { id, status, call_id, execution: "client", arguments }
            }
        }
    }
}

/// Writes the responses of the Responses API.
pub(super) struct ResponsesAdapter {
    response: ResponseObject,
    tools: ToolSet,
    /// `None` unless the response is stored.
    pending: Option<PendingResponse>,
    open: Option<OpenItem>,
    /// The events that have not been taken yet.
    events: Vec<Event>,
    sequence_number: u64,
    /// The id and the model of a response that must begin before its stream has started.
    early_start: Option<StreamStart>,
    /// For the settings of the response.
    _memory: MemoryPermit,
}

impl ResponsesAdapter {
    pub(super) fn new(
        settings: ResponseSettings,
        tools: ToolSet,
        pending: Option<PendingResponse>,
        memory: MemoryPermit,
        stream_id: String,
        model: String,
    ) -> Self {
        Self {
            response: ResponseObject::new(settings),
            tools,
            pending,
            open: None,
            events: Vec::new(),
            sequence_number: 0,
            early_start: Some(StreamStart { stream_id, model, ..StreamStart::default() }),
            _memory: memory,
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

    fn emit_part(&mut self, id_prefix: &str, kind: &str, mut data: Value) {
        data["item_id"] = self.response.item_id(id_prefix).into();
        data["content_index"] = 0.into();
        self.emit_item(kind, data);
    }

    fn add_item(&mut self, item: OutputItem) {
        self.emit_item("response.output_item.done", json!({ "item": item }));
        self.response.output.push(item);
    }

    /// Ends the open item, and begins another one.
    fn begin_item(&mut self, item: impl FnOnce(&ResponseObject) -> OutputItem) {
        self.close_item(ResponseStatus::Completed);
        self.emit_item("response.output_item.added", json!({ "item": item(&self.response) }));
    }

    fn open_message(&mut self) {
        let part = OutputText::new(String::new(), Vec::new());
        self.begin_item(|response| response.message(ResponseStatus::InProgress, None));
        self.emit_part("msg", "response.content_part.added", json!({ "part": part }));
        self.open = Some(OpenItem::Message(part));
    }

    fn add_text(&mut self, text: &str, logprobs: Vec<TokenLogprobs>) {
        if !matches!(self.open, Some(OpenItem::Message(_))) {
            self.open_message();
        }

        let logprobs: Vec<TokenObject> = logprobs.into_iter().map(TokenObject::new).collect();
        self.emit_part("msg", "response.output_text.delta", json!({ "delta": text, "logprobs": logprobs }));
        if let Some(OpenItem::Message(part)) = &mut self.open {
            part.text.push_str(text);
            part.logprobs.extend(logprobs);
        }
    }

    fn add_reasoning(&mut self, text: &str) {
        if !matches!(self.open, Some(OpenItem::Reasoning(_))) {
            self.begin_item(|response| response.reasoning(ResponseStatus::InProgress, None));
            self.emit_part("rs", "response.content_part.added", json!({ "part": ReasoningText::new() }));
            self.open = Some(OpenItem::Reasoning(ReasoningText::new()));
        }

        self.emit_part("rs", "response.reasoning_text.delta", json!({ "delta": text }));
        if let Some(OpenItem::Reasoning(part)) = &mut self.open {
            part.text.push_str(text);
        }
    }

    fn open_call(&mut self, call: ToolCallStart) {
        self.close_item(ResponseStatus::Completed);
        let (head, kind) = self.response.call(call, &self.tools);
        let input = (kind == CallKind::Custom).then(InputReader::default);
        let call = OpenCall { head, kind, arguments: String::new(), input };
        self.begin_item(|_| call.item(ResponseStatus::InProgress, String::new()));
        self.open = Some(OpenItem::Call(call));
    }

    fn add_arguments(&mut self, json: String) {
        let Some(OpenItem::Call(call)) = &mut self.open else { return };
        call.arguments.push_str(&json);

        let text = call.input.as_mut().map(|input| input.push(&json)).unwrap_or(json);
        if let Some((kind, data)) = call.delta(&text).filter(|_| !text.is_empty()) {
            self.emit_item(&kind, data);
        }
    }

    fn close_item(&mut self, status: ResponseStatus) {
        let item = match self.open.take() {
            None => return,
            Some(OpenItem::Message(part)) => {
                self.emit_part(
                    "msg",
                    "response.output_text.done",
                    json!({ "text": part.text, "logprobs": part.logprobs }),
                );

                self.emit_part("msg", "response.content_part.done", json!({ "part": part }));
                self.response.message(status, Some(part))
            }
            Some(OpenItem::Reasoning(part)) => {
                self.emit_part("rs", "response.reasoning_text.done", json!({ "text": part.text }));
                self.emit_part("rs", "response.content_part.done", json!({ "part": part }));
                self.response.reasoning(status, Some(part))
            }
            Some(OpenItem::Call(call)) => {
                let unsent = call.input.as_ref().and_then(InputReader::finish);
                if let Some((kind, data)) = unsent.and_then(|input| call.delta(&input)) {
                    self.emit_item(&kind, data);
                }

                let text =
                    if call.input.is_some() { whole_input(&call.arguments) } else { call.arguments.clone() };
                if let Some((events, field)) = call.names() {
                    let done = json!({ "item_id": call.head.id, "name": call.head.name, field: text });
                    self.emit_item(&format!("{events}.done"), done);
                }

                call.item(status, text)
            }
        };
        self.add_item(item);
    }

    fn add(&mut self, kind: Option<Kind>, logprobs: Vec<TokenLogprobs>) {
        match kind {
            Some(Kind::Text(text)) => self.add_text(&text, logprobs),
            Some(Kind::Reasoning(text)) => self.add_reasoning(&text),
            Some(Kind::Call(call)) => self.open_call(call),
            Some(Kind::Arguments(json)) => self.add_arguments(json),
            Some(Kind::MalformedCall(_)) => self.close_item(ResponseStatus::Incomplete),
            None if matches!(self.open, Some(OpenItem::Message(_))) => self.add_text("", logprobs),
            None => {}
        }
    }

    fn finish(&mut self, finish: &Finish) {
        // Clients expect an item even if the model has written nothing.
        if self.open.is_none() {
            self.open_message();
        }
        self.close_item(finish.into());
        self.response.finish(finish);
    }

    fn begin(&mut self, start: StreamStart) {
        self.response.begin(start, self.pending.as_ref().map(|pending| pending.id.clone()));
    }

    /// Stores the response before the client learns of its end, and can refer to it.
    fn conclude(&mut self, usage: ChatUsage) {
        self.response.usage = Some(usage.into());
        self.response.other_numerics_from = usage.tokens.other_numerics_from;

        if let Some(pending) = self.pending.take()
            && let Ok(object) = serde_json::to_vec(&self.response)
        {
            pending.finish(object.into_boxed_slice().into());
        }
    }

    fn complete(&mut self, usage: ChatUsage) {
        self.conclude(usage);
        let is_complete = self.response.status == ResponseStatus::Completed;
        self.emit_response(if is_complete { "response.completed" } else { "response.incomplete" });
    }
}

impl Convert<ChatEvent> for ResponsesAdapter {
    const HAS_KEEP_ALIVE: bool = true;

    /// Inside an item it is an empty delta, since SDKs replace their copy of the response with that of `response.in_progress`.
    fn keep_alive(&mut self) -> Vec<Event> {
        if let Some(start) = self.early_start.take() {
            self.begin(start);
            self.emit_response("response.created");
        }

        match &self.open {
            None => self.emit_response("response.in_progress"),
            Some(OpenItem::Message(_)) => self.add_text("", Vec::new()),
            Some(OpenItem::Reasoning(_)) => self.add_reasoning(""),
            Some(OpenItem::Call(call)) => {
                if let Some((kind, data)) = call.delta("") {
                    self.emit_item(&kind, data);
                }
            }
        }

        std::mem::take(&mut self.events)
    }

    fn next(&mut self, event: ChatEvent) -> Vec<Event> {
        match event {
            ChatEvent::Start(start) => {
                self.begin(*start);
                if self.early_start.take().is_some() {
                    self.emit_response("response.created");
                }
                self.emit_response("response.in_progress");
            }
            ChatEvent::Delta { kind, logprobs, .. } => self.add(kind, logprobs),
            ChatEvent::Finish { finish, .. } => self.finish(&finish),
            ChatEvent::End(usage) => self.complete(usage),
        }

        std::mem::take(&mut self.events)
    }

    fn fail(&mut self, error: RequestError) -> Vec<Event> {
        self.close_item(ResponseStatus::Incomplete);
        let error = ApiError::from(error).for_responses().in_stream();
        let code = error.name();
        let failure = error.failure_code();
        let error = json!(error.body())["error"].take();
        let message = error["message"].as_str().unwrap_or_default().to_owned();

        // OpenAI's SDKs raise the nested object, its reference has the flat fields, and Codex reads only the last event.
        self.emit(
            "error",
            json!({ "code": code, "message": message, "param": error["param"], "error": error }),
        );

        self.response.status = ResponseStatus::Failed;
        self.response.error = Some(ResponseError { code: failure, message });
        self.emit_response("response.failed");
        std::mem::take(&mut self.events)
    }
}

impl Adapter for ResponsesAdapter {
    const API: ChatApi = ChatApi::Responses;

    fn whole(mut self, ChatAnswer { start, choices, usage }: ChatAnswer) -> impl Serialize {
        let choice = choices.into_values().next().unwrap_or_default();
        self.begin(start);

        if !choice.reasoning.is_empty() {
            self.add_reasoning(&choice.reasoning);
        }

        if !choice.text.is_empty() {
            self.add_text(&choice.text, choice.logprobs);
        }

        for (call, arguments) in choice.calls {
            self.open_call(call);
            self.add_arguments(arguments);
        }

        self.finish(&choice.finish);
        self.conclude(usage);
        self.response
    }
}
