//! The study of the busiest hour: more and more people with coding agents on one simulated fleet.

use std::time::Duration;

use helixflow_model::InvalidName;
use helixflow_simulator::{AgentCrowd, AgentFleet, AgentOutcome, serve_agents};
pub use helixflow_simulator::{RecordedRequest, synthetic_conversations};
use serde::{Deserialize, Serialize};

use crate::parallel::run_parallel;

/// The most blocks of a prompt: more than any model takes, so a larger number is a mistake.
const MAX_BLOCKS: u32 = 160_000;
/// The number of people for whom each row forecasts the prefill ratio.
pub const FORECAST_USERS: u32 = 112;

const PLAIN: AgentFleet = AgentFleet::MINIMAX;
const ROWS: [Row; 12] = [
    Row::new(28, "GPUs", PLAIN),
    Row::new(64, "GPUs", PLAIN),
    Row::new(80, "GPUs", PLAIN),
    Row::new(96, "GPUs", PLAIN),
    Row::new(112, "GPUs", PLAIN),
    Row::new(160, "GPUs", PLAIN),
    Row::new(64, "FP8", PLAIN.with_fp8_cache()),
    Row::new(112, "FP8", PLAIN.with_fp8_cache()),
    Row::new(112, "host tier", PLAIN.with_host_tier()),
    Row::new(160, "host tier", PLAIN.with_host_tier()),
    Row { has_breaks: true, ..Row::new(160, "GPUs", PLAIN) },
    Row { has_breaks: true, ..Row::new(160, "host tier", PLAIN.with_host_tier()) },
];

#[derive(Clone, Copy)]
struct Row {
    users: u32,
    cache: &'static str,
    fleet: AgentFleet,
    has_breaks: bool,
}

impl Row {
    const fn new(users: u32, cache: &'static str, fleet: AgentFleet) -> Self {
        Self { users, cache, fleet, has_breaks: false }
    }

    const fn crowd(self, seed: u64) -> AgentCrowd {
        let crowd = AgentCrowd::of(self.users, seed);
        if self.has_breaks { crowd.with_breaks() } else { crowd }
    }
}

/// The results of one crowd on one fleet, as means of all seeds. Times are in seconds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CrowdResults {
    /// The number of people.
    pub users: u32,
    /// The kind of the replicas' caches.
    pub cache: &'static str,
    /// The limit to which pauses are cut.
    pub longest_pause: u64,
    /// The measured time.
    pub seconds: u64,
    /// The requests that were answered in that time.
    pub answers: f64,
    /// The computed prompt tokens, divided by the new ones.
    pub prefill_ratio: f64,
    /// The median time to first token.
    pub ttft_p50: f64,
    /// The 95th percentile of that time.
    pub ttft_p95: f64,
    /// The longest wait for a first token.
    pub longest_wait: f64,
    /// The people who still waited a minute after the end.
    pub unanswered: f64,
    /// The people who fit, by the forecast from this row's traffic.
    pub forecast_people: f64,
    /// The prefill ratio that the forecast gives for [`FORECAST_USERS`] people.
    pub forecast_ratio: f64,
}

/// A file of conversations that cannot be simulated.
#[derive(Debug, thiserror::Error)]
pub enum InvalidConversations {
    /// A line is not a conversation.
    #[error(
        "line {line} is not a conversation: {problem}; each line needs requests with a pause, a parent, and the kept blocks, new blocks \
         and output tokens, as in {{\"requests\": [[0, -1, 0, 300, 50], [6.5, 0, 300, 20, 80]]}}"
    )]
    Line {
        /// The line's number, from 1.
        line: usize,
        /// The reason.
        problem: String,
    },
    /// The file has no conversation.
    #[error("the file is empty: give one with a conversation on each line")]
    Empty,
}

/// A line of the file. Other fields are ignored.
#[derive(Deserialize)]
struct Line {
    requests: Vec<(f64, i64, u32, u32, u32)>,
}

/// Reads conversations in the JSON Lines format of `make bench-agents`.
///
/// # Errors
/// When a line is not a conversation, or there is none.
pub fn read_conversations(bytes: &[u8]) -> Result<Vec<Vec<RecordedRequest>>, InvalidConversations> {
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    let mut conversations = Vec::new();

    for (line, text) in (1..).zip(bytes.split(|byte| *byte == b'\n')) {
        if !text.trim_ascii().is_empty() {
            conversations
                .push(read_line(text).map_err(|problem| InvalidConversations::Line { line, problem })?);
        }
    }

    conversations.retain(|requests| !requests.is_empty());
    if conversations.is_empty() { Err(InvalidConversations::Empty) } else { Ok(conversations) }
}

fn read_line(text: &[u8]) -> Result<Vec<RecordedRequest>, String> {
    let Line { requests } = serde_json::from_slice(text).map_err(|error| error.to_string())?;

    let read = |(pause, parent, kept_blocks, new_blocks, output_tokens): (f64, i64, u32, u32, u32)| {
        if kept_blocks.saturating_add(new_blocks) > MAX_BLOCKS {
            return Err(format!("a prompt has more than {MAX_BLOCKS} blocks"));
        }

        let pause =
            Duration::try_from_secs_f64(pause).map_err(|_| format!("{pause} is no length of a pause"))?;
        Ok(RecordedRequest { pause, parent: parent.try_into().ok(), kept_blocks, new_blocks, output_tokens })
    };
    requests.into_iter().map(read).collect()
}

/// Runs each row with the seeds from 0. `on_done` gets the number of finished runs, and that of all.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn agents_study(
    conversations: &[Vec<RecordedRequest>],
    seeds: u16,
    threads: usize,
    on_done: &mut dyn FnMut(usize, usize),
) -> Result<Vec<CrowdResults>, InvalidName> {
    let seeds = seeds.max(1);
    let jobs: Vec<(Row, u16)> = ROWS.iter().flat_map(|row| (0..seeds).map(|seed| (*row, seed))).collect();
    let run = |(row, seed): &(Row, u16)| serve_agents(conversations, row.crowd((*seed).into()), row.fleet);

    let mut done = 0;
    let mut count = |_: &(Row, u16)| {
        done += 1;
        on_done(done, jobs.len());
    };
    let outcomes =
        run_parallel(&jobs, threads, run, &mut count).into_iter().collect::<Result<Vec<_>, _>>()?;

    Ok(ROWS
        .iter()
        .zip(outcomes.chunks(seeds.into()))
        .map(|(row, outcomes)| summarize(*row, outcomes))
        .collect())
}

fn summarize(row: Row, outcomes: &[AgentOutcome]) -> CrowdResults {
    let mean = |figure: &dyn Fn(&AgentOutcome) -> f64| {
        outcomes.iter().map(figure).sum::<f64>() / outcomes.len() as f64
    };
    let wait = |percent| mean(&|outcome| outcome.wait_percentile(percent).as_secs_f64());

    let crowd = row.crowd(0);
    let capacity = row.fleet.capacity();

    CrowdResults {
        users: row.users,
        cache: row.cache,
        longest_pause: crowd.longest_pause.as_secs(),
        seconds: crowd.measured.as_secs(),
        answers: mean(&|outcome| outcome.answers.into()),
        prefill_ratio: mean(&|outcome| outcome.prefill_ratio),
        ttft_p50: wait(50),
        ttft_p95: wait(95),
        longest_wait: wait(100),
        unanswered: mean(&|outcome| outcome.unanswered.into()),
        forecast_people: mean(&|outcome| outcome.observed.people_that_fit(capacity)),
        forecast_ratio: mean(&|AgentOutcome { observed, .. }| {
            observed.work(capacity, observed.growth_to(FORECAST_USERS.into())).ratio()
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_with_a_byte_order_mark_and_blank_lines() {
        let file = "\u{feff}{\"id\": 1, \"requests\": [[0, -1, 0, 300, 50], [6.5, 0, 300, 20, 80]]}\r\n\r\n";
        let conversations = read_conversations(file.as_bytes()).unwrap();

        let parents: Vec<_> = conversations[0].iter().map(|request| request.parent).collect();
        assert_eq!(parents, [None, Some(0)]);
    }

    #[test]
    fn a_wrong_line_is_named() {
        for line in
            ["{}", r#"{"requests": [[-1, -1, 0, 3, 5]]}"#, r#"{"requests": [[0, -1, 0, 4000000000, 5]]}"#]
        {
            let error = read_conversations(format!("\n{line}").as_bytes()).unwrap_err();
            assert!(error.to_string().starts_with("line 2 is not a conversation"), "{error}");
        }
    }
}
