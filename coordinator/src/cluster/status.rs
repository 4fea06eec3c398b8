//! Cluster status as this coordinator knows it, each part with its age. A pure view of state and reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_gateway::telemetry::NodeReports;
use helixflow_model::{ClusterId, CoordinatorId, NodeId, Region, UnixMillis};
use helixflow_policy::check::check;
use helixflow_policy::health::ReplicaStatuses;
use helixflow_policy::measurement::Measurements;
use helixflow_policy::placement::PlanObstacles;
use helixflow_policy::problems::{ClusterProblem, FleetHistory, ProblemKind};
use helixflow_policy::state::{
    BatchBacklog, ClusterState, Coordinator, Heat, HeatRecord, Node, NodeHealth, RegionRecord,
};
use helixflow_proto::v1::{
    self, Band, CoordinatorStatus, CoordinatorStorage, Duty, NodeHeat, NodeReport, NodeStatus, ProblemList,
    RegionState, ReplicaPhase, ReplicaReport, StatusResponse,
};
use helixflow_raft::{RaftStatus, ReadResult};
use tokio::time::Instant;

use super::freshness::{freshness, millis};
use super::member::to_wire;
use super::model_status::Models;
use crate::power;
use crate::problems::problem_to_wire;

/// What a status is made from.
pub(super) struct Sources<'a> {
    pub(super) cluster: &'a ClusterId,
    pub(super) raft: &'a RaftStatus,
    pub(super) reading: &'a ReadResult,
    pub(super) reports: &'a NodeReports,
    pub(super) storage: &'a BTreeMap<CoordinatorId, CoordinatorStorage>,
    /// The replicas that the leader's last plan could not place.
    pub(super) obstacles: &'a PlanObstacles,
    pub(super) problems: Vec<ClusterProblem>,
    pub(super) history: &'a FleetHistory,
    pub(super) wall_clock: UnixMillis,
    /// The time without a report after which a node counts as silent.
    pub(super) lease: Duration,
    /// When this coordinator began to receive reports.
    pub(super) started: Instant,
    pub(super) now: Instant,
}

impl Sources<'_> {
    /// Builds the whole status.
    pub(super) fn into_response(self) -> StatusResponse {
        let Self { raft, reading, .. } = self;
        let state = reading.state.as_ref();
        let coordinators = state.coordinators().iter();
        let usage = power::usage(state, self.reports, self.now);

        let timed = self.reports.timed(self.now);
        let shards = self.reports.iter().flat_map(|(_, received)| &received.report.replicas);
        let models = Models {
            state,
            statuses: &ReplicaStatuses::derive(state, self.reports.observations(&timed, self.lease)),
            measurements: &Measurements::new(state, shards),
            obstacles: self.obstacles,
            history: self.history,
            wall_clock: self.wall_clock,
        };

        StatusResponse {
            cluster: self.cluster.to_string(),
            coordinator: raft.id.0,
            leader: raft.leader.map_or(0, |leader| leader.0),
            term: raft.term,
            applied_index: raft.applied,
            quorum_age_ms: raft.quorum_age.map(millis),
            coordinators: coordinators
                .map(|(id, record)| coordinator(raft, *id, record, self.storage.get(id).copied()))
                .collect(),
            nodes: state.nodes().iter().map(|(id, node)| self.node(*id, node)).collect(),
            models: models.all(),
            violations: check(state).into_iter().map(|violation| violation.0).collect(),
            freshness: Some(freshness(reading)),
            shortfalls: self.obstacles.shortfalls.iter().map(ToString::to_string).collect(),
            waits: models.waits(),
            warnings: warnings(&self.problems),
            problems: Some(ProblemList {
                problems: self.problems.into_iter().map(problem_to_wire).collect(),
            }),
            power: usage.into_iter().map(power::to_wire).collect(),
            regions: regions(state),
            batches: state.batches().backlog().into_iter().map(backlog).collect(),
        }
    }

    fn node(&self, id: NodeId, node: &Node) -> NodeStatus {
        let report = self.reports.get(id).map(|received| NodeReport::from(received.report.as_ref().clone()));
        let NodeReport { boards: gpus, mut replicas, age_ms, zone, process, .. } = report.unwrap_or_default();
        let heard = self.reports.get(id).map_or(self.started, |received| received.at);
        let is_silent = self.now.saturating_duration_since(heard) >= self.lease;
        if is_silent {
            replicas.iter_mut().for_each(forget_phase);
        }

        let health = match node.health {
            _ if self.reading.state.is_lost(node) => "lost",
            NodeHealth::Lost => "lost",
            NodeHealth::Live if is_silent => "silent",
            NodeHealth::Live if self.reports.unreachable().contains(&id) => "unreachable",
            NodeHealth::Live => "live",
        };

        NodeStatus {
            node: id.0,
            region: node.region.to_string(),
            zone,
            host: node.inventory.host.clone(),
            advertise: node.advertise.clone(),
            health: health.to_owned(),
            report_age_ms: self.reports.age(id, self.now).map(millis),
            boards: gpus,
            replicas,
            heat: Some(heat(node.heat)),
            report_own_age_ms: age_ms,
            standby: self
                .reports
                .get(id)
                .filter(|_| !is_silent)
                .and_then(|received| received.report.standby.clone())
                .map(Into::into),
            disk_free_bytes: process.and_then(|process| process.disk_free_bytes),
            set_duty: Duty::from(self.reading.state.set_by_operator(id)).into(),
        }
    }
}

/// Returns a sentence for each problem. Scripts take an empty list for health, so it lacks the advice that every cluster on one
/// machine gets.
fn warnings(problems: &[ClusterProblem]) -> Vec<String> {
    let is_warning = |problem: &&ClusterProblem| problem.kind() != Some(ProblemKind::BackupsOnOneMachine);
    problems.iter().filter(is_warning).map(ToString::to_string).collect()
}

fn backlog(BatchBacklog { model, waiting_reason, batches, requests }: BatchBacklog<'_>) -> v1::BatchBacklog {
    let [model, reason] = [model, waiting_reason].map(|text| text.unwrap_or_default().to_owned());
    v1::BatchBacklog { model, reason, batches, requests }
}

/// Whether a silent node still runs its replica is unknown.
fn forget_phase(replica: &mut ReplicaReport) {
    if replica.phase() == ReplicaPhase::Ready {
        replica.set_phase(ReplicaPhase::Unspecified);
        replica.detail = "ready when the node last reported".to_owned();
    }
}

/// Returns a coordinator with its role, as far as this one knows it.
fn coordinator(
    raft: &RaftStatus,
    id: CoordinatorId,
    record: &Coordinator,
    storage: Option<CoordinatorStorage>,
) -> CoordinatorStatus {
    let role = match raft.leader {
        _ if id == raft.id => raft.role.into(),
        Some(leader) if leader == id => "leader",
        None => "unknown",
        Some(_) if raft.voters.contains(&id) => "follower",
        Some(_) => "learner",
    };
    CoordinatorStatus { role: role.to_owned(), member: Some(to_wire(id, Some(record), "")), storage }
}

fn heat(HeatRecord { heat: Heat { scheduling, band }, since }: HeatRecord) -> NodeHeat {
    NodeHeat { band: Band::from(band).into(), duty: Duty::from(scheduling).into(), since_epoch: since.0 }
}

/// Returns every region with a coordinator or a node.
fn regions(state: &ClusterState) -> Vec<RegionState> {
    let coordinators = state.coordinators().values().map(|coordinator| &coordinator.region);
    let names: BTreeSet<&Region> =
        coordinators.chain(state.nodes().values().map(|node| &node.region)).collect();

    let region = |name: &Region| {
        let RegionRecord { status, since, by_operator } = state.region(name);
        let status = v1::RegionStatus::from(status).into();
        RegionState { region: name.to_string(), status, since_epoch: since.0, by_operator }
    };
    names.into_iter().map(region).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use helixflow_gateway::telemetry::fixtures::{replica, report, reports_of};
    use helixflow_model::{Bytes, Incarnation, ModelId, ModelSpec, Region, ShardPhase};
    use helixflow_policy::state::{Capacity, Command, NodeUuid};
    use helixflow_raft::{Consistency, RaftRole};

    use super::*;

    const LEASE: Duration = Duration::from_secs(10);

    fn state(cluster: &ClusterId) -> ClusterState {
        let mut state = ClusterState::default();
        let bootstrap = Command::Bootstrap { cluster: cluster.clone(), incarnation: Incarnation(1) };
        let join = Command::JoinNode {
            uuid: NodeUuid(1),
            region: Region::new("eu-1").expect("a valid name"),
            advertise: "127.0.0.1:7001".to_owned(),
            capacity: Capacity { gpus: 1, memory: Bytes(1) },
        };

        state.apply(1, bootstrap);
        state.apply(2, join);
        state
    }

    /// Returns health and phase of a node with a ready replica, this long after its last report.
    fn shown_after(silence: Duration) -> (String, ReplicaPhase) {
        let cluster = ClusterId::new("alpha").expect("a valid name");
        let raft = RaftStatus {
            id: CoordinatorId(1),
            role: RaftRole::Leader,
            leader: None,
            term: 1,
            applied: 2,
            voters: Default::default(),
            members: Default::default(),
            quorum_age: None,
            misdirected_message: None,
        };

        let state = Arc::new(state(&cluster));
        let reading = ReadResult { state, consistency: Consistency::Stale, age: None, applied: 2 };
        let sources = Sources {
            cluster: &cluster,
            raft: &raft,
            reading: &reading,
            reports: &reports_of(helixflow_model::NodeReport {
                replicas: vec![replica(ShardPhase::Ready)],
                ..report(1, 1)
            }),
            storage: &BTreeMap::new(),
            obstacles: &PlanObstacles::default(),
            problems: Vec::new(),
            history: &FleetHistory::default(),
            wall_clock: UnixMillis(0),
            lease: LEASE,
            started: Instant::now(),
            now: Instant::now() + silence,
        };
        let node = sources.into_response().nodes.remove(0);
        (node.health, node.replicas[0].phase())
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_nobody_hears_is_silent_and_its_replica_not_ready() {
        assert_eq!(shown_after(LEASE / 2), ("live".to_owned(), ReplicaPhase::Ready));
        assert_eq!(shown_after(LEASE), ("silent".to_owned(), ReplicaPhase::Unspecified));
    }

    #[test]
    fn the_newest_version_of_a_model_is_its_last() {
        let mut state = state(&ClusterId::new("alpha").expect("a valid name"));
        for (index, version) in (3..).zip(["b", "c", "a"]) {
            let spec = ModelSpec {
                version: version.to_owned(),
                ..ModelSpec::fixture(ModelId::new("m").expect("a valid name"), Bytes(1))
            };
            state.apply(index, Command::AddVersion { spec, settings: Some(Box::default()) });
        }

        let models = Models {
            state: &state,
            statuses: &ReplicaStatuses::default(),
            measurements: &Measurements::new(&state, []),
            obstacles: &PlanObstacles::default(),
            history: &FleetHistory::default(),
            wall_clock: UnixMillis(0),
        };
        let versions = models.all().into_iter().filter_map(|status| Some(status.model?.version));
        assert_eq!(versions.collect::<Vec<_>>(), ["b", "c", "a"]);
    }
}
