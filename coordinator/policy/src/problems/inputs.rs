//! What one coordinator knows at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{CertificateValidity, CoordinatorId, ModelId, NodeId, NodeReport, UnixMillis};

use super::ProblemKind;
use crate::capacity::TrafficQuarter;
use crate::failover::Advice;
use crate::health::{Observations, ReplicaStatuses};
use crate::placement::Shortfall;
use crate::power::PowerUsage;
use crate::routing::TimedReport;
use crate::state::{ClusterState, NodeUuid};

/// Without a quorum for this long, the majority is missing: many times the duration of an election.
pub const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// All that the problems are derived from, beside the history.
#[derive(Clone, Debug)]
pub struct ProblemInputs<'a> {
    /// The replicated state.
    pub state: &'a ClusterState,
    /// The time since the coordinator began to receive reports.
    pub now: Duration,
    /// Calendar time, for the beginnings of problems and the dates of certificates.
    pub wall_clock: UnixMillis,
    /// The time without a report after which a node is silent.
    pub lease: Duration,
    /// The coordinator's contact with the Raft group.
    pub group: GroupContact,
    /// The coordinator itself and the others that it has asked; `None` for one that has not answered.
    pub coordinators: BTreeMap<CoordinatorId, Option<CoordinatorHealth>>,
    /// The latest report of each node.
    pub reports: BTreeMap<NodeId, TimedReport>,
    /// The nodes that nobody can connect to.
    pub unreachable: BTreeSet<NodeId>,
    /// The nodes that two processes claim to be.
    pub duplicates: Vec<DuplicateClaim>,
    /// The use of each power budget.
    pub power: Vec<PowerUsage>,
    /// The prompts of the last quarter of an hour, by pool.
    pub traffic: BTreeMap<ModelId, TrafficQuarter>,
    /// The replicas that the leader's last plan could not place, or why they are unknown.
    pub shortfalls: Result<Vec<Shortfall>, String>,
}

/// A coordinator's view of the Raft group.
#[derive(Clone, Debug, Default)]
pub struct GroupContact {
    /// The coordinator whose view this is.
    pub id: CoordinatorId,
    /// The voters; none until the coordinator belongs to a cluster.
    pub voters: BTreeSet<CoordinatorId>,
    /// How long ago it last knew of a quorum; `None` if it has known of none since it started.
    pub quorum_age: Option<Duration>,
    /// The coordinators that do not answer its polls, each with the time since the first such poll has ended.
    pub silent_for: BTreeMap<CoordinatorId, Duration>,
    /// Why it has refused a message that was meant for another coordinator or disk.
    pub misdirected_message: Option<String>,
    /// Better timings, if the configured ones do not fit the network.
    pub advice: Option<Advice>,
}

/// The facts about a coordinator's health that only it can know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoordinatorHealth {
    /// The free space in its data directory.
    pub disk_free_bytes: Option<u64>,
    /// Whether the coordinator's usage and audit records wait in memory.
    pub records_stalled: bool,
    /// The time of the fastest of its last test writes.
    pub write_time: Option<Duration>,
    /// Why its last test write has failed.
    pub write_error: Option<String>,
    /// The coordinator's certificates by their kind: `own`, `authority` or `public`.
    pub certificates: BTreeMap<String, CertificateValidity>,
    /// The outcome of its last backup as the leader. A coordinator without scheduled backups has no failure.
    pub backup: Option<Result<(), String>>,
    /// The coordinator's webhooks and heartbeat by name, each with the error of its last delivery.
    pub webhooks: BTreeMap<String, Option<String>>,
    /// The nodes that it hears or reaches only through other coordinators.
    pub relayed_nodes: BTreeSet<NodeId>,
    /// The present time by its machine's clock, in milliseconds since 1970.
    pub clock_unix_ms: Option<i64>,
    /// The nodes that have called it with an expired certificate.
    pub expired_nodes: BTreeSet<NodeUuid>,
    /// Whether the only backups that it takes are those in its own data directory.
    pub has_only_local_backups: bool,
    /// Why the last of those has failed.
    pub local_backup_error: Option<String>,
    /// How long ago it is known to have had contact with a majority. Only other coordinators' health has this.
    pub quorum_age: Option<Duration>,
    /// How long ago it is known to have had an answer from each other coordinator. Only other coordinators' health has this.
    pub answer_ages: BTreeMap<CoordinatorId, Duration>,
}

/// Two processes that claim to be one node.
#[derive(Clone, Debug)]
pub struct DuplicateClaim {
    /// The node.
    pub node: NodeId,
    /// The address of the process that counts as the node.
    pub accepted: String,
    /// The address of the other process.
    pub refused: String,
}

impl GroupContact {
    /// Whether the coordinator has heard of a majority lately.
    pub fn has_quorum(&self) -> bool {
        self.quorum_age.is_some_and(|age| age < QUORUM_TIMEOUT)
    }
}

impl ProblemInputs<'_> {
    pub(super) fn statuses(&self) -> ReplicaStatuses<'_> {
        let observations =
            Observations { reports: &self.reports, unreachable: &self.unreachable, lease: self.lease };
        ReplicaStatuses::derive(self.state, observations)
    }

    pub(super) fn fresh_reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.reports.values().filter(|timed| timed.age < self.lease).map(|timed| timed.report.as_ref())
    }

    /// Returns the coordinators that have answered.
    pub(super) fn healths(&self) -> impl Iterator<Item = (CoordinatorId, &CoordinatorHealth)> {
        self.coordinators.iter().filter_map(|(id, health)| Some((*id, health.as_ref()?)))
    }

    /// Returns the calendar time of something that happened so long ago.
    pub(super) fn before_now(&self, age: Duration) -> UnixMillis {
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        UnixMillis(self.wall_clock.0.saturating_sub(age_ms))
    }

    /// Whether the leader has recorded this problem, and not its end.
    pub(super) fn is_open(&self, kind: ProblemKind, subject: &str) -> bool {
        let open = &self.state.problem_log().open;
        open.iter()
            .any(|incident| incident.problem.kind() == Some(kind) && incident.problem.subject == subject)
    }
}
