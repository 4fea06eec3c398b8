//! The coordinator process: starts its ports, runtimes and tasks, and stops them in order.

use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture, join};
use helixflow_checkpoints::Store;
use helixflow_env::disk::Lock;
use helixflow_env::exposition::Exposition;
use helixflow_env::limits::raise_open_file_limit;
use helixflow_env::net::Tls;
use helixflow_env::{Env, service};
use helixflow_gateway::quotas::RedisCounters;
use helixflow_gateway::{ActiveRequests, GatewayCache, RoutingView};
use helixflow_proto::hello::Hello;
use helixflow_raft::{Handle, LogSizes, RaftSetup};
use helixflow_records::Recorder;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::clock::AgreedClock;
use crate::config::CoordinatorConfig;
use crate::error::CoordinatorError;
use crate::gauges;
use crate::notifications::{Receivers, WebhookTransport};
use crate::ports::{Addresses, Ports};
use crate::problems::HealthMonitor;
use crate::reload::{OwnCommand, Predecessor, ReloadPort, Successor, release_ports_at};
use crate::stop_steps::StopSteps;
use crate::superseded::Superseded;
use crate::tasks::{DRAIN_TIMEOUT, Tasks};
use crate::threads::Threads;

/// Open files for the connections of a thousand nodes, in both directions, and of clients. Fewer cause a warning.
const MIN_OPEN_FILES: u64 = 4096;

/// In a reload, the connections that the old process has accepted last get this long to send their requests.
const LAST_REQUEST_GRACE: Duration = Duration::from_millis(300);

/// Runs a coordinator until `shutdown` completes, a reload has replaced it, or a fatal error. Without `command`, it cannot be reloaded.
///
/// The future is boxed because the compiler would otherwise generate the code of the whole coordinator again in each program that
/// awaits it.
pub fn run(
    config: CoordinatorConfig,
    env: Env,
    metrics: PrometheusHandle,
    command: Option<OwnCommand>,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), CoordinatorError>> {
    Box::pin(async {
        raise_file_limit();
        let mut predecessor = Predecessor::of_this_process().map_err(CoordinatorError::Reload)?;

        let process = ProcessSetup { command, predecessor: predecessor.as_mut(), ..ProcessSetup::real()? };
        let server = match CoordinatorServer::start_on(process, config, env, metrics).await {
            Ok(server) => server,
            Err(error) => {
                OptionFuture::from(predecessor.map(|predecessor| predecessor.report(&error))).await;
                return Err(error);
            }
        };

        if let Some(predecessor) = predecessor {
            server.predecessor.spawn(predecessor.succeed(server.recorder.clone()));
        }

        server.serve(shutdown).await
    })
}

/// The parts in which a daemon, a test and a simulation differ.
struct ProcessSetup<'a> {
    threads: Threads,
    sizes: LogSizes,
    webhooks: Option<Arc<dyn WebhookTransport>>,
    command: Option<OwnCommand>,
    predecessor: Option<&'a mut Predecessor>,
}

impl ProcessSetup<'_> {
    fn real() -> Result<Self, CoordinatorError> {
        let threads = Threads::start()?;
        Ok(Self { threads, sizes: LogSizes::default(), webhooks: None, command: None, predecessor: None })
    }
}

/// A coordinator whose ports are open.
pub struct CoordinatorServer {
    addresses: Addresses,
    raft: Handle,
    routing: RoutingView,
    requests: ActiveRequests,
    steps: StopSteps,
    tasks: JoinSet<Result<(), CoordinatorError>>,
    recorder: Recorder,
    recording: JoinSet<()>,
    reload_port: Option<ReloadPort>,
    /// Has a task while the process from before a reload finishes its requests.
    predecessor: TaskTracker,
    /// The threads are dropped after all that runs on them.
    threads: Threads,
    /// The lock of the data directory; `None` once a successor has it.
    lock: Option<Lock>,
}

impl CoordinatorServer {
    /// Checks the configuration, binds the ports and starts Raft and the servers.
    pub async fn start(
        config: CoordinatorConfig,
        env: Env,
        metrics: PrometheusHandle,
    ) -> Result<Self, CoordinatorError> {
        raise_file_limit();
        Self::start_on(ProcessSetup::real()?, config, env, metrics).await
    }

    /// Starts it with a small log and without threads of its own, so that a simulation decides the order of all its tasks.
    pub fn start_simulated(
        config: CoordinatorConfig,
        env: Env,
        metrics: PrometheusHandle,
        webhooks: Arc<dyn WebhookTransport>,
    ) -> BoxFuture<'static, Result<Self, CoordinatorError>> {
        let process = ProcessSetup {
            threads: Threads::shared(),
            sizes: LogSizes::SIMULATED,
            webhooks: Some(webhooks),
            command: None,
            predecessor: None,
        };

        Box::pin(Self::start_on(process, config, env, metrics))
    }

    async fn start_on(
        process: ProcessSetup<'_>,
        config: CoordinatorConfig,
        env: Env,
        metrics: PrometheusHandle,
    ) -> Result<Self, CoordinatorError> {
        let ProcessSetup { threads, sizes, webhooks, command, predecessor } = process;
        config.check()?;

        let steps = StopSteps::default();
        let env = if command.is_some() { release_ports_at(env, steps.released.clone()) } else { env };
        let tls = open_certificate(&config, &env)?;
        let env = tls
            .iter()
            .fold(env.with_consul(config.consul.as_ref()), |env, tls| env.with_tls(Arc::clone(tls)));

        // A successor gets the data last, so that as many errors as possible leave its predecessor serving.
        let mut lock = if predecessor.is_none() { Some(open_data_dir(&config, &env)?) } else { None };

        let clock = Arc::new(AgreedClock::new(Arc::clone(&env.wall_clock)));
        let env = Env { wall_clock: Arc::clone(&clock) as _, ..env };

        let recorder = Recorder::new(
            config.records.clone(),
            env.clone(),
            &config.data_dir,
            config.id,
            config.region.clone(),
        )?;

        let receivers = Receivers::new(&config, env.clone(), webhooks).map_err(CoordinatorError::Webhooks)?;
        let receivers = Arc::new(receivers);
        let health = HealthMonitor::new(
            &config,
            env.clone(),
            recorder.clone(),
            tls.clone(),
            Arc::clone(&receivers),
            clock,
        );

        let Ports { grpc, raft: raft_port, http, api, addresses } =
            Ports::bind(&config, &env, threads.raft.handle()).await?;

        let is_successor = predecessor.is_some();
        if let Some(predecessor) = predecessor {
            try_stores(&config, &env)?;
            predecessor.wait_for_data(&config).await.map_err(CoordinatorError::Reload)?;
            lock = Some(open_data_dir(&config, &env)?);
        }

        let about = addresses.coordinator_record(config.region.clone());
        let setup = RaftSetup {
            id: config.id,
            registration: about.clone(),
            hello: Hello::new(config.cluster.clone()),
            timings: config.timings.clone(),
            sizes,
            data_dir: config.data_dir.clone(),
            env: env.clone(),
            log_runtime: threads.log.handle().clone(),
            disk_runtime: threads.disk.handle().clone(),
        };

        let (raft, routes) = start_raft(setup, threads.raft.handle()).await?;
        check_certificate(&raft, tls.is_some()).await?;

        let reload_port = command.and_then(|command| open_reload_port(&config, command));
        let (advice, latest_advice) = watch::channel(None);
        let mut tasks = Tasks {
            config,
            env,
            raft,
            advice: latest_advice,
            steps,
            is_successor,
            api_opened: Default::default(),
            running: Default::default(),
            recorder,
            receivers,
            health,
            recording: Default::default(),
        };

        tasks.keep_records(&threads);
        let exposition = Exposition::new(&tasks.env, &tasks.config.data_dir, tls.clone(), gauges::HELP);
        let certificates = tasks.keep_certificate(tls, &addresses);
        tasks.serve_raft(raft_port, routes, threads.raft.handle());

        let (gauges, requests) = tasks.start_services(grpc, api, &threads, certificates)?;
        let routing = gauges.routing.clone();
        tasks.serve_http(http, metrics, gauges, exposition);
        tasks.join(&addresses);
        tasks.monitor_membership(about, advice);
        tasks.register(&addresses);

        let Tasks { config, raft, steps, running: tasks, recorder, recording, .. } = tasks;
        tracing::info!(
            id = %config.id, cluster = %config.cluster, grpc = %addresses.grpc, raft = %addresses.raft,
            http = %addresses.http, api = addresses.api.map(tracing::field::display), "coordinator is ready"
        );

        Ok(Self {
            addresses,
            raft,
            routing,
            requests,
            steps,
            tasks,
            recorder,
            recording,
            reload_port,
            predecessor: TaskTracker::new(),
            threads,
            lock,
        })
    }

    /// Returns the addresses at which others reach it, with the actual ports.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns the handle to Raft and the replicated state.
    pub fn raft(&self) -> &Handle {
        &self.raft
    }

    /// Returns a view of the routing table.
    pub fn routing(&self) -> &RoutingView {
        &self.routing
    }

    /// Serves until `shutdown` completes, a reload or a fatal error, then stops everything in order.
    pub async fn serve(mut self, shutdown: impl Future<Output = ()>) -> Result<(), CoordinatorError> {
        service::ready();
        self.predecessor.close();

        let reload_port = self.reload_port.take();
        let end = async move {
            tokio::select! {
                biased;
                () = shutdown => None,
                Some(successor) = OptionFuture::from(reload_port.as_ref().map(ReloadPort::next_successor)) => Some(successor),
            }
        };

        let mut forwarding = JoinSet::new();
        let outcome = match self.serve_until(end).await {
            Ok(Some(successor)) => self.hand_over(successor, &mut forwarding).await,
            Ok(None) => self.begin_stop().await,
            Err(error) => Err(error),
        };

        self.steps.closing.cancel();
        if outcome.is_ok() {
            tokio::join!(self.requests.wait_until_ended(), self.wait_for_predecessor());
        }

        self.steps.drained.cancel();
        let drain = async { while self.tasks.join_next().await.is_some() {} };
        if timeout(DRAIN_TIMEOUT, drain).await.is_err() {
            tracing::warn!("calls that were still running are aborted");
            self.tasks.abort_all();
        }

        self.raft.stop().await;
        self.recorder.end_forwarding();
        if timeout(DRAIN_TIMEOUT, forwarding.join_all()).await.is_err() {
            tracing::error!("the new process has not taken the last records");
        }

        self.recorder.flush().await;
        self.recording.abort_all();
        outcome
    }

    async fn begin_stop(&mut self) -> Result<(), CoordinatorError> {
        service::stopping(self.requests.drain_timeout());
        if self.raft.status().members.len() != 1 {
            return Ok(());
        }

        // The process cannot end before its longest answer, and until then its clients would have no other coordinator.
        tracing::info!("the only coordinator accepts requests until those that run now have ended");
        let requests = self.requests.clone();
        let current = join(requests.wait_for_current(), self.wait_for_predecessor());
        self.serve_until(current).await.map(drop)
    }

    /// Waits for the process from before a reload, whose last records this one writes. systemd would kill it with this one.
    fn wait_for_predecessor(&self) -> impl Future<Output = ()> + use<> {
        let predecessor = self.predecessor.clone();
        let limit = self.requests.drain_timeout();

        async move {
            if timeout(limit, predecessor.wait()).await.is_err() {
                tracing::warn!("the process from before the last reload still runs");
            }
        }
    }

    /// Gives a prepared successor the ports and the data directory, and waits until it serves.
    async fn hand_over(
        &mut self,
        mut successor: Successor,
        forwarding: &mut JoinSet<()>,
    ) -> Result<(), CoordinatorError> {
        tracing::info!("handing over to a new process");
        self.steps.released.cancel();
        self.steps.stop.cancel();

        let closing = self.steps.closing.clone();
        let close = async move {
            sleep(LAST_REQUEST_GRACE).await;
            closing.cancel();
        };

        let entries = self.recorder.begin_forwarding();
        let release = async {
            tokio::join!(self.steps.raft_closed.cancelled(), self.recorder.flush());
            self.lock = None;
            successor.release().await
        };

        // systemd watches this process until the successor serves.
        let (released, ()) = tokio::select! {
            outcome = join(release, close) => outcome,
            () = service::feed_watchdog(|| ready(true)) => return Ok(()),
        };

        forwarding.spawn(successor.forward(entries));
        released.map_err(|error| CoordinatorError::Reload(io::Error::other(error)))
    }

    /// Feeds the watchdog until `end` completes or a fatal error.
    async fn serve_until<T: Default>(&mut self, end: impl Future<Output = T>) -> Result<T, CoordinatorError> {
        tokio::select! {
            outcome = end => Ok(outcome),
            () = service::feed_watchdog(|| self.threads.all_answer()) => Ok(T::default()),
            ended = self.raft.wait_until_stopped() => Err(ended.into()),
            ended = self.tasks.join_next() => task_result(ended).map(|()| T::default()),
        }
    }
}

/// Locks the data directory, unless a later incarnation has replaced its cluster.
fn open_data_dir(config: &CoordinatorConfig, env: &Env) -> Result<Lock, CoordinatorError> {
    let lock = lock_data_dir(config, env)?;

    match Superseded::read(env.disk.as_ref(), &config.data_dir)? {
        Some(superseded) => Err(superseded.into_error(config.id)),
        None => Ok(lock),
    }
}

/// Opens the stores of a configuration as the tasks will, without calling them.
fn try_stores(config: &CoordinatorConfig, env: &Env) -> Result<(), CoordinatorError> {
    let backups = config.backups.iter().map(|backups| &backups.store);
    for address in backups.chain(&config.batches.store) {
        Store::open(address)?;
    }

    if let Some(cache) = config.answer_cache.clone() {
        GatewayCache::open(cache, env.clone())?;
    }
    if let Some(redis) = config.redis.clone() {
        drop(RedisCounters::new(redis, Arc::clone(&env.disk), env.random.as_ref())?);
    }

    Ok(())
}

/// A coordinator also serves from a file system without sockets.
fn open_reload_port(config: &CoordinatorConfig, command: OwnCommand) -> Option<ReloadPort> {
    let port = ReloadPort::bind(config, command);
    port.inspect_err(
        |error| tracing::warn!(%error, "data_dir takes no socket, so this coordinator cannot be reloaded"),
    )
    .ok()
}

/// Refuses to run without a certificate in a cluster that requires one, and stops Raft then.
async fn check_certificate(raft: &Handle, has_certificate: bool) -> Result<(), CoordinatorError> {
    if has_certificate || !raft.state().borrow().trust().is_closed() {
        return Ok(());
    }

    raft.stop().await;
    Err(CoordinatorError::NoCertificate)
}

/// Returns the error that a task ended with, if any.
fn task_result(
    ended: Option<Result<Result<(), CoordinatorError>, tokio::task::JoinError>>,
) -> Result<(), CoordinatorError> {
    match ended {
        Some(Ok(result)) => result,
        Some(Err(source)) => {
            Err(CoordinatorError::Server { name: "coordinator's", source: Box::new(source) })
        }
        None => Ok(()),
    }
}

/// Each node has a connection to this process and gets one from the gateway.
fn raise_file_limit() {
    match raise_open_file_limit() {
        Ok(files) if files < MIN_OPEN_FILES => {
            tracing::warn!(
                files,
                "open file limit is too low for a large cluster: raise the hard limit (`ulimit -Hn`, LimitNOFILE)"
            );
        }
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "open file limit could not be raised"),
    }
}

/// Reads the certificate of this coordinator, if it has one.
fn open_certificate(config: &CoordinatorConfig, env: &Env) -> Result<Option<Arc<Tls>>, CoordinatorError> {
    let tls = Tls::of_process(config.tls.as_ref(), &config.data_dir, &env.disk)?;
    if let Some(tls) = &tls {
        tls.check_holder(&config.cluster, &config.identity())?;
    }
    Ok(tls)
}

/// Creates the data directory and locks it for this process.
pub(crate) fn lock_data_dir(config: &CoordinatorConfig, env: &Env) -> Result<Lock, CoordinatorError> {
    let path = || config.data_dir.clone();
    env.disk
        .create_dir_all(&config.data_dir)
        .map_err(|source| CoordinatorError::DataDir { path: path(), source })?;

    env.disk
        .lock(&config.data_dir.join("lock"))
        .map_err(|source| CoordinatorError::InUse { path: path(), source })
}

async fn start_raft(setup: RaftSetup, runtime: &Runtime) -> Result<(Handle, Routes), CoordinatorError> {
    let started = runtime.spawn(helixflow_raft::start(setup)).await;
    let panicked = |source| CoordinatorError::Server { name: "Raft", source: Box::new(source) };
    Ok(started.map_err(panicked)??)
}
