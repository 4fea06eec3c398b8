//! Reads a trace in Mooncake's format, and chains its requests into conversations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use super::workload::{LONGEST_PAUSE, Part, Turn, Turns, tokens_of, usable};

/// Spreads the number of a repetition over the bits of an id.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// Why a file is not a trace.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    /// A line is not a request.
    #[error(
        "line {line}: {problem}; each line needs `input_length`, `output_length` and `hash_ids`, as in Mooncake's traces"
    )]
    Line {
        /// The line number.
        line: usize,
        /// The reason why the line was refused.
        problem: String,
    },
    /// The file has no requests.
    #[error("it has no requests")]
    Empty,
}

/// One line. `session_id` and `delay` are AIPerf's additions. Times are in milliseconds.
#[derive(Deserialize)]
struct Row {
    #[serde(default)]
    timestamp: f64,
    input_length: u32,
    output_length: u32,
    hash_ids: Vec<u64>,
    session_id: Option<Value>,
    delay: Option<f64>,
}

/// The conversations of a trace.
#[derive(Clone, Debug)]
pub struct AgentTrace(Arc<[Vec<Turn>]>);

impl AgentTrace {
    /// Parses JSON Lines.
    ///
    /// # Errors
    /// When a line is not a request, or there is none.
    pub fn parse(text: &str) -> Result<Self, TraceError> {
        let parse = |(line, text): (usize, &str)| match serde_json::from_str::<Row>(text) {
            Ok(row) if row.hash_ids.is_empty() => {
                Err(TraceError::Line { line, problem: "`hash_ids` is empty".to_owned() })
            }
            row => row.map_err(|error| TraceError::Line {
                line,
                problem: error.to_string().replace(" line 1", ""),
            }),
        };

        let lines = (1..).zip(text.lines()).filter(|(_, text)| !text.trim().is_empty());
        let mut rows = lines.map(parse).collect::<Result<Vec<Row>, _>>()?;
        rows.sort_by(|left, right| left.timestamp.total_cmp(&right.timestamp));

        // Only the last block of a prompt is not full, and the format does not name the size of a block.
        let sizes = rows.iter().map(|row| row.input_length.div_ceil(row.hash_ids.len() as u32));
        let block = sizes.max().ok_or(TraceError::Empty)?.checked_next_power_of_two().unwrap_or(u32::MAX);
        Ok(Self(chain(&rows, block).into()))
    }

    /// Returns the number of requests.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.0.iter().map(Vec::len).sum()
    }

    /// Leaves out the requests that exceed a context.
    pub(super) fn within(&self, context: u32) -> Self {
        let fits =
            |turn: &&Turn| tokens_of(&turn.prompt).saturating_add(turn.answer_tokens) <= usable(context);
        let all = self.0.iter().map(|turns| turns.iter().filter(fits).cloned().collect::<Vec<_>>());
        Self(all.filter(|turns| !turns.is_empty()).collect())
    }

    /// Returns the requests of one of several agents, which divide the conversations among them. A repetition of the trace has other texts.
    pub(super) fn turns(&self, agent: u32, agents: u32) -> Turns {
        let all = Arc::clone(&self.0);
        Box::new((agent as usize..).step_by(agents as usize).flat_map(move |number| {
            let mut turns = all[number % all.len()].clone();
            let salt = ((number / all.len()) as u64).wrapping_mul(SPREAD);
            turns.iter_mut().flat_map(|turn| &mut turn.prompt).for_each(|part| part.id ^= salt);
            turns
        }))
    }
}

/// A request continues the conversation that its `session_id` names, or else the one whose last prompt it repeats. The last block of that prompt was
/// not full, so it has another id by now. One common block is only a system prompt.
fn chain(rows: &[Row], block: u32) -> Vec<Vec<Turn>> {
    let mut conversations = Vec::<Vec<Turn>>::new();
    let mut pauses = Vec::new();
    let mut by_id = BTreeMap::new();
    let mut ends = BTreeMap::new();
    for row in rows {
        let ids = &row.hash_ids[..];
        let conversation_id = row.session_id.as_ref().map(Value::to_string);
        let known = match &conversation_id {
            Some(conversation_id) => by_id.get(conversation_id).copied(),
            None => (2..=ids.len()).rev().find_map(|length| ends.remove(&ids[..length])),
        };

        let (index, before) = known.unwrap_or_else(|| {
            conversations.push(Vec::new());
            (conversations.len() - 1, row.timestamp)
        });
        let seconds = row.delay.unwrap_or(row.timestamp - before) / 1000.0;
        let pause = Duration::from_secs_f64(seconds.clamp(0.0, LONGEST_PAUSE.as_secs_f64()));
        pauses.extend(known.map(|_| pause));

        let part = |(position, id): (u32, &u64)| Part {
            id: *id,
            tokens: row.input_length.saturating_sub(position.saturating_mul(block)).min(block),
        };
        conversations[index].push(Turn {
            pause,
            prompt: (0..).zip(ids).map(part).collect(),
            answer_tokens: row.output_length.max(1),
        });

        match conversation_id {
            Some(conversation_id) => by_id.insert(conversation_id, (index, row.timestamp)),
            None => ends.insert(&ids[..ids.len() - 1], (index, row.timestamp)),
        };
    }

    pauses.sort_unstable();
    let usual = pauses.get(pauses.len() / 2).copied().unwrap_or_default();
    conversations.iter_mut().flat_map(|turns| turns.first_mut()).for_each(|first| first.pause = usual);
    conversations
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = r#"{"timestamp": 0, "input_length": 1100, "output_length": 5, "hash_ids": [0, 1, 2]}
        {"timestamp": 9000, "input_length": 2048, "output_length": 0, "hash_ids": [0, 1, 4, 5]}

        {"timestamp": 10, "input_length": 700, "output_length": 5, "hash_ids": [0, 3]}
        {"timestamp": 20, "input_length": 600, "output_length": 5, "hash_ids": [0, 6], "session_id": "a"}
        {"timestamp": 30, "input_length": 100, "output_length": 5, "hash_ids": [7], "session_id": "a", "delay": 1e9}"#;

    fn sizes(turns: Turns, count: usize) -> Vec<(u32, u64)> {
        turns.take(count).map(|turn| (tokens_of(&turn.prompt), turn.pause.as_secs())).collect()
    }

    #[test]
    fn requests_are_chained_by_their_blocks_or_their_session() {
        let trace = AgentTrace::parse(TRACE).unwrap();
        assert_eq!(sizes(trace.turns(0, 2), 5), [(1100, 300), (2048, 9), (600, 300), (100, 300), (700, 300)]);
        assert_eq!((trace.requests(), trace.within(2048).requests()), (5, 4));
        let first = |agent| trace.turns(agent, 4).next().unwrap().prompt[0];
        assert!(first(0) == first(1) && first(0) != first(3));
    }

    #[test]
    fn a_line_that_is_no_request_is_named() {
        for (text, problem) in [
            ("\n\n", "no requests"),
            ("\n{\"input_length\": 1, \"output_length\": 1}", "line 2: missing field `hash_ids`"),
            ("{\"input_length\": 1, \"output_length\": 1, \"hash_ids\": []}", "line 1: `hash_ids` is empty"),
            ("timestamp,input_length", "line 1"),
        ] {
            let error = AgentTrace::parse(text).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
    }
}
