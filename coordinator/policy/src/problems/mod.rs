//! The one list of a cluster's problems, and the decisions about whom to tell of them.
//!
//! For example, the only engine of a model crashes at 03:10. Its node reports the crash, and [`find_problems`] lists `EngineCrashed`
//! and `ModelUnavailable` at once, which `status` shows. The leader's [`ProblemMonitor`] enters the crash into the
//! [log](crate::state::ProblemLog) at once, and the outage a minute later. Each entry becomes an event, and a message to each
//! webhook. The engine is ready again at 03:40, and a minute later the log and the webhooks learn that the outage has ended.
//!
//! ```text
//! kind           the names of problems           inputs     what a coordinator knows
//! problem        one problem                     history    what it remembers of the models
//! coordinators   rules for Raft, disks, backups  replicas   the standing of each replica
//! certificates   rules for their dates           monitor    since when a problem lasts, and when it is told
//! clocks         rules for wrong clocks
//! recovery       rules for restored clusters
//! nodes          rules for nodes and regions
//! gpus           rules for failed and suspect GPUs
//! availability   rules for outages and stalls
//! deployments    rules for recorded failures
//! verdicts       rules for wrong or slow replicas
//! caches         rules for KV caches
//! capacity       the rule for crowded models
//! settings       advice on changed settings
//! ```

mod availability;
mod caches;
mod capacity;
mod certificates;
mod clocks;
mod contexts;
mod coordinators;
mod deployments;
mod gpus;
mod history;
mod inputs;
mod kind;
mod monitor;
mod nodes;
mod problem;
mod recovery;
mod replicas;
mod settings;
mod verdicts;

use std::cmp::Reverse;
use std::collections::BTreeMap;

pub use certificates::certificate_problem;
pub use clocks::{CLOCK_TOLERANCE, agreed_time};
pub use history::FleetHistory;
pub use inputs::{CoordinatorHealth, DuplicateClaim, GroupContact, ProblemInputs, QUORUM_TIMEOUT};
pub use kind::ProblemKind;
pub use monitor::{LogScope, LogUpdate, ProblemMonitor};
pub use problem::{ClusterProblem, ProblemSeverity};

/// The most problems of one kind that are listed one by one.
const MAX_LISTED: usize = 16;

/// Returns all problems that a coordinator knows of, the most severe first.
pub fn find_problems(inputs: &ProblemInputs<'_>, history: &FleetHistory) -> Vec<ClusterProblem> {
    let mut problems = [
        coordinators::problems(inputs),
        certificates::problems(inputs),
        clocks::problems(inputs),
        recovery::problems(inputs),
        nodes::problems(inputs),
        gpus::problems(inputs),
        availability::problems(inputs, history),
        deployments::problems(inputs),
        verdicts::problems(inputs),
        caches::problems(inputs),
        capacity::problems(inputs),
        settings::problems(inputs),
        contexts::problems(inputs),
    ]
    .concat();

    for problem in &mut problems {
        problem.since = problem.since.min(inputs.wall_clock);
    }

    problems.sort_by_key(|problem| Reverse(problem.severity));
    summarize_excess(problems)
}

/// Replaces the excess of each kind by one problem that counts it, so that a large cluster's list stays short.
fn summarize_excess(problems: Vec<ClusterProblem>) -> Vec<ClusterProblem> {
    let mut totals: BTreeMap<String, usize> = BTreeMap::new();
    for problem in &problems {
        *totals.entry(problem.name.clone()).or_default() += 1;
    }

    let mut listed = Vec::new();
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for problem in problems {
        let count = counts.entry(problem.name.clone()).or_default();
        *count += 1;

        if *count <= MAX_LISTED {
            listed.push(problem);
        } else if *count == MAX_LISTED + 1 {
            let excess = totals[&problem.name] - MAX_LISTED;
            listed.push(ClusterProblem {
                subject: "others".to_owned(),
                cause: format!("there are {excess} more problems of the kind {}", problem.name),
                next_step: "mend those that are listed first".to_owned(),
                count: 1,
                model: None,
                node: None,
                ..problem
            });
        }
    }

    listed
}
