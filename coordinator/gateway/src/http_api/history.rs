//! The messages of a conversation, and the repairs that they need. Clients send the whole history with each request, so a
//! message that is rejected once would block its conversation for good.
//!
//! The repairs that depend on the model's chat template are made by the node.

use std::collections::VecDeque;

use serde::Serialize;
use serde_json::{Map, Value};

use super::reply::{CALL_ID_LENGTH, short_id};
use super::surrogates::parse_json;
use crate::request_error::RequestError;

pub(super) const SYSTEM: &str = "system";
pub(super) const USER: &str = "user";
pub(super) const ASSISTANT: &str = "assistant";
pub(super) const TOOL: &str = "tool";

/// Claude Code begins its system prompt with such a line. The line changes with each request, which would defeat the prefix cache.
const BILLING_HEADER: &str = "x-anthropic-billing-header:";
/// Bounds the work for a result, which nearly always answers the first open call.
const MAX_SEARCHED_CALLS: usize = 256;
/// The longest content type that is quoted, in characters.
const MAX_TYPE_LENGTH: usize = 40;

/// A message, as chat templates read it.
#[derive(Debug, Default, Serialize)]
pub(super) struct Turn {
    pub(super) role: String,
    pub(super) content: String,
    /// The assistant's reasoning before the message.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) reasoning_content: String,
    /// The calls that the model made.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) tool_calls: Vec<PastCall>,
    /// The call that the message answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tool_call_id: Option<String>,
    /// The name of the tool that it is from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) name: Option<String>,
    /// The type of a part that is not text.
    #[serde(skip)]
    pub(super) media_type: Option<String>,
}

impl Turn {
    pub(super) fn new(role: &str) -> Self {
        // Templates do not know the newer name of the system role.
        Self { role: if role == "developer" { SYSTEM } else { role }.to_owned(), ..Self::default() }
    }

    pub(super) fn tool_result(call_id: String) -> Self {
        Self { tool_call_id: Some(call_id), ..Self::new(TOOL) }
    }

    /// Appends a text part.
    pub(super) fn push_text(&mut self, mut text: &str) {
        if self.role == SYSTEM && text.starts_with(BILLING_HEADER) {
            text = text.split_once('\n').map_or("", |(_, rest)| rest);
        }
        append(&mut self.content, text);
    }

    pub(super) fn push_reasoning(&mut self, text: &str) {
        append(&mut self.reasoning_content, text);
    }

    /// Appends a note in place of a part that is not text, so that the model can tell its user. The model would imitate a note
    /// in its own messages, so those get none.
    pub(super) fn push_media(&mut self, kind: &str) {
        if self.role != ASSISTANT {
            let kind: String = kind.chars().take(MAX_TYPE_LENGTH).collect();
            append(&mut self.content, &format!("[{kind} omitted: only text is supported]"));
            self.media_type = Some(kind);
        }
    }

    /// Whether the message has only what the `ChatMessage` of gRPC holds.
    pub(super) const fn is_plain(&self) -> bool {
        self.tool_calls.is_empty() && self.tool_call_id.is_none() && self.reasoning_content.is_empty()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.content.is_empty() && self.tool_calls.is_empty()
    }
}

/// Joins parts with a newline, unless white space separates them already.
fn append(text: &mut String, part: &str) {
    let is_word = |character: char| !character.is_whitespace();
    if text.ends_with(is_word) && part.starts_with(is_word) {
        text.push('\n');
    }
    text.push_str(part);
}

/// A call that the model made earlier.
#[derive(Debug, Serialize)]
pub(super) struct PastCall {
    id: String,
    #[serde(rename = "type")]
    kind: &'static str,
    function: PastFunction,
}

#[derive(Debug, Serialize)]
struct PastFunction {
    name: String,
    arguments: Map<String, Value>,
}

impl PastCall {
    /// `arguments` is an object or its JSON text. Anything else, such as the text of a truncated call, counts as no arguments.
    pub(super) fn new(id: String, name: String, mut arguments: Value) -> Self {
        // Some clients encode the text twice.
        while let Value::String(text) = arguments {
            arguments = parse_json(text.as_bytes()).unwrap_or_default();
        }
        let arguments = if let Value::Object(members) = arguments { members } else { Map::new() };
        Self { id, kind: "function", function: PastFunction { name, arguments } }
    }
}

/// Returns the messages in the form that most templates accept.
pub(super) fn repair(mut turns: Vec<Turn>) -> Result<Vec<Turn>, RequestError> {
    check_question(&turns)?;
    // An interrupted response leaves an empty message behind.
    let last = turns.pop();
    turns.retain(|turn| turn.role != ASSISTANT || !turn.is_empty());
    turns.extend(last);
    merge_leading_system_messages(&mut turns);
    link_calls(&mut turns);
    Ok(turns)
}

/// Rejects media in the user's new message: an answer that has not seen them would be wrong. Media that follow a tool result
/// come from the tool.
fn check_question(turns: &[Turn]) -> Result<(), RequestError> {
    let mut latest = turns.iter().rev().filter(|turn| turn.role != SYSTEM);
    let kind = latest.next().filter(|turn| turn.role == USER).and_then(|turn| turn.media_type.as_ref());
    match kind.filter(|_| latest.next().is_none_or(|before| before.role != TOOL)) {
        Some(kind) => {
            Err(RequestError::invalid("messages", format!("unsupported content type {kind:?}: send text")))
        }
        None => Ok(()),
    }
}

fn merge_leading_system_messages(turns: &mut Vec<Turn>) {
    let count = turns.iter().take_while(|turn| turn.role == SYSTEM).count();
    if count > 1 {
        let texts: Vec<String> =
            turns.drain(..count).map(|turn| turn.content).filter(|text| !text.is_empty()).collect();
        turns.insert(0, Turn { content: texts.join("\n\n"), ..Turn::new(SYSTEM) });
    }
}

/// Gives each call an id that every template accepts, and each result the id and the name of its call.
fn link_calls(turns: &mut [Turn]) {
    // For each call without a result: the client's id, the new id, and the tool.
    let mut open: VecDeque<(String, String, String)> = VecDeque::new();
    for (position, turn) in turns.iter_mut().enumerate() {
        if !turn.tool_calls.is_empty() {
            open.clear();
        }
        for (index, call) in turn.tool_calls.iter_mut().enumerate() {
            let id = if call.id.is_empty() {
                short_id(&format!("{position}/{index}"))
            } else {
                portable_id(&call.id)
            };
            open.push_back((std::mem::replace(&mut call.id, id.clone()), id, call.function.name.clone()));
        }
        if turn.role != TOOL {
            continue;
        }
        let given = turn.tool_call_id.as_deref().unwrap_or_default();
        let call = open.iter().take(MAX_SEARCHED_CALLS).position(|(id, ..)| given.is_empty() || id == given);
        match call.and_then(|call| open.remove(call)) {
            Some((_, id, name)) => {
                turn.tool_call_id = Some(id);
                turn.name.get_or_insert(name);
            }
            None => turn.tool_call_id = turn.tool_call_id.as_deref().map(portable_id),
        }
    }
}

fn portable_id(id: &str) -> String {
    let is_portable = id.len() == CALL_ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if is_portable { id.to_owned() } else { short_id(id) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop, proptest};
    use serde_json::json;

    use super::*;

    fn text(role: &str, parts: &[&str]) -> Turn {
        let mut turn = Turn::new(role);
        parts.iter().for_each(|part| turn.push_text(part));
        turn
    }

    fn image(role: &str) -> Turn {
        let mut turn = Turn::new(role);
        turn.push_media("image");
        turn
    }

    fn calls(ids: &[String]) -> Turn {
        let call =
            |(index, id): (usize, &String)| PastCall::new(id.clone(), format!("tool{index}"), Value::Null);
        Turn { tool_calls: ids.iter().enumerate().map(call).collect(), ..Turn::new(ASSISTANT) }
    }

    #[test]
    fn arguments_always_become_an_object() {
        let arguments =
            |given| Value::Object(PastCall::new(String::new(), String::new(), given).function.arguments);
        for broken in [json!(""), json!(r#"{"city": "Os"#), json!("null"), json!("[1]"), json!(null)] {
            assert_eq!(arguments(broken), json!({}));
        }
        let object = json!({"city": "\u{fffd}"});
        for given in
            [object.clone(), json!(r#"{"city": "\ud83d"}"#), json!(json!(object.to_string()).to_string())]
        {
            assert_eq!(arguments(given), object);
        }
    }

    #[test]
    fn parts_stay_apart_and_the_billing_header_is_dropped() {
        assert_eq!(text(USER, &["a", "b ", "c", "", "\nd"]).content, "a\nb c\nd");
        let header = "x-anthropic-billing-header: cch=1a2b;";
        assert_eq!(text(SYSTEM, &[header, "Rules"]).content, "Rules");
        assert_eq!(text("developer", &[&format!("{header}\nRules")]).content, "Rules");
        assert_eq!(text(USER, &[header]).content, header);
    }

    #[test]
    fn leading_system_messages_are_merged_and_empty_answers_dropped() {
        let turns = [(SYSTEM, "a"), ("developer", "b"), (USER, "c"), (ASSISTANT, ""), (SYSTEM, "d")];
        let repaired = repair(turns.map(|(role, content)| text(role, &[content])).into()).unwrap();
        let repaired: Vec<_> =
            repaired.iter().map(|turn| (turn.role.as_str(), turn.content.as_str())).collect();
        assert_eq!(repaired, [(SYSTEM, "a\n\nb"), (USER, "c"), (SYSTEM, "d")]);
    }

    #[test]
    fn only_an_image_in_the_new_question_is_rejected() {
        assert!(repair(vec![image(USER), text(SYSTEM, &["a"])]).unwrap_err().message.contains("image"));
        for turns in
            [vec![image(USER), text(USER, &["a"])], vec![image(TOOL)], vec![text(TOOL, &["a"]), image(USER)]]
        {
            assert!(repair(turns).unwrap().iter().any(|turn| turn.content.starts_with("[image omitted")));
        }
    }

    proptest! {
        #[test]
        fn each_result_keeps_its_call_whatever_the_ids(ids in prop::collection::vec("|[a-z0-9]{9}|call_.{0,30}", 1..5)) {
            let results = ids.iter().cloned().map(Turn::tool_result);
            let turns = repair([calls(&ids)].into_iter().chain(results).collect()).unwrap();
            for (call, result) in turns[0].tool_calls.iter().zip(&turns[1..]) {
                assert_eq!(portable_id(&call.id), call.id);
                assert_eq!((result.tool_call_id.as_ref(), result.name.as_ref()), (Some(&call.id), Some(&call.function.name)));
            }
        }
    }
}
