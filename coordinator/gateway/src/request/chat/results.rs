//! Pairs the tool calls of a conversation with their results. Pure.
//!
//! The templates of Qwen and MiniMax write no call ids, so their models pair calls and results by position. Claude Code sends results in
//! the order in which the tools finish. After a read of the files a and b, the model would take the text of b for that of a.

use std::collections::{BTreeMap, VecDeque};

use helixflow_proto::v1::ChatTurn;
use ring::digest::{SHA256, digest};

use super::history::{ASSISTANT, TOOL};

/// The templates of Mistral's models demand call ids of this many letters and digits.
const CALL_ID_LENGTH: usize = 9;
/// Keeps the place of a call that the client has not answered.
const NO_RESULT: &str = "[no result]";

/// Puts the results of each message's calls right after it, in the order of the calls. Gives each call an id that every template accepts,
/// and each result the id and the name of its call.
pub(super) fn pair_calls_with_results(turns: &mut Vec<ChatTurn>) {
    let mut rest = std::mem::take(turns).into_iter().peekable();
    turns.reserve(rest.len());

    // The tool of each call so far, for a result that comes after a later answer.
    let mut tool_names = BTreeMap::new();

    while rest.peek().is_some() {
        let answers = Vec::from_iter(std::iter::from_fn(|| rest.next_if(|turn| turn.role == ASSISTANT)));
        let mut round = Round::new(answers, turns.len());
        tool_names.extend(round.tool_names());

        while let Some(reply) = rest.next_if(|turn| turn.role != ASSISTANT) {
            round.add(reply, &tool_names);
        }

        round.finish(turns);
    }
}

/// Consecutive messages of the assistant, and the messages up to its next one.
struct Round {
    answers: Vec<ChatTurn>,
    /// The result of each call of the answers.
    results: Vec<Option<ChatTurn>>,
    /// The positions in `results` by the client's ids. Some clients give several calls the same id.
    positions: BTreeMap<String, VecDeque<usize>>,
    /// No result before this position is missing.
    first_open: usize,
    /// The other messages, with the results that belong to none of the calls.
    others: Vec<ChatTurn>,
}

impl Round {
    /// `start` is the position of the first answer in the conversation.
    fn new(mut answers: Vec<ChatTurn>, start: usize) -> Self {
        let mut positions = BTreeMap::<String, VecDeque<usize>>::new();
        let mut results = Vec::new();

        for (position, answer) in (start..).zip(&mut answers) {
            for (index, call) in answer.tool_calls.iter_mut().enumerate() {
                let id = if call.id.is_empty() {
                    short_id(&format!("{position}/{index}"))
                } else {
                    portable_id(&call.id)
                };
                let given = std::mem::replace(&mut call.id, id);

                positions.entry(given).or_default().push_back(results.len());
                results.push(None);
            }
        }

        Self { answers, results, positions, first_open: 0, others: Vec::new() }
    }

    fn tool_names(&self) -> impl Iterator<Item = (String, String)> {
        let calls = self.answers.iter().flat_map(|answer| &answer.tool_calls);
        calls.map(|call| (call.id.clone(), call.name.clone()))
    }

    fn add(&mut self, mut reply: ChatTurn, tool_names: &BTreeMap<String, String>) {
        if reply.role != TOOL {
            return self.others.push(reply);
        }

        if let Some(position) = self.open_call(reply.tool_call_id()) {
            self.results[position] = Some(reply);
            return;
        }

        reply.tool_call_id = reply.tool_call_id.as_deref().map(portable_id);
        reply.name = reply.name.take().or_else(|| tool_names.get(reply.tool_call_id()).cloned());
        self.others.push(reply);
    }

    /// Returns the position of the first call with this id that has no result. A result without an id answers any call.
    fn open_call(&mut self, id: &str) -> Option<usize> {
        if id.is_empty() {
            self.first_open += self.results[self.first_open..].iter().position(Option::is_none)?;
            return Some(self.first_open);
        }

        let positions = self.positions.get_mut(id)?;
        std::iter::from_fn(|| positions.pop_front()).find(|position| self.results[*position].is_none())
    }

    fn finish(self, turns: &mut Vec<ChatTurn>) {
        // If no id matches, the client has changed them all, and the order is the only clue that is left.
        let has_matches = self.results.iter().any(Option::is_some);
        let has_strays = has_matches && self.others.iter().any(|turn| turn.role == TOOL);

        let mut results = self.results.into_iter();
        let mut due = Vec::new();
        for answer in self.answers {
            // The results of the last calls stay behind a text that follows those calls, so that the model has the next turn.
            if !answer.tool_calls.is_empty() {
                turns.append(&mut due);
                due = in_order(&answer, results.by_ref().take(answer.tool_calls.len()).collect(), has_strays);
            }
            turns.push(answer);
        }

        turns.append(&mut due);
        turns.extend(self.others);
    }
}

/// Returns the results of a message's calls. A missing one is filled in if another result would move up into its place.
fn in_order(answer: &ChatTurn, mut results: Vec<Option<ChatTurn>>, has_strays: bool) -> Vec<ChatTurn> {
    while !has_strays && results.last().is_some_and(Option::is_none) {
        results.pop();
    }

    let missing = || ChatTurn { role: TOOL.to_owned(), content: NO_RESULT.to_owned(), ..ChatTurn::default() };
    let mut ordered = Vec::with_capacity(results.len());
    for (result, call) in results.into_iter().zip(&answer.tool_calls) {
        let mut result = result.unwrap_or_else(missing);
        result.tool_call_id = Some(call.id.clone());
        result.name.get_or_insert_with(|| call.name.clone());
        ordered.push(result);
    }

    ordered
}

fn portable_id(id: &str) -> String {
    let is_portable = id.len() == CALL_ID_LENGTH && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if is_portable { id.to_owned() } else { short_id(id) }
}

/// Derives a call id from any text.
pub(super) fn short_id(text: &str) -> String {
    let hash = digest(&SHA256, text.as_bytes());
    let mut id: String = hash.as_ref().iter().take(5).map(|byte| format!("{byte:02x}")).collect();
    id.truncate(CALL_ID_LENGTH);
    id
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::ToolCall;
    use proptest::prelude::{prop, proptest};

    use super::*;

    /// Returns a message of the assistant that calls the tools with these names, which are also the ids of the calls.
    fn calls(names: &[&str]) -> ChatTurn {
        let call = |name: &&str| ToolCall {
            id: (*name).to_owned(),
            name: (*name).to_owned(),
            ..ToolCall::default()
        };
        ChatTurn {
            role: ASSISTANT.to_owned(),
            tool_calls: names.iter().map(call).collect(),
            ..ChatTurn::default()
        }
    }

    fn result(id: &str) -> ChatTurn {
        ChatTurn {
            role: TOOL.to_owned(),
            content: id.to_owned(),
            tool_call_id: Some(id.to_owned()),
            ..ChatTurn::default()
        }
    }

    /// Returns the text of each result, and `answer` for each message of the assistant.
    fn paired(mut turns: Vec<ChatTurn>) -> String {
        pair_calls_with_results(&mut turns);

        let texts = turns.iter().map(|turn| if turn.role == ASSISTANT { "answer" } else { &turn.content });
        Vec::from_iter(texts).join(", ")
    }

    #[test]
    fn no_result_takes_the_place_of_a_missing_one() {
        assert_eq!(paired(vec![calls(&["a", "b", "c"]), result("b")]), "answer, [no result], b");
        assert_eq!(paired(vec![calls(&["a", "b"]), result("x"), result("a")]), "answer, a, [no result], x");
        assert_eq!(
            paired(vec![calls(&["a", "b"]), result("a"), result("a"), result("b")]),
            "answer, a, b, a"
        );
    }

    #[test]
    fn results_whose_ids_are_all_unknown_keep_their_order() {
        assert_eq!(paired(vec![calls(&["a", "b"]), result("y"), result("x")]), "answer, y, x");
    }

    #[test]
    fn calls_in_consecutive_messages_are_each_followed_by_their_results() {
        let turns = vec![calls(&["a"]), calls(&["b"]), calls(&[]), result("b"), result("a")];
        assert_eq!(paired(turns), "answer, a, answer, answer, b");
    }

    #[test]
    fn a_result_after_a_later_answer_stays_there_with_the_name_of_its_tool() {
        let mut turns = vec![calls(&["a", "b"]), result("a"), calls(&[]), result("b")];
        pair_calls_with_results(&mut turns);

        assert_eq!(turns[3].name(), "b");
        assert_eq!(turns[3].tool_call_id(), turns[0].tool_calls[1].id);
    }

    proptest! {
        #[test]
        fn each_result_keeps_its_call_whatever_the_ids(ids in prop::collection::vec("|same|[a-z0-9]{9}|call_.{0,30}", 1..5)) {
            let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
            let mut turns = vec![calls(&ids)];
            turns.extend(ids.iter().copied().map(result));
            pair_calls_with_results(&mut turns);

            assert_eq!(turns.len(), 1 + ids.len());
            for (call, result) in turns[0].tool_calls.iter().zip(&turns[1..]) {
                assert_eq!(portable_id(&call.id), call.id);
                assert_eq!(result.tool_call_id(), call.id);
                assert_eq!(result.content, call.name);
            }
        }
    }
}
