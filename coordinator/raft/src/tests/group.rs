//! Tests of three members on an in-memory network, for behaviour that only openraft's own triggers can cause.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_env::net::{Listener, grpc};
use helixflow_model::{
    ClusterId, CoordinatorId, FeatureLevel, Incarnation, Region, RequestId, Sequence, SessionId, TenantId,
};
use helixflow_policy::state::{
    Capacity, Command, CommandOutcome, CommandRefusal, Coordinator, FEATURE_LEVEL, NodeUuid, WriteId,
};
use helixflow_proto::context::CallContext;
use helixflow_proto::hello::{Hello, HelloLayer};
use helixflow_proto::v1::raft_service_server::RaftServiceServer;
use tokio::runtime::Handle as Runtime;
use tokio::time::Instant;
use tonic::transport::Server as Port;

use crate::Timings;
use crate::group::Group;
use crate::runtime::SeededRuntime;
use crate::server::Server;
use crate::{
    Consistency, Handle, LogSizes, ProposeError, RaftRole, RaftSetup, ReadError, ReadResult, start_group,
};
use helixflow_env::runtime::DedicatedRuntime;

/// The time limit of every step, even on a machine whose cores are all busy.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// A member on its own runtime. Dropping it ends the runtime and closes the connections, like the end of a process.
struct Running {
    group: Arc<Group<SeededRuntime>>,
    handle: Handle,
    _runtime: DedicatedRuntime,
}

/// Three members on an in-memory network, with their logs on disk.
struct Three {
    env: Env,
    folder: tempfile::TempDir,
    addresses: BTreeMap<CoordinatorId, String>,
    running: BTreeMap<u64, Running>,
}

fn timings() -> Timings {
    Timings {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(500),
        election_max: Duration::from_millis(900),
        ..Timings::default()
    }
}

impl Three {
    async fn bootstrapped() -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut three =
            Self { env: Env::simulated(1), folder, addresses: BTreeMap::new(), running: BTreeMap::new() };
        for id in 1..=3 {
            three.start(id).await;
        }

        three.handle(1).bootstrap(three.addresses.values().cloned().collect()).await.expect("a bootstrap");
        let begin = Command::Bootstrap { cluster: cluster(), incarnation: Incarnation(1) };
        three.write(1, begin).await;
        three
    }

    async fn start(&mut self, id: u64) {
        let data_dir = self.folder.path().join(id.to_string());
        Env::real().disk.create_dir_all(&data_dir).expect("a folder");

        let known = self.addresses.get(&CoordinatorId(id)).map(|a| a.parse().expect("an address"));
        let any = ([127, 0, 0, 1], 0).into();
        let listener = self.bind(known.unwrap_or(any)).await;
        self.addresses.insert(CoordinatorId(id), listener.local_addr().to_string());

        let env = Env { disk: Env::real().disk, ..self.env.clone() };
        let runtime = DedicatedRuntime::single_threaded("member").expect("a thread");
        let hello = Hello::new(cluster());
        let address = listener.local_addr().to_string();
        let region = Region::new("eu-1").expect("a valid name");
        let setup = RaftSetup {
            id: CoordinatorId(id),
            registration: Coordinator { region, grpc: address.clone(), raft: address, level: FEATURE_LEVEL },
            hello: hello.clone(),
            timings: timings(),
            sizes: LogSizes::default(),
            data_dir,
            env,
            log_runtime: Runtime::current(),
            disk_runtime: Runtime::current(),
        };

        let started = runtime.handle().spawn(start_group(setup)).await.expect("no panic");
        let (group, handle) = started.expect("a start");
        let service = RaftServiceServer::new(Server::new(Arc::clone(&group)));
        let port = Port::builder().layer(HelloLayer::new(hello)).add_service(service);
        runtime.handle().spawn(port.serve_with_incoming(grpc::incoming(listener)));
        self.running.insert(id, Running { group, handle, _runtime: runtime });
    }

    /// Opens a port. It retries because the previous member may not have closed the port yet.
    async fn bind(&self, address: SocketAddr) -> Listener {
        let begun = Instant::now();
        loop {
            match self.env.network.bind(address).await {
                Ok(listener) => return listener,
                Err(error) => assert!(begun.elapsed() < STEP_TIMEOUT, "{address}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn stop(&mut self, id: u64) {
        self.running.remove(&id).expect("a running member").handle.stop().await;
    }

    fn handle(&self, id: u64) -> Handle {
        self.running[&id].handle.clone()
    }

    async fn write(&self, id: u64, command: Command) -> u64 {
        let context = CallContext::new(RequestId::from_random(id));
        let context = CallContext { deadline: Some(Instant::now() + STEP_TIMEOUT), ..context };
        self.handle(id).propose(command, context).await.expect("a write").index
    }

    /// Registers all members with this feature level.
    async fn register(&self, level: FeatureLevel) {
        for id in 1..=3 {
            self.write(1, register(id, level)).await;
        }
    }

    async fn propose(&self, id: u64, write: Option<WriteId>, command: Command) -> CommandOutcome {
        let context = CallContext::new(RequestId::from_random(id));
        let context = CallContext { deadline: Some(Instant::now() + STEP_TIMEOUT), ..context };
        let handle = self.handle(id);
        let applied = match write {
            Some(write) => handle.propose_once(write, command, context).await,
            None => handle.propose(command, context).await,
        };
        applied.expect("a write").outcome
    }

    async fn read(&self, id: u64, consistency: Consistency) -> Result<ReadResult, ReadError> {
        let context = CallContext::new(RequestId::from_random(id));
        let context = CallContext { deadline: Some(Instant::now() + STEP_TIMEOUT), ..context };
        self.handle(id).read(consistency, context).await
    }

    fn has_nodes(&self, count: usize) -> bool {
        self.running.values().all(|running| running.handle.state().borrow().nodes().len() == count)
    }

    fn all_know(&self, id: u64, level: FeatureLevel) -> bool {
        self.running
            .values()
            .all(|running| running.handle.state().borrow().level_of(CoordinatorId(id)) == level)
    }

    async fn until(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        let begun = Instant::now();
        while !holds(self) {
            assert!(begun.elapsed() < STEP_TIMEOUT, "waited {STEP_TIMEOUT:?} for {what}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn leader(&self) -> Option<u64> {
        let leads = |(id, running): (&u64, &Running)| {
            let status = running.handle.status();
            (status.role == RaftRole::Leader).then_some((status.term, *id))
        };
        self.running.iter().filter_map(leads).max().map(|(_, id)| id)
    }
}

fn cluster() -> ClusterId {
    ClusterId::new("alpha").expect("a valid name")
}

fn put(tenant: &str) -> Command {
    let tenant = TenantId::new(tenant).expect("a valid name");
    Command::PutTenant { tenant, display_name: String::new(), expected: None }
}

fn register(id: u64, level: FeatureLevel) -> Command {
    let region = Region::new("eu-1").expect("a valid name");
    let address = || "127.0.0.1:9".to_owned();
    let coordinator = Coordinator { region, grpc: address(), raft: address(), level };
    Command::RegisterCoordinator { id: CoordinatorId(id), coordinator }
}

fn join(uuid: u128) -> Command {
    Command::JoinNode {
        uuid: NodeUuid(uuid),
        region: Region::new("eu-1").expect("a valid name"),
        advertise: "127.0.0.1:9".to_owned(),
        capacity: Capacity::default(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_stopped_while_the_log_was_purged_gets_a_snapshot() {
    let mut three = Three::bootstrapped().await;
    three.until("a leader", |three| three.leader().is_some()).await;

    let leader = three.leader().expect("a leader");
    let stopped = leader % 3 + 1;
    three.stop(stopped).await;

    let mut last = 0;
    for uuid in 1..=20 {
        last = three.write(leader, join(uuid)).await;
    }

    let raft = three.running[&leader].group.raft();
    raft.trigger().snapshot().await.expect("a running core");
    raft.wait(Some(STEP_TIMEOUT))
        .metrics(|metrics| metrics.snapshot.is_some_and(|at| at.index >= last), "a snapshot")
        .await
        .expect("it");

    raft.trigger().purge_log(last).await.expect("a running core");
    raft.wait(Some(STEP_TIMEOUT))
        .metrics(|metrics| metrics.purged.is_some_and(|at| at.index >= last), "a purge")
        .await
        .expect("it");

    three.start(stopped).await;
    three
        .until("the state from the snapshot", |three| {
            three.handle(stopped).state().borrow().nodes().len() == 20
        })
        .await;

    assert_eq!(*three.handle(stopped).state().borrow(), *three.handle(leader).state().borrow());

    three.stop(stopped).await;
    three.start(stopped).await;
    assert_eq!(three.handle(stopped).state().borrow().nodes().len(), 20, "the snapshot is on its disk");
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_can_be_transferred() {
    let three = Three::bootstrapped().await;
    three.until("a leader", |three| three.leader().is_some()).await;

    let old = three.leader().expect("a leader");
    let new = old % 3 + 1;

    // A follower accepts a transfer only if it has the whole log, so the request is repeated.
    let begun = Instant::now();
    while three.leader() != Some(new) {
        assert!(begun.elapsed() < STEP_TIMEOUT, "leadership was not transferred");
        let raft = three.running[&three.leader().unwrap_or(old)].group.raft();
        raft.trigger().transfer_leader(CoordinatorId(new)).await.expect("a running core");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    three.write(old, join(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_are_replicated_without_waiting_for_each_reply() {
    let three = Three::bootstrapped().await;
    let writes = (1..=200).map(|uuid| three.write(2, join(uuid)));
    let indexes = futures::future::join_all(writes).await;
    assert_eq!(indexes.iter().collect::<std::collections::BTreeSet<_>>().len(), 200);
    three.until("every write everywhere", |three| three.has_nodes(200)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_confirmed_read_at_any_member_sees_every_write_acknowledged_before_it() {
    let three = Three::bootstrapped().await;
    for uuid in 1..=30_u32 {
        three.write(u64::from(uuid % 3) + 1, join(u128::from(uuid))).await;
        let reading =
            three.read(u64::from((uuid + 1) % 3) + 1, Consistency::Confirmed).await.expect("a read");
        assert_eq!(reading.state.nodes().len(), uuid as usize);
        assert_eq!((reading.consistency, reading.age), (Consistency::Confirmed, Some(Duration::ZERO)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_a_stale_read_has_an_age_and_a_confirmed_one_is_refused() {
    let mut three = Three::bootstrapped().await;
    three.write(1, join(1)).await;
    three.until("the write everywhere", |three| three.has_nodes(1)).await;
    three.stop(1).await;
    three.stop(2).await;

    let lone = three.handle(3);
    let soon = CallContext {
        deadline: Some(Instant::now() + Duration::from_secs(2)),
        ..CallContext::new(RequestId::from_random(1))
    };
    assert_eq!(lone.read(Consistency::Confirmed, soon.clone()).await.err(), Some(ReadError::NoQuorum));

    let reading = lone.read(Consistency::Stale, soon).await.expect("a stale read");
    assert_eq!(reading.state.nodes().len(), 1);
    assert!(reading.age.is_some_and(|age| age > timings().election_max), "{:?}", reading.age);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_numbered_write_proposed_at_every_member_is_applied_once() {
    let three = Three::bootstrapped().await;
    three.register(FEATURE_LEVEL).await;

    let CommandOutcome::Opened { session } = three.propose(1, None, Command::OpenSession).await else {
        panic!("no session")
    };

    let write = Some(WriteId { session, sequence: Sequence(1) });
    let first = three.propose(1, write, put("acme")).await;
    assert!(matches!(first, CommandOutcome::Put { .. }), "{first:?}");

    for id in [2, 3, 1] {
        assert_eq!(three.propose(id, write, put("acme")).await, first);
    }

    let unknown = Some(WriteId { session: SessionId(1), sequence: Sequence(1) });
    let refused = three.propose(2, unknown, put("acme")).await;
    assert!(
        matches!(refused, CommandOutcome::Refused { reason: CommandRefusal::SessionExpired { .. } }),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_a_member_could_not_apply_is_refused_before_it_is_appended() {
    let three = Three::bootstrapped().await;
    let refused = |by| ProposeError::LevelTooLow {
        needed: put("acme").level(),
        by: CoordinatorId(by).to_string(),
        level: FeatureLevel(1),
    };

    let propose = async |id| {
        let context = CallContext::new(RequestId::from_random(id));
        three.handle(id).propose(put("acme"), context).await.map(|applied| applied.outcome)
    };
    assert_eq!(propose(2).await, Err(refused(1)), "no member is registered yet");

    three.register(FEATURE_LEVEL).await;
    three.write(1, register(3, FeatureLevel(1))).await;

    let epoch =
        three.handle(1).read(Consistency::Confirmed, CallContext::new(RequestId::from_random(9))).await;
    let epoch = epoch.expect("a read").applied;
    for id in 1..=3 {
        assert_eq!(propose(id).await, Err(refused(3)));
    }

    assert_eq!(three.write(1, register(3, FEATURE_LEVEL)).await, epoch + 1, "nothing was appended");
    assert!(propose(2).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_takes_every_acknowledged_registration_into_account() {
    let three = Three::bootstrapped().await;
    three.register(FEATURE_LEVEL).await;
    for round in 0..30 {
        three.write(1, register(3, FeatureLevel(1))).await;
        three.until("the lower level everywhere", |three| three.all_know(3, FeatureLevel(1))).await;
        three.write(1, register(3, FEATURE_LEVEL)).await;

        // The other members may not have applied the registration yet, but must not refuse the command.
        let puts = (1..=3).map(|id| three.propose(id, None, put("acme")));
        let puts = futures::future::join_all(puts).await;
        assert!(puts.iter().all(|put| matches!(put, CommandOutcome::Put { .. })), "round {round}: {puts:?}");
    }
}

/// Found by the simulation of a cluster, seeds 26, 37, 42 and 48.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_removal_blocks_no_write_and_can_be_repeated() {
    let three = Three::bootstrapped().await;
    three.register(FEATURE_LEVEL).await;
    let removal = || Command::RemoveCoordinator { id: CoordinatorId(3) };
    three.write(1, removal()).await;
    assert!(matches!(three.propose(1, None, put("acme")).await, CommandOutcome::Put { .. }));
    three.write(1, removal()).await;
}
