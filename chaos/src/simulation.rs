//! Deterministic simulation testing: a whole cluster in one thread and in simulated time, with three regions of coordinators
//! and nodes, under faults generated from a seed.
//!
//! Coordinators are the product's, from Raft to the gateway; nodes are its actors, with stand-ins for GPUs and the engine.
//! Network, disks, clocks and random numbers are simulated, so a seed repeats its run. Runner, recorder and checks are those of
//! [experiments](crate::experiment); in addition, the replicated state, the use of GPUs and handovers are checked, and a panic fails
//! its seed.
//!
//! ```text
//! schedule   draws the experiment        machine   starts a process again whenever it ends
//! cluster    the testbed                 crash     cuts a process off from its network and disk
//! node       the actors of a node        states    checks the replicated state
//! panics     notices them in any task    gpus      engines that are slow to leave their GPUs
//! handovers  agents, and their checks    member    a member of a group
//! webhooks   a chat and a monitor        health    an engine's faults, and its health check
//! ```

mod cluster;
mod crash;
mod engine;
mod gpus;
mod handovers;
mod health;
mod machine;
mod member;
mod node;
#[cfg(test)]
mod notification_tests;
mod panics;
#[cfg(test)]
mod real_size;
mod schedule;
mod states;
#[cfg(test)]
mod tests;
mod webhooks;

use std::collections::BTreeMap;
use std::sync::mpsc::channel;
use std::time::Duration;

use serde::Serialize;
use tokio::runtime::{Builder, RngSeed, Runtime};
use tokio::time::timeout;

use crate::experiment::{self, Experiment, Measure, RunResult};
use crate::parallel::run_parallel;
use crate::{ChaosError, ExperimentProgress};
use cluster::SimulatedCluster;

/// The measures that are added up over all runs.
const COUNTS: [Measure; 9] = [
    Measure::AnsweredRequests,
    Measure::FailedRequests,
    Measure::ContinuedStreams,
    Measure::AcknowledgedWrites,
    Measure::FailedWrites,
    Measure::Elections,
    Measure::Restarts,
    Measure::FailedRegions,
    Measure::PlacedReplicas,
];

/// A mistake that is built in on purpose, to show that the checks find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlantedBug {
    /// A replica continues a stream without regard to its earlier tokens.
    WrongContinuation,
    /// A process that has ended is not started again.
    NoRestart,
    /// Nodes offer twice the memory that they have, for a model that needs it.
    OverstatedMemory,
    /// A node that was cut off accepts no desired state again, and so keeps its removed replica.
    IgnoredRemoval,
    /// The tenant's regions are forgotten when a fault begins.
    ForgottenRestriction,
    /// The coordinator that is to be replaced is never removed.
    StuckReplacement,
    /// An engine starts without waiting for the previous owner of its GPUs to exit.
    NoGpuLease,
    /// A node gives a handover the whole time of its drain.
    LongHandover,
    /// A replica is given up as soon as its node is lost.
    SilenceRemovesReplica,
    /// A group ends after ten seconds without a heartbeat.
    SilenceEndsGroup,
    /// An engine ends with its node's process.
    RestartKillsEngines,
    /// One failed probe stops an engine.
    OneProbeKills,
    /// A gateway holds no request while a replica is silent.
    NoWaitInGaps,
    /// A restored cluster hands out the ids of lost replicas again, and a node takes a replica for the one that it knows by that id.
    ReusedIds,
    /// The coordinators of the earlier incarnation ignore a recovery for as long as they have a quorum.
    #[cfg(test)]
    MajorityIgnoresRecovery,
}

/// What has happened in all simulated hours. JSON keys are added, never renamed.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct SimulationSummary {
    /// The simulated time.
    pub hours: f64,
    /// The number of faults.
    pub faults: usize,
    /// The number of replicated states that were checked.
    pub checked_states: usize,
    /// The sums of some measures.
    pub counts: BTreeMap<Measure, f64>,
    /// What went wrong, by seed and by invariant.
    pub failures: BTreeMap<u64, BTreeMap<String, String>>,
}

/// Simulates a new cluster for each hour, with the seeds from `first_seed` on. `on_failure` gets a line for each failure as soon as its hour ends.
pub fn simulate(
    first_seed: u64,
    hours: f64,
    on_progress: &mut dyn FnMut(ExperimentProgress),
    on_failure: &mut dyn FnMut(String),
) -> SimulationSummary {
    simulate_all(first_seed, hours, None, on_progress, on_failure)
}

fn simulate_all(
    first_seed: u64,
    hours: f64,
    bug: Option<PlantedBug>,
    on_progress: &mut dyn FnMut(ExperimentProgress),
    on_failure: &mut dyn FnMut(String),
) -> SimulationSummary {
    let (failed, failure_lines) = channel();
    let runs: Vec<u64> = (0..hours.ceil() as u64).collect();
    let run = |hour: &u64| {
        let seed = first_seed.wrapping_add(*hour);
        let experiment = schedule::draw(seed, (hours - *hour as f64).min(1.0) * 3600.0);
        let (result, states) = simulate_one(&experiment, seed, bug);

        // The receiver outlives all runs.
        let _ = result.failure_lines().try_for_each(|line| failed.send(line));
        let RunResult { measures, failures, timeline, .. } = result;
        (seed, measures, failures, (timeline.seconds, timeline.faults.len(), states))
    };

    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut done = 0;
    let results = run_parallel(&runs, threads, run, &mut |_| {
        failure_lines.try_iter().for_each(&mut *on_failure);
        done += 1;
        on_progress(ExperimentProgress { done, steps: runs.len(), activity: "simulating".to_owned() });
    });

    let mut summary = SimulationSummary::default();
    for (seed, measures, failures, (seconds, faults, states)) in results {
        summary.hours += seconds / 3600.0;
        summary.faults += faults;
        summary.checked_states += states;

        for (measure, value) in measures.into_iter().filter(|(measure, _)| COUNTS.contains(measure)) {
            *summary.counts.entry(measure).or_default() += value;
        }

        summary.failures.extend((!failures.is_empty()).then_some((seed, failures)));
    }

    summary
}

/// Returns a runtime in simulated time. The seed also decides the branches of `select!`, without which no run could be repeated.
fn seeded_runtime(seed: u64) -> std::io::Result<Runtime> {
    let seed = RngSeed::from_bytes(&seed.to_le_bytes());
    Builder::new_current_thread().enable_time().start_paused(true).rng_seed(seed).build()
}

/// Returns the run with the number of checked states.
fn simulate_one(experiment: &Experiment, seed: u64, bug: Option<PlantedBug>) -> (RunResult, usize) {
    let (outcome, panic) = panics::catch(|| {
        let runtime = seeded_runtime(seed).map_err(|error| ChaosError::Experiment(error.to_string()))?;
        runtime.block_on(Box::pin(run_and_check(experiment, seed, bug)))
    });

    let (mut result, checked) = match outcome {
        Some(Ok(run)) => run,
        Some(Err(error)) => (RunResult::error(seed, error.to_string()), 0),
        None => (RunResult::error(seed, "a panic has ended the run".to_owned()), 0),
    };
    result.failures.extend(panic.map(|panic| ("panic".to_owned(), panic)));
    (result, checked)
}

async fn run_and_check(
    experiment: &Experiment,
    seed: u64,
    bug: Option<PlantedBug>,
) -> Result<(RunResult, usize), ChaosError> {
    let mut cluster = SimulatedCluster::start(experiment, seed, bug).await?;
    let agents = cluster.start_agents(&experiment.load.regions).await?;
    let mut result = Box::pin(experiment::run(&mut cluster, experiment, seed)).await?;
    drop(agents);

    let limit = experiment.steady_state.within_s;
    if timeout(Duration::from_secs_f64(limit), cluster.wait_for_replacement()).await.is_err() {
        let text = format!("a coordinator is still being replaced {limit} s after the run");
        result.failures.insert("replacement".to_owned(), text);
    }

    let (checked, violation) = cluster.states().outcome();
    result.failures.extend(violation.map(|violation| ("replicated state".to_owned(), violation)));
    result.failures.extend(cluster.gpu_conflict().map(|conflict| ("GPU ownership".to_owned(), conflict)));

    let handovers = cluster.handovers();
    let violation = handovers.late_stop().or_else(|| handovers.escape(&experiment.load.regions));
    result.failures.extend(violation.map(|violation| ("handover".to_owned(), violation)));
    Ok((result, checked))
}
