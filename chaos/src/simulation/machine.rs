//! A simulated machine: restarts its process whenever the process exits, and keeps the disk across restarts.

use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use helixflow_client::Client;
use helixflow_coordinator::raft::Handle;
use helixflow_coordinator::{CoordinatorConfig, CoordinatorServer};
use helixflow_env::Env;
use helixflow_env::disk::MemoryDisk;
use helixflow_env::injection::{InjectedFaults, inject};
use helixflow_model::{Fence, ReplicaId, RequestId};
use helixflow_policy::state::{Command, Move, MoveReason, Replica};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::StatusResponse;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::crash::CrashGuard;
use super::engine::MachineEngines;
use super::handovers::HandoverLog;
use super::health::EngineRecord;
use super::states::StateChecker;
use super::webhooks::{Inbox, notifications};
use super::{PlantedBug, node};
use crate::experiment::Member;

pub(super) const CLUSTER: &str = "simulated";
/// The pause before a process is started again, and before an operator repeats a command.
const PAUSE: Duration = Duration::from_secs(1);
/// How long the tasks of a crashed process get to end.
pub(super) const WIND_DOWN: Duration = Duration::from_secs(15);

pub(super) type ProcessError = Box<dyn Error + Send + Sync>;

/// What all machines share.
pub(super) struct World {
    pub(super) env: Env,
    /// The gRPC addresses of the coordinators.
    pub(super) endpoints: Vec<String>,
    pub(super) operator: Client,
    pub(super) metrics: PrometheusHandle,
    pub(super) states: StateChecker,
    pub(super) bug: Option<PlantedBug>,
    pub(super) restarts: AtomicUsize,
    /// About how long an engine takes to start.
    pub(super) load_time: Mutex<Duration>,
    pub(super) inbox: Arc<Inbox>,
    /// Every engine that has become ready.
    pub(super) engines: Mutex<Vec<EngineRecord>>,
    pub(super) engine_starts: AtomicUsize,
    /// When each replica took a request.
    pub(super) served: Mutex<Vec<(Instant, Fence)>>,
    /// The replicas whose engines started on a GPU that was in use.
    pub(super) gpu_conflicts: Mutex<Vec<Fence>>,
    pub(super) handovers: Mutex<HandoverLog>,
    /// The highest id of a coordinator so far.
    pub(super) last_id: AtomicU64,
    /// Held while a coordinator is replaced: operators replace one at a time.
    pub(super) replacement: tokio::sync::Mutex<()>,
}

pub(super) struct Machine {
    pub(super) member: Member,
    pub(super) world: Arc<World>,
    /// The number of its coordinator or node, and the disk that belongs to it.
    pub(super) installation: Mutex<(u64, MemoryDisk)>,
    pub(super) engines: Mutex<Arc<MachineEngines>>,
    pub(super) faults: watch::Sender<InjectedFaults>,
    pub(super) has_power: watch::Sender<bool>,
    pub(super) kill: Notify,
    pub(super) terminate: Notify,
}

impl Machine {
    pub(super) fn start(member: Member, number: u64, world: &Arc<World>) -> Arc<Self> {
        let machine = Arc::new(Self {
            member,
            world: Arc::clone(world),
            installation: Mutex::new((number, MemoryDisk::default())),
            engines: Mutex::default(),
            faults: watch::Sender::default(),
            has_power: watch::Sender::new(true),
            kill: Notify::new(),
            terminate: Notify::new(),
        });
        tokio::spawn(Arc::clone(&machine).supervise());
        machine
    }

    async fn supervise(self: Arc<Self>) {
        while self.has_power.subscribe().wait_for(|has_power| *has_power).await.is_ok() {
            self.run_process().await;
            if self.world.bug == Some(PlantedBug::NoRestart) {
                return;
            }
            sleep(PAUSE).await;

            // The machine may have been turned off between two processes.
            if !*self.has_power.borrow() {
                *self.engines.lock() = Arc::default();
            }

            self.world.restarts.fetch_add(1, Relaxed);
        }
    }

    async fn run_process(&self) {
        let (number, disk) = self.installation.lock().clone();
        let env =
            inject(Env { disk: Arc::new(disk.clone()), ..self.world.env.clone() }, self.faults.subscribe());
        let (alive, env) = CrashGuard::new(&env);
        let stop = CancellationToken::new();
        let mut process = Box::pin(async {
            match &self.member.raft {
                Some(_) => self.run_coordinator(number, env, &stop).await,
                None => node::run(self, number, env, &stop).await,
            }
        });

        let mut killed = pin!(self.kill.notified());
        loop {
            tokio::select! {
                () = &mut killed => break,
                () = self.terminate.notified() => stop.cancel(),
                outcome = &mut process => return tracing::info!(process = self.member.id, ?outcome, "process has ended"),
            }
        }

        drop(alive);
        if !*self.has_power.borrow() {
            disk.crash(self.world.env.random.as_ref());
        }

        if *self.has_power.borrow() && self.world.bug != Some(PlantedBug::RestartKillsEngines) {
            self.engines.lock().orphan();
        } else {
            *self.engines.lock() = Arc::default();
        }

        stop.cancel();

        // Nobody sees how it ends.
        let _ = timeout(WIND_DOWN, process).await;
    }

    pub(super) fn coordinator_config(&self, id: u64) -> serde_json::Result<CoordinatorConfig> {
        let Member { region, grpc, raft, .. } = &self.member;
        let world = &self.world;
        let is_founder = id <= world.endpoints.len() as u64;
        let hold_timeout_s = if world.bug == Some(PlantedBug::NoWaitInGaps) { 0 } else { 600 };

        serde_json::from_value(json!({
            "cluster": CLUSTER, "id": id, "region": region, "data_dir": "/data", "reflection": false,
            "grpc": { "listen": grpc }, "raft": { "listen": raft }, "http": { "listen": "127.0.0.1:0" },
            "join": Vec::from_iter(world.endpoints.iter().filter(|other| !is_founder && *other != grpc)),
            "notifications": notifications(), "hold_timeout_s": hold_timeout_s,
            // As for regions that are far apart.
            "timings": { "heartbeat_ms": 400, "election_min_ms": 1200, "election_max_ms": 1800 },
        }))
    }

    async fn run_coordinator(&self, id: u64, env: Env, stop: &CancellationToken) -> Result<(), ProcessError> {
        let config = self.coordinator_config(id)?;
        let world = Arc::clone(&self.world);
        let inbox = Arc::clone(&world.inbox);
        let server = CoordinatorServer::start_simulated(config, env, world.metrics.clone(), inbox).await?;
        if world.bug == Some(PlantedBug::SilenceRemovesReplica) {
            tokio::spawn(stop.clone().run_until_cancelled_owned(remove_lost_replicas(server.raft().clone())));
        }

        let states = server.raft().state();
        tokio::spawn(async move { world.states.follow(states).await });
        Ok(server.serve(stop.cancelled()).await?)
    }

    /// Removes its coordinator from the cluster, and lets it join as a new one with an empty disk.
    pub(super) async fn replace(self: Arc<Self>) {
        let World { operator, replacement, last_id, .. } = &*self.world;
        let Ok(_only_one) = replacement.try_lock() else { return };
        if self.world.bug == Some(PlantedBug::StuckReplacement) {
            return std::future::pending().await;
        }

        let old = self.installation.lock().0;
        while let Err(error) = operator.remove_coordinator(old).await {
            tracing::info!(%error, "coordinator is not removed yet");
            sleep(PAUSE).await;
        }

        *self.installation.lock() = (last_id.fetch_add(1, Relaxed) + 1, MemoryDisk::default());
        self.kill.notify_waiters();

        let is_complete = |status: StatusResponse| status.coordinators.len() == self.world.endpoints.len();
        while !operator.confirmed_status().await.is_ok_and(is_complete) {
            sleep(PAUSE).await;
        }
    }
}

/// The planted bug that gives up each replica on a lost node.
async fn remove_lost_replicas(raft: Handle) {
    loop {
        sleep(PAUSE).await;
        let state = Arc::clone(&raft.state().borrow());

        let removal = |(id, replica): (&ReplicaId, &Replica)| {
            let node =
                replica.shards.iter().map(|shard| shard.node).find(|node| state.is_node_lost(*node))?;
            let fence = Fence { replica: *id, generation: replica.generation };
            Some(Move::RemoveReplica { fence, reason: MoveReason::NodeLost { node } })
        };
        let moves: Vec<Move> = state.replicas().iter().filter_map(removal).collect();

        if !moves.is_empty() {
            let context = CallContext::new(RequestId::from_random(state.epoch().0));
            let _ = raft.propose(Command::ApplyPlan { based_on: state.epoch(), moves }, context).await;
        }
    }
}
