//! Repairs the messages of a conversation. Clients send the whole history with each request, so a message that is rejected
//! once would block its conversation for good.
//!
//! The repairs that depend on the model are made by the node. No repair may change the messages of an earlier turn when the
//! conversation goes on, since that would throw away its cached prompt.

use helixflow_proto::v1::ChatTurn;

use super::results::pair_calls_with_results;

pub(crate) const SYSTEM: &str = "system";
pub(crate) const USER: &str = "user";
pub(crate) const ASSISTANT: &str = "assistant";
pub(crate) const TOOL: &str = "tool";
/// The newer name of the system role, which templates do not know.
pub(crate) const DEVELOPER: &str = "developer";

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

    for turn in turns.iter_mut().filter(|turn| turn.role == DEVELOPER) {
        SYSTEM.clone_into(&mut turn.role);
    }
    merge_leading_system_messages(turns);

    // A reminder must go to the result of the last call, and not to the result that happened to come last.
    pair_calls_with_results(turns);
    append_reminders_to_results(turns);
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

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::ToolCall;
    use proptest::prelude::{Just, Strategy, prop_oneof, proptest};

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

    /// Returns a turn of parallel calls whose results come in this order, with a reminder after so many of them.
    fn parallel_calls(order: &[usize], reminder_after: usize) -> Vec<ChatTurn> {
        let id = |number: usize| format!("toolu_{number}");
        let call = |number| ToolCall { id: id(number), name: format!("tool{number}"), ..ToolCall::default() };
        let result = |number: &usize| ChatTurn {
            tool_call_id: Some(id(*number)),
            ..turn(TOOL, &format!("text {number}"))
        };

        let mut replies: Vec<ChatTurn> = order.iter().map(result).collect();
        let reminder = turn(USER, "<system-reminder>Be brief.</system-reminder>");
        replies.insert(reminder_after.min(order.len()), reminder);

        let calls = ChatTurn { tool_calls: (0..order.len()).map(call).collect(), ..turn(ASSISTANT, "") };
        [vec![turn(USER, "Read them."), calls], replies].concat()
    }

    fn repaired(mut turns: Vec<ChatTurn>) -> Vec<ChatTurn> {
        repair(&mut turns);
        turns
    }

    fn any_order() -> impl Strategy<Value = Vec<usize>> {
        prop_oneof![9 => 1..8_usize, 1 => Just(300)]
            .prop_flat_map(|count| Just(Vec::from_iter(0..count)).prop_shuffle())
    }

    proptest! {
        #[test]
        fn every_order_of_results_gives_the_same_messages(order in any_order(), reminder_after in 0..9_usize) {
            let in_order = Vec::from_iter(0..order.len());
            let turns = repaired(parallel_calls(&order, reminder_after));

            assert_eq!(turns, repaired(parallel_calls(&in_order, order.len())));
            for (number, result) in turns[2..].iter().enumerate() {
                assert_eq!(result.content.lines().next(), Some(format!("text {number}").as_str()));
            }
        }

        #[test]
        fn a_later_turn_leaves_the_earlier_messages_as_they_were(first in any_order(), second in any_order()) {
            let earlier = parallel_calls(&first, 1);
            let later = [&earlier[..], &parallel_calls(&second, 1)[1..]].concat();

            assert!(repaired(later).starts_with(&repaired(earlier)));
        }
    }
}
