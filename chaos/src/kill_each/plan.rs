//! Experiment plans as data: which faults are injected in which order and under which load, and the bounds that must hold.

use std::time::Duration;

use helixflow_env::cluster_file::ProcessRecord;

use crate::load::{Prompt, prompts};

/// Prompts of an experiment; each is answered once before any fault, which takes time.
const PROMPTS: usize = 8;
/// Tokens of each answer: long enough that a kill interrupts streams midway.
const TOKENS: u32 = 48;
/// Each request ends within this time. One of 48 tokens takes seconds on two busy cores; this is far more.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);
/// Requests fail only within this time after a kill. The sockets of a killed process close at once; the rest is slack for
/// machines whose cores are all busy.
pub(crate) const FAILURE_WINDOW: Duration = Duration::from_secs(5);
/// A killed process runs again, and all replicas are ready, within this time. It covers the restart with back-off (at most
/// 5 s), loading the model, joining, and the first report to every coordinator.
pub(crate) const RECOVERY_BOUND: Duration = Duration::from_secs(60);

/// An experiment: its faults and its load.
#[derive(Clone, Debug)]
pub struct ExperimentPlan {
    /// The seed of its prompts.
    pub seed: u64,
    /// The number of concurrent clients.
    pub clients: u16,
    /// The prompts that the clients send.
    pub prompts: Vec<Prompt>,
    /// The faults, in order.
    pub steps: Vec<Step>,
}

/// One fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The round, from 1.
    pub round: u16,
    /// The id of the process to kill.
    pub victim: String,
}

/// Plans to kill each process in turn, so often: nodes before coordinators in odd rounds, coordinators first in even ones.
///
/// A killed node ends only the streams that it serves; a killed coordinator ends only the streams of the clients that
/// are connected to it. Everything else continues, and the killed process returns with its identity.
#[must_use]
pub fn kill_each(processes: &[ProcessRecord], rounds: u16, clients: u16, seed: u64) -> ExperimentPlan {
    let steps = |round: u16| {
        let mut ids: Vec<&str> = processes.iter().map(|process| process.id.as_str()).collect();
        // The record lists coordinators first.
        if !round.is_multiple_of(2) {
            ids.reverse();
        }
        ids.into_iter().map(move |id| Step { round, victim: id.to_owned() })
    };

    let prompts = prompts(seed, PROMPTS, TOKENS);
    ExperimentPlan { seed, clients, prompts, steps: (1..=rounds).flat_map(steps).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kill_each::invariants::sample;
    use helixflow_env::cluster_file::ProcessRole;

    #[test]
    fn each_round_kills_every_process_and_the_next_one_in_the_opposite_order() {
        let processes = [
            sample::process("coordinator-1", ProcessRole::Coordinator),
            sample::process("node-1", ProcessRole::Node),
        ];
        let plan = kill_each(&processes, 2, 4, 9);
        let steps: Vec<_> = plan.steps.iter().map(|step| (step.round, step.victim.as_str())).collect();
        assert_eq!(steps, [(1, "node-1"), (1, "coordinator-1"), (2, "coordinator-1"), (2, "node-1")]);
    }
}
