//! Tests of the reconcile loop against a log that temporarily has no leader, on tokio's paused clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_gateway::telemetry::Telemetry;
use helixflow_gateway::telemetry::fixtures::report;
use helixflow_model::{Bytes, ClusterId, CoordinatorId, Incarnation, NodeId, Region};
use helixflow_policy::failover::NODE_LEASE;
use helixflow_policy::state::{
    Capacity, ClusterState, Command, Coordinator, FEATURE_LEVEL, NodeHealth, NodeUuid,
};
use helixflow_proto::context::CallContext;
use helixflow_proto::hello::Hello;
use helixflow_raft::{
    AppliedWrite, GroupStatus, MembershipChange, MembershipChangeError, ProposeError, RaftRole, RaftStatus,
    WRITE_DEADLINE,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Reconciler, ReplicatedLog};
use crate::digests::{Others, PeerLiveness};

/// The log of a group that elects a leader only at `elected`.
struct SlowElection {
    state: watch::Sender<Arc<ClusterState>>,
    elected: Instant,
    /// Waits for each write as long as for one without a deadline.
    ignores_deadlines: bool,
}

impl ReplicatedLog for SlowElection {
    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.subscribe()
    }

    fn status(&self) -> RaftStatus {
        RaftStatus {
            id: CoordinatorId(1),
            role: RaftRole::Follower,
            leader: None,
            term: 1,
            applied: 1,
            voters: Default::default(),
            members: BTreeMap::new(),
            quorum_age: None,
            misdirected_message: None,
        }
    }

    async fn propose(
        &self,
        _: u64,
        command: Command,
        context: CallContext,
    ) -> Result<AppliedWrite, ProposeError> {
        let deadline = context.deadline.filter(|_| !self.ignores_deadlines);
        let deadline = deadline.unwrap_or_else(|| Instant::now() + WRITE_DEADLINE);
        sleep_until(self.elected.min(deadline)).await;
        if deadline < self.elected {
            return Err(ProposeError::NoQuorum);
        }

        let mut state = self.state.borrow().as_ref().clone();
        let index = state.epoch().0 + 1;
        let outcome = state.apply(index, command);
        self.state.send_replace(Arc::new(state));
        Ok(AppliedWrite { index, outcome })
    }

    async fn change(
        &self,
        _: MembershipChange,
        _: CallContext,
    ) -> Result<GroupStatus, MembershipChangeError> {
        Err(MembershipChangeError::NoQuorum)
    }
}

fn region(name: &str) -> Region {
    Region::new(name).expect("a valid name")
}

/// Coordinators in two regions, so that the regional reporter judges and not the leader, and two nodes in the first.
fn state() -> ClusterState {
    let cluster = ClusterId::new("alpha").expect("a valid name");
    let register = |(id, name): (u64, &str)| {
        let address = format!("127.0.0.1:{id}");
        let coordinator =
            Coordinator { region: region(name), grpc: address.clone(), raft: address, level: FEATURE_LEVEL };
        Command::RegisterCoordinator { id: CoordinatorId(id), coordinator }
    };

    let join = |uuid| Command::JoinNode {
        uuid: NodeUuid(uuid),
        region: region("eu-1"),
        advertise: "127.0.0.1:9".to_owned(),
        capacity: Capacity { gpus: 1, memory: Bytes(1 << 30) },
    };

    let mut state = ClusterState::default();
    let bootstrap = Command::Bootstrap { cluster, incarnation: Incarnation(1) };
    let registrations = [(1, "eu-1"), (2, "us-1")].map(register);
    for command in [bootstrap].into_iter().chain(registrations).chain([1, 2].map(join)) {
        state.apply(state.epoch().0 + 1, command);
    }

    state
}

/// Returns whether a dead node is lost soon after an election that outlasts its lease.
async fn is_detected_after_election(ignores_deadlines: bool) -> bool {
    let started = Instant::now();
    let elected = started + NODE_LEASE + WRITE_DEADLINE + Duration::from_secs(1);
    let dead = NodeId(1);
    let live = NodeId(2);
    let telemetry = Telemetry::default();
    tokio::spawn(telemetry.clone().publish());

    let states = watch::channel(Arc::new(state())).0;
    let reconciler = Reconciler {
        raft: SlowElection { state: states.clone(), elected, ignores_deadlines },
        reports: telemetry.watch(),
        demand: mpsc::channel(1).1,
        is_reporter: watch::channel(true).1,
        liveness: PeerLiveness::default(),
        others: Others::new(Env::simulated(1), Hello::new(ClusterId::new("alpha").expect("a valid name"))),
        lease: NODE_LEASE,
        random: Env::simulated(1).random,
        last_plan: watch::channel(None).0,
    };
    tokio::spawn(reconciler.run());

    tokio::spawn(async move {
        for sequence in 1.. {
            let report = report(live.0, sequence);
            telemetry.record_direct(report, 1, Instant::now()).expect("fewer nodes than the limit");
            sleep(Duration::from_secs(1)).await;
        }
    });

    let mut current = states.subscribe();
    let lost = current.wait_for(|state| state.nodes()[&dead].health == NodeHealth::Lost);
    let is_detected = timeout(elected - started + NODE_LEASE / 2, lost).await.is_ok();
    assert_eq!(states.borrow().nodes()[&live].health, NodeHealth::Live);

    is_detected
}

#[tokio::test(start_paused = true)]
async fn a_slow_election_does_not_delay_the_detection_of_a_dead_node() {
    assert!(is_detected_after_election(false).await);
}

#[tokio::test(start_paused = true)]
async fn writes_without_the_time_limit_of_a_round_would_delay_the_detection() {
    assert!(!is_detected_after_election(true).await);
}
