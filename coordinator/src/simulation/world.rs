//! One run of the simulation: coordinators, clients and faults, step by step, until every coordinator serves again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_env::SeededRandom;
use helixflow_proto::v1::BootstrapRequest;
use helixflow_raft::simulation::Bug;
use tokio::time::{sleep, timeout};
use turmoil::Sim;

use super::checks::StateChecker;
use super::client::{Client, Shared, connect};
use super::events::Events;
use super::faults::{PlannedFault, outdated, plan};
use super::host::{Host, RAFT_PORT, name};
use super::network::{LATENCY_MS, Machines};
use super::phases::{Phase, SAFETY_MS};

/// The simulated time of one step.
const TICK: Duration = Duration::from_millis(2);
/// The number of clients.
const CLIENT_COUNT: u64 = 3;
/// The time between two checks of every replica.
const CHECK_INTERVAL_MS: u64 = 10;
/// A run that takes longer fails.
const MAX_DURATION: Duration = Duration::from_secs(120);

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) seed: u64,
    pub(super) coordinators: u64,
    pub(super) scenario: Scenario,
    pub(super) bug: Option<Bug>,
}

/// The kind of faults in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scenario {
    /// Random faults, and then none.
    Faults,
    /// All messages from the leader are lost.
    LeaderOutboundCut,
    /// All messages to the leader are lost.
    LeaderInboundCut,
    /// The leader is connected to only one of the others.
    LeaderPartlyConnected,
    /// The leader's process is killed, and its machine refuses connections.
    LeaderKilled,
    /// The leader's machine loses its power.
    LeaderPowerLoss,
}

/// The result of a run.
pub(super) struct Report {
    pub(super) events: String,
    pub(super) simulated: Duration,
    pub(super) operations: usize,
    /// The time from the end of the last fault until every coordinator serves again, or from the loss of the leader
    /// until writes succeed without it.
    pub(super) recovered: Duration,
    pub(super) violation: Option<String>,
}

impl Run {
    /// Starts the run. A process can have one run at a time, because tokio numbers all tasks with one counter.
    pub(super) fn run(self) -> Report {
        align_task_ids();
        helixflow_raft::simulation::seed(self.seed);
        World::new(self).run()
    }
}

/// Aligns tokio's task numbers, so that every run starts in the same way: tokio ends a crashed host's tasks in the
/// order of their numbers modulo four.
fn align_task_ids() {
    let tokio = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    tokio.block_on(async {
        loop {
            let number: u64 = tokio::spawn(async {}).id().to_string().parse().expect("a number");
            if number.is_multiple_of(64) {
                return;
            }
        }
    });
}

/// A run in progress.
pub(super) struct World<'a> {
    pub(super) run: Run,
    pub(super) sim: Sim<'a>,
    pub(super) hosts: BTreeMap<u64, Host>,
    pub(super) shared: Shared,
    pub(super) checker: StateChecker,
    pub(super) random: SeededRandom,
    pub(super) phase: Phase,
    pub(super) recovered: Duration,
    /// Faults that have not begun, the next one last.
    pub(super) planned_faults: Vec<PlannedFault>,
    pub(super) active_faults: Vec<PlannedFault>,
    /// When each stopped process is started again.
    pub(super) restarts: BTreeMap<u64, u64>,
    /// Coordinators with a corrupted disk, which may refuse to start.
    pub(super) corrupted: BTreeSet<u64>,
}

impl World<'_> {
    fn new(run: Run) -> Self {
        let Run { seed, coordinators, bug, scenario } = run;
        let faults = scenario == Scenario::Faults;
        let events = Events::default();
        let shared = Shared::new(seed, coordinators, events.clone(), bug == Some(Bug::StaleRead));
        let mut sim = simulator(seed);
        let mut hosts = BTreeMap::new();

        for id in 1..=coordinators {
            let starts_outdated = faults && outdated(seed) == Some(id);
            let host = Host::new(id, seed, starts_outdated, bug, events.clone(), shared.machines.clone());
            hosts.insert(id, host.clone());
            sim.host(name(id), move || host.clone().run());
        }

        sim.client("boot", bootstrap(coordinators));
        for number in 1..=CLIENT_COUNT {
            sim.client(format!("c{number}"), Client::new(number, shared.clone()).run());
        }

        let mut planned_faults = if faults { plan(seed, coordinators, SAFETY_MS) } else { Vec::new() };
        planned_faults.reverse();

        let phase = if faults { Phase::Safety } else { Phase::BeforeLoss };
        let random = SeededRandom::new(seed ^ 0xd15c);
        Self {
            run,
            sim,
            hosts,
            shared,
            checker: Default::default(),
            random,
            phase,
            recovered: Default::default(),
            planned_faults,
            active_faults: Default::default(),
            restarts: Default::default(),
            corrupted: Default::default(),
        }
    }

    pub(super) fn log(&self, what: &str) {
        self.shared.events.push(self.sim.elapsed().as_millis(), "sim", what);
    }

    fn run(mut self) -> Report {
        let violation = self.advance().err();
        let history = std::mem::take(&mut *self.shared.history.lock());
        let checked = helixflow_linearizability::check(&history).map_err(|violation| violation.to_string());
        Report {
            events: self.shared.events.text(),
            simulated: self.sim.elapsed(),
            operations: history.len(),
            recovered: self.recovered,
            violation: violation.or(checked.err()),
        }
    }

    fn advance(&mut self) -> Result<(), String> {
        let mut next_check = 0;
        while !self.sim.step().map_err(|error| format!("a host ended: {error}"))? {
            let now = u64::try_from(self.sim.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.end_faults(now);
            self.begin_faults(now);
            self.restart(now)?;

            if now >= next_check {
                next_check = now + CHECK_INTERVAL_MS;
                self.check_replicas(now)?;
                self.advance_phase(now)?;
            }
        }

        Ok(())
    }

    fn check_replicas(&mut self, now: u64) -> Result<(), String> {
        let before = self.checker.last_leader();
        for host in self.hosts.values() {
            self.checker.check_replica(host, now)?;
        }

        match self.checker.last_leader() {
            Some((term, leader)) if before != Some((term, leader)) => {
                self.log(&format!("{} leads in term {term}", name(leader)));
            }
            _ => {}
        }

        Ok(())
    }
}

fn simulator<'a>(seed: u64) -> Sim<'a> {
    turmoil::Builder::new()
        .rng_seed(seed)
        .simulation_duration(MAX_DURATION)
        .tick_duration(TICK)
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(Duration::from_millis(LATENCY_MS))
        .tcp_capacity(65_536)
        .enable_random_order()
        .build()
}

/// Bootstraps the group, once its members answer.
async fn bootstrap(coordinators: u64) -> turmoil::Result {
    let raft = |id| format!("{}:{RAFT_PORT}", name(id));
    let request = BootstrapRequest { raft: (1..=coordinators).map(raft).collect() };
    let mut client = connect(1, Machines::default());
    while !matches!(timeout(Duration::from_secs(1), client.bootstrap(request.clone())).await, Ok(Ok(_))) {
        sleep(Duration::from_millis(20)).await;
    }

    Ok(())
}
