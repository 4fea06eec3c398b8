//! One coordinator in a simulation. Its disk survives when its process is restarted.
//!
//! Runtime, network, disk and clocks are simulated. Everything else is the product's code: Raft and its port, the log,
//! the service for clients.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helixflow_env::disk::MemoryDisk;
use helixflow_env::net::grpc;
use helixflow_env::{Disk, Env, Network, Randomness, SeededRandom, WallClock};
use helixflow_gateway::telemetry::Telemetry;
use helixflow_model::{ClusterId, CoordinatorId, FeatureLevel, Region, RequestId};
use helixflow_policy::state::{ClusterState, Coordinator, FEATURE_LEVEL};
use helixflow_proto::context::{ContextLayer, Trust};
use helixflow_proto::hello::{Hello, HelloLayer};
use helixflow_proto::v1::cluster_service_server::ClusterServiceServer;
use helixflow_raft::simulation::{self, Bug, UnsyncedDisk, set_clock};
use helixflow_raft::{Handle, LogSizes, RaftRole, RaftSetup, RaftStatus};
use parking_lot::Mutex;
use tokio::runtime::Handle as Runtime;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server as Port;

use super::events::Events;
use super::network::{Machines, SimulatedNetwork};
use crate::cluster;
use crate::config::Timings;
use crate::membership_monitor::MembershipMonitor;
use crate::problems::Problems;

/// The port for clients, on every host.
pub(super) const CLIENT_PORT: u16 = 7100;
/// The Raft port, on every host.
pub(super) const RAFT_PORT: u16 = 7200;
/// The time between two observations of a coordinator.
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(10);

/// A coordinator's machine.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) id: u64,
    pub(super) disk: MemoryDisk,
    pub(super) bug: Option<Bug>,
    pub(super) events: Events,
    /// Whether its first process is an older build, which does not know newer commands.
    pub(super) starts_outdated: bool,
    /// The rate of its clocks, and the offset of its wall clock.
    pub(super) clock_rate: f64,
    pub(super) wall_clock_offset_ms: i64,
    pub(super) seed: u64,
    pub(super) machines: Machines,
    boots: Arc<AtomicU64>,
    /// The number of operations that its disk had refused when its process was started.
    refusals: Arc<AtomicU64>,
    pub(super) process: Arc<Mutex<Process>>,
}

/// The state of a process, as seen from outside.
#[derive(Clone, Default)]
pub(super) enum Process {
    #[default]
    Stopped,
    Running(Observation),
    /// It ended by itself, for this reason.
    Ended(String),
}

/// The status of a running coordinator.
#[derive(Clone)]
pub(super) struct Observation {
    pub(super) role: RaftRole,
    pub(super) term: u64,
    pub(super) state: Arc<ClusterState>,
}

impl Host {
    pub(super) fn new(
        id: u64,
        seed: u64,
        starts_outdated: bool,
        bug: Option<Bug>,
        events: Events,
        machines: Machines,
    ) -> Self {
        let random = SeededRandom::new(seed ^ (id << 48));

        // Far worse than real clocks: 10 % fast or slow, a wall clock wrong by minutes.
        let clock_rate = 0.9 + 0.2 * (random.next_u64() % 1000) as f64 / 1000.0;
        let wall_clock_offset_ms = i64::try_from(random.next_u64() % 400_000).unwrap_or_default() - 200_000;
        Self {
            id,
            disk: Default::default(),
            bug,
            events,
            starts_outdated,
            clock_rate,
            wall_clock_offset_ms,
            seed,
            machines,
            boots: Default::default(),
            refusals: Default::default(),
            process: Default::default(),
        }
    }

    pub(super) fn name(&self) -> String {
        name(self.id)
    }

    /// Returns whether its disk refused an operation since its process was started.
    pub(super) fn had_disk_refusal(&self) -> bool {
        self.disk.failure_count() > self.refusals.load(Ordering::Relaxed)
    }

    /// Runs the process, until it ends by itself.
    pub(super) async fn run(self) -> turmoil::Result {
        let reason = match self.serve().await {
            Ok(reason) => reason,
            Err(error) => format!("does not start: {}", with_causes(error.as_ref())),
        };
        self.log(&reason);
        *self.process.lock() = Process::Ended(reason);

        // The simulation stops the process later; until then it does nothing.
        std::future::pending().await
    }

    fn log(&self, what: &str) {
        self.events.push(turmoil::sim_elapsed().unwrap_or_default().as_millis(), self.name(), what);
    }

    fn registration(&self, level: FeatureLevel) -> Coordinator {
        let overstates = self.bug == Some(Bug::LevelOverstated);
        Coordinator {
            region: Region::new("eu-1").expect("a valid name"),
            grpc: format!("{}:{CLIENT_PORT}", self.name()),
            raft: format!("{}:{RAFT_PORT}", self.name()),
            level: if overstates { FEATURE_LEVEL } else { level },
        }
    }

    /// Records its status at regular intervals.
    async fn observe(&self, handle: &Handle) -> std::convert::Infallible {
        loop {
            let RaftStatus { role, term, .. } = handle.status();
            let state = Arc::clone(&handle.state().borrow());
            *self.process.lock() = Process::Running(Observation { role, term, state });
            tokio::time::sleep(OBSERVATION_INTERVAL).await;
        }
    }

    fn env(&self, boot: u64) -> Env {
        let disk: Arc<dyn Disk> = match self.bug {
            Some(Bug::SyncLeftOut) => Arc::new(UnsyncedDisk(self.disk.clone())),
            _ => Arc::new(self.disk.clone()),
        };

        let network: Arc<dyn Network> =
            Arc::new(SimulatedNetwork { us: self.name(), machines: self.machines.clone() });
        let random = Arc::new(SeededRandom::new(self.seed ^ (self.id << 32) ^ (boot << 40)));
        let wall_clock =
            Arc::new(WrongWallClock { rate: self.clock_rate, offset_ms: self.wall_clock_offset_ms });
        Env { wall_clock, random, network, disk }
    }

    async fn serve(&self) -> Result<String, Box<dyn std::error::Error>> {
        set_clock(self.clock_rate);
        let boot = self.boots.fetch_add(1, Ordering::Relaxed);
        self.refusals.store(self.disk.failure_count(), Ordering::Relaxed);

        let env = self.env(boot);
        let level = if self.starts_outdated && boot == 0 { FeatureLevel(1) } else { FEATURE_LEVEL };
        let about = self.registration(level);
        let hello = Hello::new(cluster_id());
        let setup = RaftSetup {
            id: CoordinatorId(self.id),
            registration: about.clone(),
            hello: hello.clone(),
            timings: timings(),
            sizes: LogSizes::SIMULATED,
            data_dir: "/data".into(),
            env: env.clone(),
            log_runtime: Runtime::current(),
            disk_runtime: Runtime::current(),
        };

        env.disk.create_dir_all("/data".as_ref())?;
        let (handle, peers) = simulation::start(setup, self.bug, level).await?;
        self.log(&format!("starts, boot {boot}"));

        let clients = Routes::new(ClusterServiceServer::new(service(&handle, &env)));
        let peers = port(&env, RAFT_PORT, Trust::Members, peers);
        let clients = port(&env, CLIENT_PORT, Trust::Clients, clients);
        let monitor = MembershipMonitor {
            raft: handle.clone(),
            about,
            timings: timings(),
            env: env.clone(),
            data_dir: "/data".into(),
            advice: watch::channel(None).0,
        };

        tokio::select! {
            ended = monitor.watch() => Err(format!("it was removed from the group: {ended:?}").into()),
            never = self.observe(&handle) => match never {},
            reason = handle.wait_until_stopped() => Ok(format!("ends: {reason:?}")),
            ended = peers => Err(format!("the Raft port was closed: {ended:?}").into()),
            ended = clients => Err(format!("the port for clients was closed: {ended:?}").into()),
        }
    }
}

fn service(handle: &Handle, env: &Env) -> cluster::Service {
    let planned = watch::channel(None).1;
    cluster::Service::new(
        cluster_id(),
        Telemetry::default(),
        cluster::LeaderPlan::new(
            handle.clone(),
            Telemetry::default().watch(),
            planned,
            mpsc::channel(1).0,
            env,
            cluster_id(),
        ),
        Problems::of_raft_alone(handle.clone(), env),
        CancellationToken::new(),
    )
}

async fn port(
    env: &Env,
    number: u16,
    trust: Trust,
    routes: Routes,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let listener = env.network.bind(([0, 0, 0, 0], number).into()).await?;
    let random = Arc::clone(&env.random);
    Port::builder()
        .layer(HelloLayer::new(Hello::new(cluster_id())))
        .layer(ContextLayer::new(trust, move || RequestId::from_random(random.next_u64())))
        .add_routes(routes)
        .serve_with_incoming(grpc::incoming(listener))
        .await?;

    Ok(())
}

/// Formats an error with its causes.
fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

pub(super) fn name(id: u64) -> String {
    format!("n{id}")
}

pub(super) fn cluster_id() -> ClusterId {
    ClusterId::new("alpha").expect("a valid name")
}

/// Returns the product's default timings.
pub(super) fn timings() -> Timings {
    Timings::default()
}

/// A wall clock that is wrong, and drifts.
struct WrongWallClock {
    rate: f64,
    offset_ms: i64,
}

impl fmt::Debug for WrongWallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WrongWallClock")
    }
}

impl WallClock for WrongWallClock {
    fn now_unix_ms(&self) -> i64 {
        const BEGIN_UNIX_MS: i64 = 1_767_225_600_000;
        let elapsed: Duration = turmoil::sim_elapsed().unwrap_or_default().mul_f64(self.rate);
        BEGIN_UNIX_MS + self.offset_ms + i64::try_from(elapsed.as_millis()).unwrap_or_default()
    }
}
