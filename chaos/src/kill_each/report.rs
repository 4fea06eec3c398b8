//! The report of an experiment: one row per fault and the broken invariants, as a table and as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use crate::kill_each::history::{History, Kill};
use crate::kill_each::invariants::{BrokenInvariant, check};
use crate::kill_each::plan::ExperimentPlan;
use crate::load::{RequestOutcome, RequestRecord};

/// An experiment's report. JSON keys are added, never renamed.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The experiment's name.
    pub experiment: &'static str,
    /// The seed of its prompts.
    pub seed: u64,
    /// The number of concurrent clients.
    pub clients: u16,
    /// Planned faults; fewer rows mean that the experiment was aborted.
    pub planned: usize,
    /// The faults, in order.
    pub steps: Vec<FaultRow>,
    /// All requests, including those before the first fault.
    pub requests: usize,
    /// Broken invariants; empty when all hold.
    pub broken: Vec<BrokenInvariant>,
}

/// One fault, with the requests that ended before the next one.
#[derive(Clone, Debug, Serialize)]
pub struct FaultRow {
    /// The round, from 1.
    pub round: u16,
    /// The id of the process that was killed.
    pub killed: String,
    /// Requests that ended.
    pub requests: usize,
    /// Requests that were answered.
    pub ok: usize,
    /// Failed requests, by reason.
    pub failed: BTreeMap<String, usize>,
    /// Time from the kill to the last failed request; null when none failed.
    pub last_failure_ms: Option<u64>,
    /// Time from the kill until the cluster was healthy; null when it did not recover in time.
    pub recovery_ms: Option<u64>,
    /// The longest time between two tokens of a stream.
    pub longest_gap_ms: u64,
}

impl Report {
    /// Checks a history and summarizes it.
    #[must_use]
    pub fn new(plan: &ExperimentPlan, history: &History) -> Self {
        let ends = history.kills.iter().skip(1).map(|kill| kill.at).chain([Duration::MAX]);
        Self {
            experiment: "kill-each",
            seed: plan.seed,
            clients: plan.clients,
            planned: plan.steps.len(),
            steps: history
                .kills
                .iter()
                .zip(ends)
                .map(|(kill, end)| row(kill, end, &history.requests))
                .collect(),
            requests: history.requests.len(),
            broken: check(history),
        }
    }

    /// Whether every invariant holds.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.broken.is_empty()
    }
}

/// Summarizes the requests that ended between a kill and `end`.
fn row(kill: &Kill, end: Duration, requests: &[RequestRecord]) -> FaultRow {
    let mut row = FaultRow {
        round: kill.round,
        killed: kill.victim.id.clone(),
        requests: 0,
        ok: 0,
        failed: BTreeMap::new(),
        last_failure_ms: None,
        recovery_ms: kill.recovery.as_ref().map(|recovery| millis(recovery.at.saturating_sub(kill.at))),
        longest_gap_ms: 0,
    };

    for request in requests.iter().filter(|request| request.end >= kill.at && request.end < end) {
        row.requests += 1;
        row.longest_gap_ms = row.longest_gap_ms.max(millis(request.longest_gap));

        if let RequestOutcome::Answered(_) = request.outcome {
            row.ok += 1;
        } else {
            *row.failed.entry(request.outcome.label().to_owned()).or_default() += 1;
            row.last_failure_ms = row.last_failure_ms.max(Some(millis(request.end.saturating_sub(kill.at))));
        }
    }

    row
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_preset(presets::UTF8_HORIZONTAL_ONLY);
        table.set_header([
            "round",
            "killed",
            "requests",
            "ok",
            "failed",
            "last failure",
            "recovery",
            "longest gap",
        ]);

        let milliseconds = |time: Option<u64>| time.map_or_else(|| "-".to_owned(), |ms| format!("{ms} ms"));
        for row in &self.steps {
            let failed: Vec<String> =
                row.failed.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
            table.add_row([
                row.round.to_string(),
                row.killed.clone(),
                row.requests.to_string(),
                row.ok.to_string(),
                if failed.is_empty() { "-".to_owned() } else { failed.join(", ") },
                milliseconds(row.last_failure_ms),
                milliseconds(row.recovery_ms),
                milliseconds(Some(row.longest_gap_ms)),
            ]);
        }

        for column in [0, 2, 3, 5, 6, 7] {
            if let Some(column) = table.column_mut(column) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }

        writeln!(f, "{table}")?;
        writeln!(
            f,
            "{} of {} faults, {} requests, seed {}",
            self.steps.len(),
            self.planned,
            self.requests,
            self.seed
        )?;

        if self.holds() {
            return writeln!(f, "every invariant held");
        }

        writeln!(f, "{} invariants broken:", self.broken.len())?;
        self.broken.iter().try_for_each(|broken| writeln!(f, "  {broken}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kill_each::invariants::sample;
    use crate::kill_each::plan::kill_each;

    #[test]
    fn a_report_counts_what_followed_each_fault() {
        let mut history = sample::healthy();
        let mut failed = history.requests[0].clone();
        failed.outcome =
            RequestOutcome::ConnectionLost { endpoint: sample::ADDRESS.to_owned(), response_started: true };
        history.requests.push(failed);

        let plan = kill_each(&[history.kills[0].victim.clone()], 1, 1, 1);
        let report = Report::new(&plan, &history);
        let row = &report.steps[0];
        assert_eq!((row.requests, row.ok, row.failed["CONNECTION_LOST"]), (2, 1, 1));
        assert_eq!((row.recovery_ms, row.last_failure_ms, row.longest_gap_ms), (Some(2000), Some(1000), 20));
        assert!(!report.holds(), "a node's death breaks no connection of a client");
        assert!(report.to_string().contains("1 CONNECTION_LOST"));
    }
}
