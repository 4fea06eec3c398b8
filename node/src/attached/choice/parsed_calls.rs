//! Puts the deltas of an engine's parser in order, and decides which of its calls are complete. Pure.
//!
//! Valid JSON does not prove that a call is complete. If the token limit falls between two arguments, vLLM's parsers close the object
//! without the rest, and only the finish reason shows that. Some agents run a call as soon as its arguments are valid. So the closing
//! braces are held back until the model has evidently ended the call: another call or text follows, or the model ends its turn.

use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::{ChatDelta, ToolCallStart};
use serde::de::IgnoredAny;

use crate::attached::dialect::chat::{CallDelta, Delta};

/// The calls of one choice.
#[derive(Default)]
pub(super) struct ParsedCalls {
    count: u32,
    /// The engine's index of the latest call.
    latest_index: Option<i64>,
    open: Option<OpenCall>,
}

/// A call that the model may not have ended.
#[derive(Default)]
struct OpenCall {
    arguments: String,
    /// The bytes of the arguments that the client has.
    sent: usize,
    /// The text and the reasoning that have come since the call began. In the middle of the arguments, they would cut the call.
    following: Vec<ChatDelta>,
    is_followed_by_words: bool,
}

impl ParsedCalls {
    /// Returns the deltas of an event. `is_cut` tells that a limit has ended the answer with this event.
    pub(super) fn push(&mut self, event: Delta, is_cut: bool) -> Vec<ChatDelta> {
        let reasoning = event.reasoning.or(event.reasoning_content).map(Kind::Reasoning);
        let texts = reasoning.into_iter().chain(event.content.map(Kind::Text)).map(ChatDelta::from);
        let mut texts: Vec<ChatDelta> = texts.filter(|delta| !delta.text().is_empty()).collect();

        // The texts of an event come after the rest of the open call, and before a new one.
        let mut deltas = Vec::new();
        for CallDelta { index, function } in event.tool_calls.into_iter().flatten() {
            let function = function.unwrap_or_default();

            // Some parsers repeat the name with each part of the arguments.
            let is_new = index.is_none() || index != self.latest_index;
            if let Some(name) = function.name.filter(|name| is_new && !name.is_empty()) {
                deltas.extend(self.end(false));
                deltas.append(&mut texts);
                deltas.push(self.begin(index, name));
            }

            if let Some((call, part)) = self.open.as_mut().zip(function.arguments) {
                deltas.extend(call.push_arguments(&part));
            }
        }

        let Some(call) = &mut self.open else {
            deltas.append(&mut texts);
            return deltas;
        };

        call.is_followed_by_words |= texts.iter().any(|delta| !delta.text().trim().is_empty());
        call.following.append(&mut texts);

        // After a cut, a parser releases the beginning of a marker as text.
        if call.is_followed_by_words && !is_cut && call.has_valid_arguments() {
            deltas.extend(self.end(false));
        }

        deltas
    }

    fn begin(&mut self, engine_index: Option<i64>, name: String) -> ChatDelta {
        let start = ToolCallStart { index: self.count, name, id: String::new() };
        self.count += 1;
        self.latest_index = engine_index;
        self.open = Some(OpenCall::default());

        Kind::Call(start).into()
    }

    /// Ends the open call, and returns its last deltas with the text that follows it.
    pub(super) fn end(&mut self, is_cut: bool) -> Vec<ChatDelta> {
        let Some(mut call) = self.open.take() else { return Vec::new() };

        // Engines send no arguments for a tool without parameters.
        if call.arguments.trim().is_empty() && !is_cut {
            call.arguments.push_str("{}");
        }

        let mut deltas = Vec::new();
        if !is_cut && call.has_valid_arguments() {
            deltas.extend(call.send_until(call.arguments.len()));
        } else {
            // Clients take a call without any arguments for a valid one.
            if call.sent == 0 {
                deltas.push(Kind::Arguments("{".to_owned()).into());
            }
            deltas.push(ChatDelta::malformed_call(call.arguments));
        }

        deltas.append(&mut call.following);
        deltas
    }
}

impl OpenCall {
    fn push_arguments(&mut self, part: &str) -> Option<ChatDelta> {
        self.arguments.push_str(part);

        let may_close = |character: char| character == '}' || character.is_whitespace();
        self.send_until(self.arguments.trim_end_matches(may_close).len())
    }

    fn send_until(&mut self, end: usize) -> Option<ChatDelta> {
        let part = self.arguments.get(self.sent..end).filter(|part| !part.is_empty())?;
        self.sent = end;

        Some(Kind::Arguments(part.to_owned()).into())
    }

    fn has_valid_arguments(&self) -> bool {
        self.arguments.trim_end().ends_with('}')
            && serde_json::from_str::<IgnoredAny>(&self.arguments).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn call(index: u32, name: &str, arguments: &str) -> Value {
        json!({ "tool_calls": [{ "index": index, "function": { "name": name, "arguments": arguments } }] })
    }

    fn text(content: &str) -> Value {
        json!({ "content": content })
    }

    fn with_text(mut event: Value, content: &str) -> Value {
        event["content"] = json!(content);
        event
    }

    /// Returns what a client gets, with its text in quotes. If the answer is cut, that happens in the last event.
    fn read(events: &[Value], is_cut: bool) -> String {
        let mut calls = ParsedCalls::default();
        let mut deltas = Vec::new();
        for (position, event) in (1..).zip(events) {
            deltas.extend(
                calls
                    .push(serde_json::from_value(event.clone()).unwrap(), is_cut && position == events.len()),
            );
        }
        deltas.extend(calls.end(is_cut));

        let describe = |delta: ChatDelta| match delta.kind.unwrap() {
            Kind::Call(start) => format!(" call {} {}:", start.index, start.name),
            Kind::Arguments(json) => json,
            Kind::Text(text) | Kind::Reasoning(text) => format!(" {text:?}"),
            Kind::MalformedCall(_) => " malformed".to_owned(),
        };
        deltas.into_iter().map(describe).collect::<String>().trim().to_owned()
    }

    #[test]
    fn calls_get_their_own_numbers_and_valid_arguments() {
        let events = [call(4, "f", ""), call(5, "g", r#"{"a":"#), call(5, "g", "{}"), call(5, "g", "}")];
        assert_eq!(read(&events, false), r#"call 0 f:{} call 1 g:{"a":{}}"#);
    }

    #[test]
    fn the_arguments_of_a_cut_call_never_become_valid() {
        let closed_by_parser = [call(0, "f", r#"{"a":1"#), with_text(call(0, "", "}"), "<")];
        assert_eq!(read(&closed_by_parser, true), r#"call 0 f:{"a":1 malformed "<""#);
        assert_eq!(read(&[call(0, "f", "")], true), "call 0 f:{ malformed");
    }

    #[test]
    fn a_cut_after_the_end_of_a_call_leaves_it_complete() {
        assert_eq!(read(&[call(0, "f", "{}"), text("So"), text("on")], true), r#"call 0 f:{} "So" "on""#);
        assert_eq!(read(&[call(0, "f", "{}"), call(1, "g", "{")], true), "call 0 f:{} call 1 g:{ malformed");
    }

    #[test]
    fn text_never_comes_in_the_middle_of_a_call() {
        let beside_its_end = vec![call(0, "f", r#"{"a":"#), with_text(call(0, "", "1}"), "Done.")];
        let before_its_end = vec![call(0, "f", r#"{"a":"#), text("Done."), call(0, "", "1}")];
        for events in [beside_its_end, before_its_end] {
            assert_eq!(read(&events, false), r#"call 0 f:{"a":1} "Done.""#);
        }

        assert_eq!(read(&[with_text(call(0, "f", "{}"), "Look.")], false), r#""Look." call 0 f:{}"#);
    }

    #[test]
    fn a_broken_call_is_reported_when_the_next_one_begins() {
        assert_eq!(read(&[call(0, "f", "{"), call(1, "f", "{}")], false), "call 0 f:{ malformed call 1 f:{}");
    }
}
