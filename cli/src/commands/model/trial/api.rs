//! The requests and the streamed events of Chat Completions, Messages and Responses, as agents use them.

use std::fmt;

use serde_json::{Value, json};

/// One of the APIs for chats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Api {
    ChatCompletions,
    Messages,
    Responses,
}

impl fmt::Display for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ChatCompletions => "Chat Completions",
            Self::Messages => "Messages",
            Self::Responses => "Responses",
        })
    }
}

/// A tool call in an answer.
#[derive(Clone, Debug, Default)]
pub(super) struct ReceivedCall {
    id: String,
    pub(super) name: String,
    pub(super) arguments: String,
}

/// An answer, as far as it has arrived.
#[derive(Clone, Debug, Default)]
pub(super) struct ReceivedAnswer {
    pub(super) text: String,
    pub(super) reasoning: String,
    /// The first tool call.
    pub(super) call: Option<ReceivedCall>,
    calls: usize,
    pub(super) has_ended: bool,
    /// Whether the answer has reached its token limit.
    pub(super) is_cut: bool,
    /// The token counts, which only Chat Completions answers fill in.
    pub(super) prompt_tokens: u64,
    pub(super) cached_tokens: u64,
}

pub(super) fn user(text: &str) -> Value {
    json!({ "role": "user", "content": text })
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Api {
    pub(super) const ALL: [Self; 3] = [Self::ChatCompletions, Self::Messages, Self::Responses];

    pub(super) const fn path(self) -> &'static str {
        match self {
            Self::ChatCompletions => "/v1/chat/completions",
            Self::Messages => "/v1/messages",
            Self::Responses => "/v1/responses",
        }
    }

    /// Returns a greedy, streamed request.
    pub(super) fn request(self, messages: &[Value], max_tokens: u32) -> Value {
        let mut request = match self {
            Self::ChatCompletions => {
                json!({ "messages": messages, "max_tokens": max_tokens, "stream_options": { "include_usage": true } })
            }
            Self::Messages => json!({ "messages": messages, "max_tokens": max_tokens }),
            Self::Responses => json!({ "input": messages, "max_output_tokens": max_tokens, "store": false }),
        };

        request["stream"] = json!(true);
        request["temperature"] = json!(0);
        request
    }

    /// Returns the key and the value that ask for reasoning.
    pub(super) fn reasoning(self) -> (&'static str, Value) {
        match self {
            Self::ChatCompletions => ("reasoning_effort", json!("low")),
            Self::Messages => ("thinking", json!({ "type": "adaptive" })),
            Self::Responses => ("reasoning", json!({ "effort": "low" })),
        }
    }

    pub(super) fn tool(self, name: &str, description: &str, schema: &Value) -> Value {
        match self {
            Self::ChatCompletions => {
                json!({ "type": "function", "function": { "name": name, "description": description, "parameters": schema } })
            }
            Self::Messages => json!({ "name": name, "description": description, "input_schema": schema }),
            Self::Responses => {
                json!({ "type": "function", "name": name, "description": description, "parameters": schema, "strict": false })
            }
        }
    }

    /// Returns the messages that repeat a call with its reasoning, and give its result.
    pub(super) fn tool_result(
        self,
        reasoning: &str,
        ReceivedCall { id, name, arguments }: &ReceivedCall,
        result: &str,
    ) -> Vec<Value> {
        let thought = |value: Value| (!reasoning.is_empty()).then_some(value);
        match self {
            Self::ChatCompletions => {
                let call = json!({ "id": id, "type": "function", "function": { "name": name, "arguments": arguments } });
                vec![
                    json!({ "role": "assistant", "reasoning_content": reasoning, "tool_calls": [call] }),
                    json!({ "role": "tool", "tool_call_id": id, "content": result }),
                ]
            }
            Self::Messages => {
                let input: Value = serde_json::from_str(arguments).unwrap_or_default();
                let thinking = thought(json!({ "type": "thinking", "thinking": reasoning, "signature": "" }));
                let blocks = thinking
                    .into_iter()
                    .chain([json!({ "type": "tool_use", "id": id, "name": name, "input": input })]);
                vec![
                    json!({ "role": "assistant", "content": Value::from_iter(blocks) }),
                    json!({ "role": "user", "content": [{ "type": "tool_result", "tool_use_id": id, "content": result }] }),
                ]
            }
            Self::Responses => {
                let content = json!([{ "type": "reasoning_text", "text": reasoning }]);
                let items = thought(json!({ "type": "reasoning", "summary": [], "content": content })).into_iter().chain([
                    json!({ "type": "function_call", "call_id": id, "name": name, "arguments": arguments }),
                    json!({ "type": "function_call_output", "call_id": id, "output": result }),
                ]);
                items.collect()
            }
        }
    }
}

impl ReceivedAnswer {
    /// Adds an event. Fails with the message of an error.
    pub(super) fn read(&mut self, api: Api, event: &Value) -> Result<(), String> {
        let errors = [&event["error"]["message"], &event["response"]["error"]["message"], &event["message"]];
        if let Some(message) = errors.into_iter().find_map(Value::as_str) {
            return Err(message.to_owned());
        }

        match api {
            Api::ChatCompletions => self.read_chunk(event),
            Api::Messages => self.read_message_event(event),
            Api::Responses => self.read_response_event(event),
        }

        Ok(())
    }

    fn begin_call(&mut self, id: &Value, name: &Value) {
        self.calls += 1;
        self.call.get_or_insert_with(|| ReceivedCall {
            id: text(id).to_owned(),
            name: text(name).to_owned(),
            ..ReceivedCall::default()
        });
    }

    fn add_arguments(&mut self, part: &Value) {
        if let Some(call) = self.call.as_mut().filter(|_| self.calls == 1) {
            call.arguments += text(part);
        }
    }

    fn read_chunk(&mut self, event: &Value) {
        let choice = &event["choices"][0];
        let usage = &event["usage"];
        self.text += text(&choice["delta"]["content"]);
        self.reasoning += text(&choice["delta"]["reasoning_content"]);

        for call in choice["delta"]["tool_calls"].as_array().into_iter().flatten() {
            if call["id"].is_string() {
                self.begin_call(&call["id"], &call["function"]["name"]);
            }
            self.add_arguments(&call["function"]["arguments"]);
        }

        if let Some(reason) = choice["finish_reason"].as_str() {
            self.has_ended = true;
            self.is_cut = reason == "length";
        }

        if let Some(tokens) = usage["prompt_tokens"].as_u64() {
            self.prompt_tokens = tokens;
            self.cached_tokens = usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0);
        }
    }

    fn read_message_event(&mut self, event: &Value) {
        let block = &event["content_block"];
        let delta = &event["delta"];
        if block["type"] == "tool_use" {
            self.begin_call(&block["id"], &block["name"]);
        }

        self.text += text(&delta["text"]);
        self.reasoning += text(&delta["thinking"]);
        self.add_arguments(&delta["partial_json"]);

        if let Some(reason) = delta["stop_reason"].as_str() {
            self.has_ended = true;
            self.is_cut = reason == "max_tokens";
        }
    }

    fn read_response_event(&mut self, event: &Value) {
        match text(&event["type"]) {
            "response.output_text.delta" => self.text += text(&event["delta"]),
            "response.reasoning_text.delta" | "response.reasoning_summary_text.delta" => {
                self.reasoning += text(&event["delta"]);
            }
            "response.output_item.added" if event["item"]["type"] == "function_call" => {
                self.begin_call(&event["item"]["call_id"], &event["item"]["name"]);
            }
            "response.function_call_arguments.delta" => self.add_arguments(&event["delta"]),
            kind @ ("response.completed" | "response.incomplete") => {
                self.has_ended = true;
                self.is_cut = kind == "response.incomplete";
            }
            _ => {}
        }
    }
}
