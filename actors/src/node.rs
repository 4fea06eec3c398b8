//! The entry point to a node's actors: start them, read what they publish, shut them down.

use std::convert::{self, Infallible};
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::RejoinGate;
use helixflow_env::Env;
use helixflow_env::net::Tls;
use helixflow_env::net::{InvalidAddress, check_endpoint};
use helixflow_model::ClusterId;
use ractor::concurrency::JoinHandle;
use ractor::{Actor, SpawnErr};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::coordinators::Coordinators;
use crate::distant_coordinators::DistantCoordinators;
use crate::gpu::{Clock, Gpu, GpuDiagnostics, GpuWatch, HoldFile, Readings};
use crate::host::{ShardHost, SurvivingEngine};
use crate::identity::NodeIdentity;
use crate::ledger::{Ledger, LedgerError, Record};
use crate::mailbox::Mailbox;
use crate::power::NodePower;
use crate::process::NodeProcess;
use crate::rejoin::RejoinProbe;
use crate::reports::Reports;
use crate::shard_table::ShardTable;
use crate::supervisor::{
    PendingOrders, RunningServices, Services, Shards, Supervisor, SupervisorMessage, SupervisorState,
};
use crate::tree::{ActorKind, ActorTree};

/// The arguments of a node's actors.
pub struct NodePlan<H: ShardHost> {
    /// The node's identity.
    pub identity: NodeIdentity,
    /// The coordinators to start with, at least one address or name to look up; the cluster names the others.
    pub coordinators: Vec<String>,
    /// The folder of the node ledger.
    pub folder: PathBuf,
    /// The node's GPUs.
    pub gpus: Vec<Arc<dyn Gpu>>,
    /// The configured limit of their draw together, in watts.
    pub power_limit: Option<u32>,
    /// Fetches, loads and runs the shards.
    pub host: Arc<H>,
    /// Time for a shard that is being stopped to finish its streams.
    pub drain_timeout: Duration,
    /// Time, randomness, network and disk.
    pub env: Env,
    /// The node's certificate, whose dates the reports carry.
    pub tls: Option<Arc<Tls>>,
}

/// Why the actors cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ActorStartError {
    /// The node ledger cannot be read.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    /// A coordinator's address is invalid.
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    /// An actor failed as it started.
    #[error("the node's actors cannot start")]
    Actors(#[from] SpawnErr),
}

/// The running actors of a node.
pub struct NodeActors<H: ShardHost> {
    supervisor: Mailbox<SupervisorMessage<H::RunningShard>>,
    /// None once the supervisor has ended.
    supervisor_task: Option<JoinHandle<()>>,
    /// Closes when every GPU has released its clock limit.
    releases: mpsc::Receiver<Infallible>,
    shards: watch::Receiver<ShardTable<H::RunningShard>>,
    gpus: GpuWatch,
    gpu_diagnostics: GpuDiagnostics,
    reports: Reports,
    tree: ActorTree,
    coordinators: watch::Receiver<Coordinators>,
    record: watch::Receiver<Record>,
    draining: watch::Receiver<bool>,
    conflict: watch::Receiver<Option<String>>,
    rejoin_gate: RejoinGate,
    failed: CancellationToken,
}

impl<H: ShardHost> NodeActors<H> {
    /// Starts the supervisor, which starts all others.
    pub async fn start(plan: NodePlan<H>) -> Result<Self, ActorStartError> {
        let NodePlan { identity, coordinators, folder, gpus, power_limit, host, drain_timeout, env, tls } =
            plan;
        let ledger = Ledger::open(Arc::clone(&env.disk), &folder)?;
        let record = ledger.read()?;
        coordinators.iter().try_for_each(|endpoint| check_endpoint(endpoint))?;

        let coordinators = Coordinators::new(coordinators, record.coordinators.clone());
        let rejoin_gate = RejoinGate::new(record.models());
        let tree = ActorTree::new();
        let status = tree.status(ActorKind::Supervisor, "");
        let mailbox = status.mailbox.clone();
        let shard_table = watch::Sender::new(ShardTable::new());
        let reports = watch::Sender::new(None);
        let readings = watch::Sender::new(Readings::new());

        // Nothing is ever sent: the channel closes when every sender is dropped.
        let (release_sender, mut releases) = mpsc::channel(1);
        let shards = shard_table.subscribe();
        let gpus_watch = GpuWatch(readings.subscribe());
        let reports_watch = Reports(reports.subscribe());
        let coordinators = watch::Sender::new(coordinators);
        let coordinators_watch = coordinators.subscribe();

        let (draining, draining_watch) = watch::channel(false);
        let (conflict, conflict_watch) = watch::channel(None);
        let mut process = NodeProcess::start(&env, folder.clone(), tls);
        take_over_engines(host.as_ref(), &record, &mut process);

        let crashes = process.crashes.clone();
        let (published_record, record_watch) = watch::channel(record.clone());
        let gpu_diagnostics = GpuDiagnostics::new(gpus.iter().map(|gpu| gpu.info()));
        let services = Services {
            holds: Arc::new(HoldFile::open(Arc::clone(&env.disk), &folder)),
            gpu_diagnostics: gpu_diagnostics.clone(),
            distant_coordinators: DistantCoordinators::open(Arc::clone(&env.disk), &folder),
            record: published_record,
            standby: host.standby(),
            power: NodePower::open(Arc::clone(&env.disk), &folder, &gpus, power_limit)?,
            process,
            conflict,
            identity,
            coordinators,
            draining,
            env,
            clocks: gpus.into_iter().map(|gpu| Arc::new(Clock::new(gpu))).collect(),
            readings,
            alarm: watch::Sender::new(()),
            shards: shards.clone(),
            reports,
            releases: release_sender,
            tree: tree.clone(),
            running: RunningServices::default(),
        };

        let supervised = Shards::new(shard_table, tree.clone(), drain_timeout, crashes);
        let pending = PendingOrders::default();
        let failed = CancellationToken::new();
        let state = SupervisorState {
            host,
            ledger,
            record,
            pending,
            shards: supervised,
            services,
            status,
            shutting_down: false,
            failed: failed.clone(),
        };

        let started = Supervisor::<H>::spawn(None, Supervisor(PhantomData), state).await;
        if started.is_err() {
            // GPUs that had started were killed, and now release their clock limits.
            releases.recv().await;
        }

        let (supervisor, task) = started?;
        Ok(Self {
            supervisor: Mailbox::new(&supervisor, &mailbox, convert::identity),
            supervisor_task: Some(task),
            releases,
            shards,
            gpus: gpus_watch,
            gpu_diagnostics,
            reports: reports_watch,
            tree,
            coordinators: coordinators_watch,
            record: record_watch,
            draining: draining_watch,
            conflict: conflict_watch,
            rejoin_gate,
            failed,
        })
    }

    /// Returns the shards of the node, always the latest.
    pub fn shards(&self) -> watch::Receiver<ShardTable<H::RunningShard>> {
        self.shards.clone()
    }

    /// Returns the assessments of the GPUs, always the latest.
    pub fn gpus(&self) -> GpuWatch {
        self.gpus.clone()
    }

    /// Returns the recordings of the GPUs, and the way to have them checked again.
    pub fn gpu_diagnostics(&self) -> GpuDiagnostics {
        self.gpu_diagnostics.clone()
    }

    /// Returns the latest report.
    pub fn reports(&self) -> Reports {
        self.reports.clone()
    }

    /// Returns what names the coordinator to ask at an attempt, counted from 0: always one that the cluster has now.
    pub fn coordinators(&self) -> impl Fn(usize) -> Option<String> + Send + Sync + use<H> {
        let coordinators = self.coordinators.clone();
        move |attempt| coordinators.borrow().for_attempt(attempt).cloned()
    }

    /// Returns what tells the incarnation that the node obeys; 0 until it has joined.
    pub fn incarnation(&self) -> impl Fn() -> u64 + Send + Sync + use<H> {
        let record = self.record.clone();
        move || record.borrow().accepted.incarnation.0
    }

    /// Returns whether the cluster drains this node, always the latest.
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.draining.clone()
    }

    /// Returns the cluster's refusal while another process is the same node.
    pub fn conflict(&self) -> watch::Receiver<Option<String>> {
        self.conflict.clone()
    }

    /// Returns a readiness probe for rolling updates.
    pub fn rejoin_probe(&self, env: Env, cluster: ClusterId) -> RejoinProbe {
        let gate = self.rejoin_gate.clone();
        let coordinators = self.coordinators.clone();
        RejoinProbe { gate, env, cluster, coordinators, started: self.tree.started, attempt: 0 }
    }

    /// Returns the actors and what each of them does.
    pub fn tree(&self) -> ActorTree {
        self.tree.clone()
    }

    /// Drains every shard within a time limit, then ends the actors; [`Self::wait_until_ended`] waits for that.
    pub fn shut_down(&self) {
        self.supervisor.send(SupervisorMessage::ShutDown);
    }

    /// Returns a future that completes after a fatal error which leaves the engines running. The process should then exit.
    pub fn failure(&self) -> impl Future<Output = ()> + use<H> {
        self.failed.clone().cancelled_owned()
    }

    /// Waits until the actors have ended, after a shutdown or because one of them failed too often, and every clock
    /// limit is released as far as the drivers permit. May be dropped and called again.
    pub async fn wait_until_ended(&mut self) {
        if let Some(task) = &mut self.supervisor_task {
            if let Err(error) = task.await {
                tracing::error!(%error, "supervisor task failed");
            }
            self.supervisor_task = None;
        }
        self.releases.recv().await;
    }
}

/// Prepares the host and the reports for the engines of the node's previous process.
fn take_over_engines(host: &impl ShardHost, record: &Record, process: &mut NodeProcess) {
    for (shard, stop) in host.missed_stops() {
        let failure = crate::ShardError::from(stop);
        process.crashes.record(&shard, &failure, &failure.to_string());
    }

    // The ledger says which engines are needed until a coordinator does.
    let assigned = record.accepted.shards.values().cloned().collect();
    host.standby().orders.send_modify(|orders| orders.assigned = assigned);

    for shard in record.accepted.shards.values() {
        if let Some(SurvivingEngine::Ready(_)) = host.survivor(shard) {
            process.adopting.push(shard.fence().replica);
        }
    }
}
