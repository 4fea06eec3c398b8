//! Finds JSON tool calls in the text that a node of an earlier release sends. Does no I/O.
//!
//! Templates make models write calls in a few ways: as JSON between `<tool_call>` and `</tool_call>` (Qwen, Hermes, SmolLM 3), after
//! `[TOOL_CALLS]` (Mistral), or as the whole answer (Llama, and answers that must match a schema). The marks may be missing, since some
//! vocabularies have them as control tokens.

use serde_json::Value;

const OPEN: &str = "<tool_call>";
const CLOSE: &str = "</tool_call>";
/// What comes before the JSON of calls up to the end of the answer.
const PREFIXES: [&str; 2] = ["[TOOL_CALLS]", "<|python_tag|>"];

/// The call of a tool.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ToolCall {
    pub(super) name: String,
    pub(super) arguments: Value,
}

/// Separates calls from text, while the answer is being written.
#[derive(Debug, Default)]
pub(super) struct ToolCallReader {
    /// Text that may be a call.
    held: String,
    /// Whether there was text before it.
    has_text: bool,
}

impl ToolCallReader {
    /// Adds a piece of the answer, and returns the text that is no call for sure.
    pub(super) fn push(&mut self, piece: &str) -> String {
        self.held.push_str(piece);
        let text = self.held.len() - self.possible_call().len();
        let text: String = self.held.drain(..text).collect();
        self.has_text |= !text.trim().is_empty();
        text
    }

    /// Returns the rest of the text, and the calls.
    pub(super) fn end(self, tools: &[String]) -> (String, Vec<ToolCall>) {
        let (text, calls) = split(&self.held, tools);
        // Text that is not a tool call passes through unchanged, whitespace included.
        if calls.is_empty() { (self.held, calls) } else { (text, calls) }
    }

    /// Returns the end of the held text that may be a call, or the beginning of a mark.
    fn possible_call(&self) -> &str {
        let held = self.held.as_str();
        let is_first = !self.has_text && held.trim_start().starts_with(['{', '[']);
        if is_first || (!self.has_text && held.trim().is_empty()) {
            return held;
        }
        let marks = || PREFIXES.into_iter().chain([OPEN]);
        if let Some(at) = marks().filter_map(|mark| held.find(mark)).min() {
            return &held[at..];
        }
        let is_begun = |at: &usize| marks().any(|mark| mark.starts_with(&held[*at..]));
        let begun = held.char_indices().map(|(at, _)| at).find(is_begun);
        begun.map_or("", |at| &held[at..])
    }
}

/// Separates the calls of known tools from the text around them.
fn split(held: &str, tools: &[String]) -> (String, Vec<ToolCall>) {
    let parse = |json: &str| parse(json).filter(|calls| calls.iter().all(|call| tools.contains(&call.name)));
    if !held.contains(OPEN) {
        let json = PREFIXES.iter().find_map(|prefix| held.trim().strip_prefix(prefix)).unwrap_or(held);
        return (String::new(), parse(json).unwrap_or_default());
    }
    let (mut text, mut calls) = (String::new(), Vec::new());
    let mut rest = held;
    while let Some((before, block)) = rest.split_once(OPEN) {
        // The last mark may be missing, when the answer ends with the call.
        let (json, after) = block.split_once(CLOSE).unwrap_or((block, ""));
        text.push_str(before.trim());
        match parse(json) {
            Some(found) => calls.extend(found),
            None => text.push_str(&rest[before.len()..rest.len() - after.len()]),
        }
        rest = after;
    }
    text.push_str(rest.trim());
    (text, calls)
}

/// Reads one call or a list of them.
fn parse(json: &str) -> Option<Vec<ToolCall>> {
    match serde_json::from_str(json.trim()).ok()? {
        Value::Array(calls) if !calls.is_empty() => calls.into_iter().map(call).collect(),
        one => call(one).map(|one| vec![one]),
    }
}

fn call(value: Value) -> Option<ToolCall> {
    let Value::Object(mut members) = value else { return None };
    let Some(Value::String(name)) = members.remove("name") else { return None };
    let arguments = members.remove("arguments").or_else(|| members.remove("parameters"))?;
    arguments.is_object().then_some(ToolCall { name, arguments })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop, proptest};
    use serde_json::json;

    use super::*;

    /// Reads an answer that arrives in pieces of this many characters.
    fn read(answer: &str, size: usize) -> (String, Vec<ToolCall>) {
        let mut reader = ToolCallReader::default();
        let letters: Vec<char> = answer.chars().collect();
        let mut text: String =
            letters.chunks(size).map(|piece| reader.push(&piece.iter().collect::<String>())).collect();
        let (rest, calls) = reader.end(&["weather".to_owned()]);
        text.push_str(&rest);
        (text, calls)
    }

    fn weather(city: &str) -> ToolCall {
        ToolCall { name: "weather".to_owned(), arguments: json!({ "city": city }) }
    }

    #[test]
    fn calls_are_found_in_each_way_that_models_write_them() {
        let one = r#"{"name": "weather", "arguments": {"city": "Oslo"}}"#;
        let two = r#"{"name": "weather", "parameters": {"city": "Rome"}}"#;
        for size in [1, 3, 100] {
            assert_eq!(read(one, size), (String::new(), vec![weather("Oslo")]));
            let marked =
                format!("Let me see.\n<tool_call>\n{one}\n</tool_call>\n<tool_call>{two}</tool_call>");
            assert_eq!(
                read(&marked, size),
                ("Let me see.\n".to_owned(), vec![weather("Oslo"), weather("Rome")])
            );
            for list in [format!("[TOOL_CALLS][{one}, {two}]"), format!(" [{one},{two}]")] {
                assert_eq!(read(&list, size), (String::new(), vec![weather("Oslo"), weather("Rome")]));
            }
            assert_eq!(read(&format!("<|python_tag|>{two}"), size), (String::new(), vec![weather("Rome")]));
        }
    }

    #[test]
    fn text_beside_calls_is_kept() {
        let call = r#"<tool_call>{"name": "weather", "arguments": {"city": "Oslo"}}</tool_call>"#;
        for size in [1, 100] {
            assert_eq!(
                read(&format!("{call}\nLet me check.\n{call}"), size),
                ("Let me check.".to_owned(), vec![weather("Oslo"), weather("Oslo")])
            );
        }
        let unknown = r#"{"name": "Ann", "parameters": {"age": 3}}"#;
        assert_eq!(read(unknown, 3), (unknown.to_owned(), Vec::new()), "there is no such tool");
    }

    #[test]
    fn text_that_only_looks_like_a_call_stays_text() {
        for text in
            ["a < b", "<tool_call>", "<tool_call>{}</tool_call>", "{\"name\": 1}", "[1, 2]", " ", "x <tool"]
        {
            assert_eq!(read(text, 1), (text.to_owned(), Vec::new()));
        }
    }

    proptest! {
        #[test]
        fn no_text_is_lost_whatever_its_pieces(text in r"[a<\[{ ]{0,8}(<tool_call>|\[TOOL)?[a}é<]{0,8}", size in 1_usize..5) {
            let (read, calls) = read(&text, size);
            assert!(calls.is_empty());
            assert_eq!(read, text);
        }

        #[test]
        fn any_arguments_are_found(city in any::<String>(), before in prop::sample::select(vec!["", "Yes. "])) {
            let call = json!({ "name": "weather", "arguments": { "city": city } });
            let answer = format!("{before}<tool_call>{call}</tool_call>");
            // Only a string that has the closing mark itself could end it early.
            if !city.contains(CLOSE) {
                assert_eq!(read(&answer, 2), (before.to_owned(), vec![weather(&city)]));
            }
        }
    }
}
