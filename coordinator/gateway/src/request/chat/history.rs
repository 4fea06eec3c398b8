//! Repairs the messages of a conversation. Clients send the whole history with each request, so a message that is rejected
//! once would block its conversation for good.
//!
//! The repairs that depend on the model's chat template are made by the node.

use std::collections::VecDeque;

use helixflow_proto::v1::ChatTurn;
use ring::digest::{SHA256, digest};

pub(crate) const SYSTEM: &str = "system";
pub(crate) const USER: &str = "user";
pub(crate) const ASSISTANT: &str = "assistant";
pub(crate) const TOOL: &str = "tool";

/// The templates of Mistral's models demand call ids of this many letters and digits.
const CALL_ID_LENGTH: usize = 9;
/// Bounds the work for a result, which nearly always answers the first open call.
const MAX_SEARCHED_CALLS: usize = 256;

/// The tags around the texts that agents add to a running task, in the role of the user.
const REMINDER_TAGS: [[&str; 2]; 3] = [
    ["<system-reminder>", "</system-reminder>"],
    ["<environment_context>", "</environment_context>"],
    ["<subagent_notification>", "</subagent_notification>"],
];

/// Brings the messages into the form that most templates accept.
pub(super) fn repair(turns: &mut Vec<ChatTurn>) {
    // An interrupted response leaves an empty message behind.
    let last = turns.pop();
    turns.retain(|turn| turn.role != ASSISTANT || !turn.content.is_empty() || !turn.tool_calls.is_empty());
    turns.extend(last);
    merge_leading_system_messages(turns);
    append_reminders_to_results(turns);
    link_calls(turns);
}

/// Many templates write only the reasoning after the user's last message, so a reminder as such a message would erase the task's
/// reasoning, and with it most of the cached prompt.
fn append_reminders_to_results(turns: &mut Vec<ChatTurn>) {
    turns.dedup_by(|turn, last| {
        let is_appended = last.role == TOOL
            && turn.role == USER
            && turn.images.is_empty()
            && is_only_reminders(&turn.content);

        if is_appended {
            last.content.extend(["\n\n", &turn.content]);
        }

        is_appended
    });
}

fn is_only_reminders(mut text: &str) -> bool {
    loop {
        let after = |[open, close]: [&str; 2]| text.trim_start().strip_prefix(open)?.split_once(close);
        match REMINDER_TAGS.into_iter().find_map(after) {
            Some((_, rest)) if rest.trim_start().is_empty() => return true,
            Some((_, rest)) => text = rest,
            None => return false,
        }
    }
}

fn merge_leading_system_messages(turns: &mut Vec<ChatTurn>) {
    let count = turns.iter().take_while(|turn| turn.role == SYSTEM).count();
    if count > 1 {
        let texts: Vec<String> =
            turns.drain(..count).map(|turn| turn.content).filter(|text| !text.is_empty()).collect();
        turns.insert(
            0,
            ChatTurn { role: SYSTEM.to_owned(), content: texts.join("\n\n"), ..ChatTurn::default() },
        );
    }
}

/// Gives each call an id that every template accepts, and each result the id and the name of its call.
fn link_calls(turns: &mut [ChatTurn]) {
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
            open.push_back((std::mem::replace(&mut call.id, id.clone()), id, call.name.clone()));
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

/// Derives a call id from any text.
pub(super) fn short_id(text: &str) -> String {
    let hash = digest(&SHA256, text.as_bytes());
    hash.as_ref().iter().take(5).map(|byte| format!("{byte:02x}")).collect::<String>()[..CALL_ID_LENGTH]
        .to_owned()
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::ToolCall;
    use proptest::prelude::{prop, proptest};

    use super::*;

    fn turn(role: &str, content: &str) -> ChatTurn {
        ChatTurn { role: role.to_owned(), content: content.to_owned(), ..ChatTurn::default() }
    }

    #[test]
    fn leading_system_messages_are_merged_and_empty_answers_dropped() {
        let turns = [(SYSTEM, "a"), (SYSTEM, "b"), (USER, "c"), (ASSISTANT, ""), (SYSTEM, "d")];
        let mut turns = turns.map(|(role, content)| turn(role, content)).into();
        repair(&mut turns);
        assert_eq!(turns, [turn(SYSTEM, "a\n\nb"), turn(USER, "c"), turn(SYSTEM, "d")]);
    }

    proptest! {
        #[test]
        fn each_result_keeps_its_call_whatever_the_ids(ids in prop::collection::vec("|[a-z0-9]{9}|call_.{0,30}", 1..5)) {
            let call = |(index, id): (usize, &String)| ToolCall { id: id.clone(), name: format!("tool{index}"), ..ToolCall::default() };
            let calls = ChatTurn { tool_calls: ids.iter().enumerate().map(call).collect(), ..turn(ASSISTANT, "") };
            let results = ids.into_iter().map(|id| ChatTurn { tool_call_id: Some(id), ..turn(TOOL, "") });
            let mut turns = [calls].into_iter().chain(results).collect();
            repair(&mut turns);

            for (call, result) in turns[0].tool_calls.iter().zip(&turns[1..]) {
                assert_eq!(portable_id(&call.id), call.id);
                assert_eq!((result.tool_call_id.as_ref(), result.name.as_ref()), (Some(&call.id), Some(&call.name)));
            }
        }
    }
}
