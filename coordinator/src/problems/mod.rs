//! Collects what this coordinator knows, and asks [`helixflow_policy::problems`] for the list of problems. The status, the metrics and the
//! notifications all get it from here.

pub(crate) mod health;
mod wire;
mod write_probe;

use std::sync::Arc;
use std::time::Duration;

use helixflow_env::WallClock;
use helixflow_gateway::telemetry::NodeReports;
use helixflow_model::UnixMillis;
use helixflow_policy::failover::Advice;
use helixflow_policy::placement::Shortfall;
use helixflow_policy::problems::{
    ClusterProblem, DuplicateClaim, FleetHistory, GroupContact, LogUpdate, ProblemInputs, ProblemMonitor,
};
use helixflow_policy::state::{ClusterState, ProblemLog};
use helixflow_raft::Handle;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::health::HealthMonitor;
pub(crate) use self::wire::problem_to_wire;
use crate::power;

/// The sources of the problems, and their history. Clones share the history.
#[derive(Clone)]
pub(crate) struct Problems {
    pub(crate) raft: Handle,
    pub(crate) reports: watch::Receiver<Arc<NodeReports>>,
    /// Advice on timings that do not fit the network.
    pub(crate) advice: watch::Receiver<Option<Advice>>,
    /// `None` in tests of Raft alone.
    pub(crate) health: Option<HealthMonitor>,
    /// The time without a report after which a node counts as silent.
    pub(crate) lease: Duration,
    /// When this coordinator began to receive reports.
    pub(crate) started: Instant,
    pub(crate) clock: Arc<dyn WallClock>,
    pub(crate) monitor: Arc<Mutex<ProblemMonitor>>,
}

impl Problems {
    /// Returns the problems of a coordinator that has neither nodes nor a health of its own.
    #[cfg(test)]
    pub(crate) fn of_raft_alone(raft: Handle, env: &helixflow_env::Env) -> Self {
        Self {
            raft,
            reports: helixflow_gateway::telemetry::Telemetry::default().watch(),
            advice: watch::channel(None).1,
            health: None,
            lease: helixflow_raft::Timings::default().node_lease,
            started: Instant::now(),
            clock: Arc::clone(&env.wall_clock),
            monitor: Arc::default(),
        }
    }

    /// Returns the present problems, given the shortfalls of the leader's plan or why they are unknown.
    pub(crate) fn list(
        &self,
        state: &ClusterState,
        shortfalls: Result<Vec<Shortfall>, String>,
    ) -> Vec<ClusterProblem> {
        let inputs = self.inputs(state, shortfalls);
        self.monitor.lock().problems(&inputs)
    }

    /// Adds the present problems to the history. Only a leader has shortfalls to give.
    pub(crate) fn observe(&self, shortfalls: Vec<Shortfall>) {
        let state = self.state();
        let inputs = self.inputs(&state, Ok(shortfalls));
        self.monitor.lock().observe(&inputs);
    }

    /// Brings a log up to the last observation.
    pub(crate) fn update_log(&self, log: &mut ProblemLog, update: &LogUpdate) {
        self.monitor.lock().update_log(log, update, self.state().problem_log());
    }

    /// Returns the earlier observations of the models and their replicas.
    pub(crate) fn history(&self) -> FleetHistory {
        self.monitor.lock().history().clone()
    }

    pub(crate) fn wall_clock(&self) -> UnixMillis {
        UnixMillis(u64::try_from(self.clock.now_unix_ms()).unwrap_or_default())
    }

    pub(crate) fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.raft.state().borrow())
    }

    fn inputs<'a>(
        &self,
        state: &'a ClusterState,
        shortfalls: Result<Vec<Shortfall>, String>,
    ) -> ProblemInputs<'a> {
        let now = Instant::now();
        let raft = self.raft.status();
        let reports = Arc::clone(&self.reports.borrow());

        let duplicates = reports.duplicates(now).map(|duplicate| DuplicateClaim {
            node: duplicate.node,
            accepted: duplicate.accepted,
            refused: duplicate.refused,
        });

        let last_quarters =
            |health: &HealthMonitor| health.traffic.with_history(|history, now| history.last_quarters(now));

        ProblemInputs {
            state,
            now: now.saturating_duration_since(self.started),
            wall_clock: self.wall_clock(),
            lease: self.lease,
            group: GroupContact {
                id: raft.id,
                voters: raft.voters,
                quorum_age: raft.quorum_age,
                silent_for: self.health.as_ref().map(HealthMonitor::silent_for).unwrap_or_default(),
                misdirected_message: raft.misdirected_message,
                advice: *self.advice.borrow(),
            },
            coordinators: self
                .health
                .iter()
                .flat_map(HealthMonitor::all)
                .map(wire::health_from_wire)
                .collect(),
            reports: reports.timed(now),
            unreachable: reports.unreachable().clone(),
            duplicates: duplicates.collect(),
            power: power::usage(state, &reports, now),
            traffic: self.health.as_ref().map(last_quarters).unwrap_or_default(),
            shortfalls,
        }
    }
}
