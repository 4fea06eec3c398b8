//! The coordinator process: starts its ports, runtimes and tasks, and stops them in order.

use std::sync::Arc;

use futures::future::BoxFuture;
use helixflow_env::disk::Lock;
use helixflow_env::exposition::Exposition;
use helixflow_env::limits::raise_open_file_limit;
use helixflow_env::net::Tls;
use helixflow_env::{Env, service};
use helixflow_gateway::{ActiveRequests, RoutingView};
use helixflow_proto::hello::Hello;
use helixflow_raft::{Handle, LogSizes, RaftSetup};
use helixflow_records::Recorder;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::clock::AgreedClock;
use crate::config::CoordinatorConfig;
use crate::error::CoordinatorError;
use crate::notifications::{Receivers, WebhookTransport};
use crate::ports::{Addresses, Ports};
use crate::problems::HealthMonitor;
use crate::superseded::Superseded;
use crate::tasks::{DRAIN_TIMEOUT, Tasks};
use crate::threads::Threads;
use crate::{gauges, outdated_peers};

/// Open files for the connections of a thousand nodes, in both directions, and of clients. Fewer cause a warning.
const MIN_OPEN_FILES: u64 = 4096;

/// Runs a coordinator until `shutdown` completes or a fatal error.
///
/// The future is boxed because the compiler would otherwise generate the code of the whole coordinator again in each program that
/// awaits it.
pub fn run(
    config: CoordinatorConfig,
    env: Env,
    metrics: PrometheusHandle,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), CoordinatorError>> {
    Box::pin(async { CoordinatorServer::start(config, env, metrics).await?.serve(shutdown).await })
}

/// A coordinator whose ports are open.
pub struct CoordinatorServer {
    addresses: Addresses,
    raft: Handle,
    routing: RoutingView,
    requests: ActiveRequests,
    stop: CancellationToken,
    drained: CancellationToken,
    tasks: JoinSet<Result<(), CoordinatorError>>,
    recorder: Recorder,
    recording: JoinSet<()>,
    /// Dropped last: its threads, and the lock of the data directory.
    _resources: (Threads, Lock),
}

impl CoordinatorServer {
    /// Checks the configuration, binds the ports and starts Raft and the servers.
    pub async fn start(
        config: CoordinatorConfig,
        env: Env,
        metrics: PrometheusHandle,
    ) -> Result<Self, CoordinatorError> {
        raise_file_limit();
        Self::start_on(Threads::start()?, LogSizes::default(), config, env, metrics, None).await
    }

    /// Starts it with a small log and without threads of its own, so that a simulation decides the order of all its tasks.
    pub fn start_simulated(
        config: CoordinatorConfig,
        env: Env,
        metrics: PrometheusHandle,
        webhooks: Arc<dyn WebhookTransport>,
    ) -> BoxFuture<'static, Result<Self, CoordinatorError>> {
        Box::pin(Self::start_on(Threads::shared(), LogSizes::SIMULATED, config, env, metrics, Some(webhooks)))
    }

    async fn start_on(
        threads: Threads,
        sizes: LogSizes,
        config: CoordinatorConfig,
        env: Env,
        metrics: PrometheusHandle,
        webhooks: Option<Arc<dyn WebhookTransport>>,
    ) -> Result<Self, CoordinatorError> {
        config.check()?;
        let tls = open_certificate(&config, &env)?;
        let env = tls
            .iter()
            .fold(env.with_consul(config.consul.as_ref()), |env, tls| env.with_tls(Arc::clone(tls)));
        let lock = lock_data_dir(&config, &env)?;
        if let Some(superseded) = Superseded::read(env.disk.as_ref(), &config.data_dir)? {
            return Err(superseded.into_error(config.id));
        }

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
        check_cluster(&raft, &config, &env, tls.is_some()).await?;

        let stop = Default::default();
        let drained = Default::default();
        let recording = Default::default();
        let (advice, latest_advice) = watch::channel(None);
        let mut tasks = Tasks {
            config,
            env,
            raft,
            advice: latest_advice,
            stop,
            drained,
            running: Default::default(),
            recorder,
            receivers,
            health,
            recording,
        };

        tasks.keep_records(&threads);
        let exposition = Exposition::new(&tasks.env, &tasks.config.data_dir, tls.clone(), gauges::HELP);
        let certificates = tasks.keep_certificate(tls, &addresses);
        tasks.serve_raft(raft_port, routes, threads.raft.handle());

        let (gauges, requests) = tasks.serve_clients(grpc, api, &threads, certificates)?;
        let routing = gauges.routing.clone();
        tasks.serve_http(http, metrics, gauges, exposition);
        tasks.join(&addresses);
        tasks.monitor_membership(about, advice);
        tasks.register(&addresses);

        let Tasks { config, raft, stop, drained, running: tasks, recorder, recording, .. } = tasks;
        tracing::info!(
            id = %config.id, cluster = %config.cluster, grpc = %addresses.grpc, raft = %addresses.raft,
            http = %addresses.http, api = addresses.api.map(tracing::field::display), "coordinator is ready"
        );

        Ok(Self {
            addresses,
            raft,
            routing,
            requests,
            stop,
            drained,
            tasks,
            recorder,
            recording,
            _resources: (threads, lock),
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

    /// Serves until `shutdown` completes or a fatal error, then stops everything in order.
    pub async fn serve(mut self, shutdown: impl Future<Output = ()>) -> Result<(), CoordinatorError> {
        service::ready();
        let mut outcome = self.serve_until(shutdown).await;
        service::stopping(self.requests.drain_timeout());

        // The process cannot end before its longest answer, and until then its clients would have no other coordinator.
        let is_only_coordinator = self.raft.status().members.len() == 1;
        if outcome.is_ok() && is_only_coordinator {
            tracing::info!("the only coordinator accepts requests until those that run now have ended");
            let requests = self.requests.clone();
            outcome = self.serve_until(requests.wait_for_current()).await;
        }

        self.stop.cancel();
        if outcome.is_ok() {
            self.requests.wait_until_ended().await;
        }

        self.drained.cancel();
        let drain = async { while self.tasks.join_next().await.is_some() {} };
        if timeout(DRAIN_TIMEOUT, drain).await.is_err() {
            tracing::warn!("calls that were still running are aborted");
            self.tasks.abort_all();
        }

        self.raft.stop().await;
        self.recorder.flush().await;
        self.recording.abort_all();
        outcome
    }

    /// Feeds the watchdog until `end` completes or a fatal error.
    async fn serve_until(&mut self, end: impl Future<Output = ()>) -> Result<(), CoordinatorError> {
        let (threads, _) = &self._resources;
        tokio::select! {
            () = end => Ok(()),
            () = service::feed_watchdog(|| threads.all_answer()) => Ok(()),
            ended = self.raft.wait_until_stopped() => Err(ended.into()),
            ended = self.tasks.join_next() => task_result(ended),
        }
    }
}

/// Checks that this coordinator can serve the cluster in its stored state. Stops Raft if it cannot.
async fn check_cluster(
    raft: &Handle,
    config: &CoordinatorConfig,
    env: &Env,
    has_certificate: bool,
) -> Result<(), CoordinatorError> {
    let state = Arc::clone(&raft.state().borrow());
    let checked = if !has_certificate && state.trust().is_closed() {
        Err(CoordinatorError::NoCertificate)
    } else {
        outdated_peers::check(env, &Hello::new(config.cluster.clone()), config.id, state.coordinators()).await
    };

    if checked.is_err() {
        raft.stop().await;
    }

    checked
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
