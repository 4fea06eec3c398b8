//! Each way in which a replica can be unwell gives one status, by which the routing and the planner go.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{Band, FailedAttempts, NodeId, ReplicaId, ReplicaRole, SchedulingState, ShardPhase};
use helixflow_policy::health::{Condition, Observations, Phase, ReplicaStatuses};
use helixflow_policy::placement::PlacementInputs;
use helixflow_policy::routing::TimedReport;
use helixflow_policy::state::{
    CheckFailure, ClusterState, Command, Heat, NodeHealth, QuickCheck, Remedy, ReplicaVerdict,
    RestartObstacle, Symptom,
};

use crate::fleet::{all_ready, replica_of, served, table};
use crate::gpu_fleet::fence;
use crate::support::{apply, set_health};

const LEASE: Duration = Duration::from_secs(10);
const NODE: NodeId = NodeId(1);
const REPLICA: ReplicaId = ReplicaId(1);

/// A model with a replica on each node. The faults are those of the first one.
struct Cluster {
    state: ClusterState,
    reports: BTreeMap<NodeId, TimedReport>,
    unreachable: BTreeSet<NodeId>,
}

impl Cluster {
    fn new(nodes: usize) -> Self {
        let state = served(&vec!["a"; nodes]);
        Self { reports: all_ready(&state), state, unreachable: BTreeSet::new() }
    }

    fn with(nodes: usize, fault: impl FnOnce(&mut Self)) -> Self {
        let mut cluster = Self::new(nodes);
        fault(&mut cluster);
        cluster
    }

    fn set_gpu(&mut self, scheduling: SchedulingState, band: Band) {
        let report = Arc::make_mut(&mut self.reports.get_mut(&NODE).unwrap().report);
        report.gpus = crate::heat::report(1, &[Heat { scheduling, band }]).gpus;
        report.replicas[0].gpus = vec![report.gpus[0].info.gpu.clone()];
    }

    fn silence(&mut self) {
        self.reports.get_mut(&NODE).unwrap().age = LEASE;
    }

    fn judge(&mut self, verdict: ReplicaVerdict) {
        let fence = fence(&self.state, 1);
        apply(&mut self.state, Command::RecordVerdict { fence, verdict });
    }

    fn convict(&mut self, remedy: Remedy) {
        let failure = CheckFailure { check: QuickCheck::Chat, rank: None, symptom: Symptom::Repetition };
        self.judge(ReplicaVerdict::Passes(QuickCheck::Chat));
        self.judge(ReplicaVerdict::Fails(failure, remedy));
    }

    fn statuses(&self) -> ReplicaStatuses<'_> {
        let observations =
            Observations { reports: &self.reports, unreachable: &self.unreachable, lease: LEASE };
        ReplicaStatuses::derive(&self.state, observations)
    }

    /// Checks the replica's phase and conditions, and returns whether it is ready.
    fn is_ready_with(&self, phase: Phase, kinds: &[&str]) -> bool {
        let statuses = self.statuses();
        let status = statuses.get(REPLICA).unwrap();

        assert_eq!(status.phase(), phase, "{kinds:?}");
        assert_eq!(status.conditions.iter().map(Condition::kind).collect::<Vec<_>>(), kinds);
        assert_eq!(self.planner_relies_on_it(), status.is_ready(), "the planner disagrees about {kinds:?}");
        status.is_ready()
    }

    fn placement_inputs(&self) -> PlacementInputs {
        let live = self.state.nodes().keys().copied().collect();
        PlacementInputs { live, ..PlacementInputs::default() }.with_statuses(&self.statuses())
    }

    fn planner_relies_on_it(&self) -> bool {
        self.placement_inputs().is_serving(REPLICA, &self.state.replicas()[&REPLICA])
    }

    fn is_routed(&self) -> bool {
        table(&self.state, &self.reports).candidates().any(|candidate| candidate.fence.replica == REPLICA)
    }
}

type Fault = fn(&mut Cluster);

#[test]
fn a_replica_that_gets_no_requests_is_not_ready() {
    let faults: [(Fault, Phase, &[&str]); 9] = [
        (|cluster| replica_of(&mut cluster.reports, 1).phase = ShardPhase::Loading, Phase::Starting, &[]),
        (|cluster| replica_of(&mut cluster.reports, 1).phase = ShardPhase::Draining, Phase::Stopping, &[]),
        (
            |cluster| replica_of(&mut cluster.reports, 1).phase = ShardPhase::Failed,
            Phase::Failed,
            &["EngineFailed"],
        ),
        (
            |cluster| {
                let shard = replica_of(&mut cluster.reports, 1);
                shard.phase = ShardPhase::Loading;
                shard.failures = FailedAttempts { count: 1, last_error: "out of memory".to_owned() };
            },
            Phase::Starting,
            &["EngineRestarting"],
        ),
        (
            |cluster| replica_of(&mut cluster.reports, 1).awaits_member = true,
            Phase::Running,
            &["MemberSilent"],
        ),
        (
            |cluster| cluster.set_gpu(SchedulingState::Quarantined, Band::Cool),
            Phase::Running,
            &["GpuQuarantined"],
        ),
        (|cluster| cluster.convict(Remedy::ClearCaches), Phase::Running, &["ChecksFailed"]),
        (
            |cluster| replica_of(&mut cluster.reports, 1).role = Some(ReplicaRole::DecodeOnly),
            Phase::Running,
            &["PrefillMissing"],
        ),
        (
            |cluster| {
                cluster.silence();
                set_health(&mut cluster.state, 1, NodeHealth::Lost);
            },
            Phase::Unknown,
            &["NodeLost"],
        ),
    ];

    for (fault, phase, kinds) in faults {
        let cluster = Cluster::with(1, fault);
        assert!(!cluster.is_ready_with(phase, kinds), "{kinds:?} in the phase {phase}");
        assert!(!cluster.is_routed(), "{kinds:?} in the phase {phase}");
    }
}

#[test]
fn a_replica_that_still_gets_requests_is_ready() {
    let faults: [(Fault, &[&str]); 5] = [
        (|_| {}, &[]),
        (|cluster| cluster.set_gpu(SchedulingState::Active, Band::Critical), &["GpuOverheated"]),
        (|cluster| cluster.set_gpu(SchedulingState::Draining, Band::Cool), &["GpuDraining"]),
        (|cluster| cluster.judge(ReplicaVerdict::Slow(5)), &["Slow"]),
        (|cluster| cluster.convict(Remedy::Report(RestartObstacle::RestartFailed)), &["ChecksFailed"]),
    ];

    for (fault, kinds) in faults {
        let cluster = Cluster::with(1, fault);
        assert!(cluster.is_ready_with(Phase::Running, kinds), "{kinds:?}");
        assert!(cluster.is_routed(), "{kinds:?}");
    }
}

#[test]
fn a_replica_out_of_contact_is_not_ready_but_a_gateway_still_tries_it() {
    let silent = Cluster::with(1, Cluster::silence);
    assert!(!silent.is_ready_with(Phase::Unknown, &["NodeSilent"]));
    assert!(silent.is_routed());

    let unreachable = Cluster::with(1, |cluster| cluster.unreachable = [NODE].into());
    assert!(!unreachable.is_ready_with(Phase::Running, &["NodeUnreachable"]));
    assert!(unreachable.is_routed());
}

#[test]
fn the_planner_does_not_take_an_interrupted_replica_for_a_cold_one() {
    let cluster = Cluster::with(1, |cluster| replica_of(&mut cluster.reports, 1).awaits_member = true);
    assert!(cluster.placement_inputs().ready.contains(&fence(&cluster.state, 1)));
}

#[test]
fn a_replica_that_fails_its_checks_gets_requests_only_while_no_other_can_answer() {
    let mut cluster =
        Cluster::with(2, |cluster| cluster.convict(Remedy::Report(RestartObstacle::RestartFailed)));
    assert!(!cluster.is_ready_with(Phase::Running, &["ChecksFailed"]));
    assert!(!cluster.is_routed());

    replica_of(&mut cluster.reports, 2).phase = ShardPhase::Loading;
    assert!(cluster.is_ready_with(Phase::Running, &["ChecksFailed"]));
    assert!(cluster.is_routed());
}
