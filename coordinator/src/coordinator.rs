//! The coordinator process: starts its ports, runtimes and tasks, and stops them in order.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use helixflow_env::consul::{self, ServiceInstance};
use helixflow_env::disk::Lock;
use helixflow_env::exposition::Exposition;
use helixflow_env::limits::raise_open_file_limit;
use helixflow_env::net::{Listener, Tls, grpc};
use helixflow_env::runtime::DedicatedRuntime;
use helixflow_env::{Env, Randomness, service};
use helixflow_model::{Identity, RequestId, Role};
use helixflow_policy::failover::Advice;
use helixflow_policy::state;
use helixflow_proto::context::{ContextLayer, FindClient, Trust};
use helixflow_proto::hello::{Hello, HelloLayer};
use helixflow_proto::v1::cluster_service_server::ClusterServiceServer;
use helixflow_proto::v1::digest_service_server::DigestServiceServer;
use helixflow_proto::v1::identity_service_server::IdentityServiceServer;
use helixflow_proto::v1::placement_service_server::PlacementServiceServer;
use helixflow_proto::v1::quota_service_server::QuotaServiceServer;
use helixflow_proto::v1::telemetry_service_server::TelemetryServiceServer;
use helixflow_proto::v1::{AddCoordinatorRequest, TrustUpdate};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::ServiceBuilder;
use tower::util::MapResponseLayer;

use crate::access::Access;
use crate::certificates::{self, CertificateKeeper, Issuer};
use crate::cluster::LeaderPlan;
use crate::config::CoordinatorConfig;
use crate::digests::{Exchange, MAX_DIGEST_BYTES, Others, PeerLiveness};
use crate::error::CoordinatorError;
use crate::gateway::{self, Gateway, Requests, RoutingView};
use crate::gauges::{self, Gauges};
use crate::http::HttpState;
use crate::membership_monitor::{self, MembershipMonitor};
use crate::offload::Offloaded;
use crate::ports::{Addresses, Ports};
use crate::quotas::{QuotaLedger, Quotas, RedisCounters};
use crate::raft::{Handle, LogSizes, RaftSetup, SlowTickRuntime};
use crate::reconcile::{LastPlan, Reconciler};
use crate::telemetry::{MAX_REPORT_BYTES, Telemetry};
use crate::threads::Threads;
use crate::{cluster, digests, http, quotas, raft, telemetry};

/// Open files for the connections of a thousand nodes, in both directions, and of clients. Fewer cause a warning.
const MIN_OPEN_FILES: u64 = 4096;
/// How long connections and calls other than requests may take to end when the process stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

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
    requests: Requests,
    stop: CancellationToken,
    drained: CancellationToken,
    tasks: JoinSet<Result<(), CoordinatorError>>,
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
        Self::start_on(Threads::start()?, LogSizes::default(), config, env, metrics).await
    }

    /// Starts it with a small log and without threads of its own, so that a simulation decides the order of all its tasks.
    pub fn start_simulated(
        config: CoordinatorConfig,
        env: Env,
        metrics: PrometheusHandle,
    ) -> BoxFuture<'static, Result<Self, CoordinatorError>> {
        Box::pin(Self::start_on(Threads::shared(), LogSizes::SIMULATED, config, env, metrics))
    }

    async fn start_on(
        threads: Threads,
        sizes: LogSizes,
        config: CoordinatorConfig,
        env: Env,
        metrics: PrometheusHandle,
    ) -> Result<Self, CoordinatorError> {
        config.check()?;
        let tls = open_certificate(&config, &env)?;
        let env = tls
            .iter()
            .fold(env.with_consul(config.consul.as_ref()), |env, tls| env.with_tls(Arc::clone(tls)));
        let lock = lock_data_dir(&config, &env)?;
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
        if tls.is_none() && raft.state().borrow().trust().is_closed() {
            return Err(CoordinatorError::NoCertificate);
        }
        let (stop, drained, running) = Default::default();
        let (advice, latest_advice) = watch::channel(None);
        let mut tasks = Tasks { config, env, raft, advice: latest_advice, stop, drained, running };
        let exposition = Exposition::new(&tasks.env, tls.clone(), gauges::HELP);
        let trust = tasks.keep_certificate(tls, &addresses);
        tasks.serve_raft(raft_port, routes, threads.raft.handle());
        let (gauges, requests) = tasks.serve_clients((grpc, api), &threads.gateways, trust)?;
        let routing = gauges.routing.clone();
        tasks.serve_http(http, metrics, gauges, exposition);
        let joining = membership_monitor::join(
            tasks.raft.clone(),
            tasks.env.clone(),
            tasks.config.join.clone(),
            AddCoordinatorRequest { raft: addresses.raft.clone(), observer: tasks.config.observer },
        );
        tasks.run_until_stopped(joining);
        tasks.monitor_membership(about, advice);
        tasks.register(&addresses);
        let Tasks { config, raft, stop, drained, running: tasks, .. } = tasks;
        tracing::info!(
            id = %config.id, cluster = %config.cluster, grpc = %addresses.grpc, raft = %addresses.raft,
            http = %addresses.http, api = addresses.api.map(tracing::field::display), "coordinator is ready"
        );
        Ok(Self { addresses, raft, routing, requests, stop, drained, tasks, _resources: (threads, lock) })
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
        let (threads, _) = &self._resources;
        let outcome = tokio::select! {
            () = shutdown => Ok(()),
            () = service::feed_watchdog(|| threads.all_answer()) => Ok(()),
            ended = self.raft.wait_until_stopped() => Err(ended.into()),
            ended = self.tasks.join_next() => task_result(ended),
        };
        service::stopping();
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
        outcome
    }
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

fn identity(config: &CoordinatorConfig) -> Identity {
    Identity::coordinator(config.id, config.region.clone())
}

/// Reads the certificate of this coordinator, if it has one.
fn open_certificate(config: &CoordinatorConfig, env: &Env) -> Result<Option<Arc<Tls>>, CoordinatorError> {
    let tls = Tls::of_process(config.tls.as_ref(), &config.data_dir, &env.disk)?;
    if let Some(tls) = &tls {
        tls.check_holder(&config.cluster, &identity(config))?;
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
    let started = runtime.spawn(async {
        SlowTickRuntime::delay_ticks(setup.timings.heartbeat, Arc::clone(&setup.env.random));
        raft::start::<SlowTickRuntime>(setup).await
    });
    let started = started.await;
    let panicked = |source| CoordinatorError::Server { name: "Raft", source: Box::new(source) };
    Ok(started.map_err(panicked)??)
}

/// The tasks of a coordinator that is starting, and what they share.
struct Tasks {
    config: CoordinatorConfig,
    env: Env,
    raft: Handle,
    /// Advice on timings that do not fit the network.
    advice: watch::Receiver<Option<Advice>>,
    stop: CancellationToken,
    /// Cancelled after `stop`, once the last request has ended. Until then nodes report, and the routing table follows.
    drained: CancellationToken,
    running: JoinSet<Result<(), CoordinatorError>>,
}

impl Tasks {
    /// Serves the Raft port on Raft's runtime. When the process stops, port and Raft end at once, so that another coordinator can
    /// lead while this one serves its last requests.
    fn serve_raft(&mut self, port: Listener, routes: Routes, runtime: &Runtime) {
        let server = grpc::server()
            .layer(HelloLayer::new(Hello::new(self.config.cluster.clone())))
            .layer(context_layer(Trust::Members, Arc::clone(&self.env.random)))
            .add_routes(routes)
            .serve_with_incoming(grpc::incoming(port));
        let (stop, raft) = (self.stop.clone(), self.raft.clone());
        let serve = async move {
            tokio::select! {
                ended = server => return ended.map_err(|source| server_error("Raft port's", source)),
                () = stop.cancelled() => {}
            }
            raft.stop().await;
            Ok(())
        };
        self.running.spawn_on(serve, runtime);
    }

    fn serve_http(&mut self, port: Listener, metrics: PrometheusHandle, gauges: Gauges, text: Exposition) {
        let (raft, stop) = (self.raft.clone(), self.stop.clone());
        let state = HttpState { raft, metrics, gauges, exposition: text, stop };
        let serve = http::serve(port, state, self.drained.clone());
        self.running.spawn(async move { serve.await.map_err(|source| server_error("HTTP", source)) });
    }

    /// Keeps this coordinator's record and membership correct.
    fn monitor_membership(&mut self, about: state::Coordinator, advice: watch::Sender<Option<Advice>>) {
        let monitor = MembershipMonitor {
            raft: self.raft.clone(),
            about,
            timings: self.config.timings.clone(),
            random: Arc::clone(&self.env.random),
            advice,
        };
        let stop = self.stop.clone();
        self.running.spawn(async move { stop.run_until_cancelled(monitor.watch()).await.unwrap_or(Ok(())) });
    }

    /// Keeps this coordinator registered in Consul, if it is to be. It drains only when it stops.
    fn register(&mut self, addresses: &Addresses) {
        let Some(agent) = self.config.consul.clone() else { return };
        let instance = ServiceInstance {
            role: Role::Coordinator,
            cluster: self.config.cluster.clone(),
            region: self.config.region.clone(),
            zone: None,
            grpc: addresses.grpc.clone(),
            http: addresses.http,
            api: addresses.api,
        };
        let (env, stop) = (self.env.clone(), self.stop.clone().cancelled_owned());
        self.running.spawn(async move {
            Box::pin(consul::keep_registered(env, agent, instance, watch::channel(false).1, stop)).await;
            Ok(())
        });
    }

    /// Renews the certificate, and returns whom to trust.
    fn keep_certificate(
        &mut self,
        tls: Option<Arc<Tls>>,
        addresses: &Addresses,
    ) -> watch::Receiver<TrustUpdate> {
        let (updates, trust) = watch::channel(TrustUpdate::default());
        if let Some(tls) = tls.clone() {
            self.run_until_stopped(async move { tls.keep_current().await });
        }
        let keeper = CertificateKeeper {
            issuer: self.issuer(),
            tls,
            first: (identity(&self.config), Tls::first_certificate(&self.config.data_dir)),
            hosts: certificates::hosts(&addresses.grpc),
            state: self.raft.state(),
            updates,
        };
        self.run_until_stopped(keeper.run());
        trust
    }

    /// Returns what finds out who clients are.
    fn find_client(&mut self) -> FindClient {
        let (us, issuers) = ((self.config.cluster.clone(), self.config.id), self.config.issuers.clone());
        let access = Arc::new(Access::new(us, self.env.clone(), self.raft.state(), issuers));
        self.run_until_stopped(Arc::clone(&access).keep_current());
        Arc::new(move |secret| access.find(secret))
    }

    fn issuer(&self) -> Issuer {
        Issuer { cluster: self.config.cluster.clone(), env: self.env.clone() }
    }

    /// Serves the HTTP interface, on the same threads as gRPC. The server is tonic's: it serves any router, with the bounds of all ports.
    fn serve_api(
        &mut self,
        port: Listener,
        runtimes: &[DedicatedRuntime],
        gateway: &Gateway,
        find_client: &FindClient,
        cluster: &cluster::Client,
    ) {
        let incoming = grpc::incoming_by_turns(port, runtimes.len());
        for (thread, (runtime, incoming)) in runtimes.iter().zip(incoming).enumerate() {
            let context = context_layer(Trust::Clients, Arc::clone(&self.env.random));
            let server = grpc::server()
                .accept_http1(true)
                .layer(MapResponseLayer::new(gateway::translate_refusal))
                .layer(context.with_keys(Arc::clone(find_client)))
                .serve_with_incoming_shutdown(
                    gateway.http_api(thread, cluster.clone()),
                    incoming,
                    self.stop.clone().cancelled_owned(),
                );
            let serve =
                async move { server.await.map_err(|source| server_error("HTTP interface's", source)) };
            self.running.spawn_on(serve, runtime.handle());
        }
    }

    /// Serves the ports for clients, nodes and operators, and starts the reconcile loop.
    fn serve_clients(
        &mut self,
        (port, api): (Listener, Option<Listener>),
        runtimes: &[DedicatedRuntime],
        trust: watch::Receiver<TrustUpdate>,
    ) -> Result<(Gauges, Requests), CoordinatorError> {
        let telemetry = Telemetry::new();
        self.run_until(self.drained.clone(), telemetry.clone().publish());
        let random = Arc::clone(&self.env.random);
        let (liveness, is_reporter) = self.exchange_digests(&telemetry);
        let (last_plan, planned) = watch::channel(None);
        let reconciler = Reconciler {
            raft: self.raft.clone(),
            reports: telemetry.watch(),
            is_reporter,
            liveness: liveness.clone(),
            others: Others { env: self.env.clone(), hello: Hello::new(self.config.cluster.clone()) },
            lease: self.config.timings.node_lease,
            random: Arc::clone(&random),
            last_plan,
        };
        self.run_until_stopped(reconciler.run());
        let (quotas, ledger) = self.keep_quotas()?;
        let gateway = self.gateway(&telemetry, quotas);
        let (other_routes, cluster) = self.routes(&telemetry, liveness, planned.clone(), trust, ledger);
        let find_client = self.find_client();
        if let Some(api) = api {
            self.serve_api(api, runtimes, &gateway, &find_client, &cluster);
        }
        let (lease, started) = (self.config.timings.node_lease, Instant::now());
        let gauges =
            Gauges { routing: gateway.routing(), reports: telemetry.watch(), planned, lease, started };
        let views = (gauges, gateway.requests());
        let incoming = grpc::incoming_by_turns(port, runtimes.len());
        for (thread, (runtime, incoming)) in runtimes.iter().zip(incoming).enumerate() {
            let routes = gateway
                .add_to(other_routes.clone(), thread)
                .map_err(|source| server_error("gRPC", source))?;
            let service = ServiceBuilder::new()
                .layer(HelloLayer::new(Hello::new(self.config.cluster.clone())))
                .layer(context_layer(Trust::Clients, Arc::clone(&random)).with_keys(Arc::clone(&find_client)))
                .layer(MapResponseLayer::new(gateway::explain_reply))
                .service(routes);
            let server = gateway::serve(service, incoming, self.stop.clone());
            self.running.spawn_on(server.map(Ok), runtime.handle());
        }
        self.run_until(self.drained.clone(), gateway.keep_current());
        Ok(views)
    }

    /// Starts the digests between regions. Returns the heartbeats of this region's coordinators, and whether this one is the
    /// regional reporter.
    fn exchange_digests(&mut self, telemetry: &Telemetry) -> (PeerLiveness, watch::Receiver<bool>) {
        let (is_reporter, reporter_status) = watch::channel(false);
        let liveness = PeerLiveness::default();
        let exchange = Exchange {
            env: self.env.clone(),
            hello: Hello::new(self.config.cluster.clone()),
            us: self.raft.identity().0,
            region: self.config.region.clone(),
            state: self.raft.state(),
            reports: telemetry.watch(),
            liveness: liveness.clone(),
            is_reporter,
        };
        self.run_until_stopped(exchange.run());
        (liveness, reporter_status)
    }

    /// Runs a task until the process stops.
    fn run_until_stopped(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.run_until(self.stop.clone(), work);
    }

    fn run_until(&mut self, end: CancellationToken, work: impl Future<Output = ()> + Send + 'static) {
        self.running.spawn(async move {
            end.run_until_cancelled(work).await;
            Ok(())
        });
    }

    /// Starts what admits requests within the quotas. Returns it with the ledger that it uses as the leader.
    fn keep_quotas(&mut self) -> Result<(Arc<Quotas>, Arc<QuotaLedger>), CoordinatorError> {
        let redis = match self.config.redis.clone() {
            Some(redis) => {
                let (counters, work) =
                    RedisCounters::new(redis, self.env.disk.as_ref(), self.env.random.as_ref())?;
                let stop = self.stop.clone();
                // The last requests still have to give back their places.
                tokio::spawn(async move {
                    tokio::select! {
                        () = work => {}
                        () = async { stop.cancelled().await; sleep(gateway::DRAIN_PERIOD + DRAIN_TIMEOUT).await } => {}
                    }
                });
                Some(counters)
            }
            None => None,
        };
        let (hello, ledger) = (Hello::new(self.config.cluster.clone()), Arc::default());
        let (quotas, exchange) =
            quotas::Exchange::new(self.raft.clone(), &self.env, hello, Arc::clone(&ledger), redis);
        self.run_until_stopped(exchange.run());
        Ok((quotas, ledger))
    }

    fn gateway(&self, telemetry: &Telemetry, quotas: Arc<Quotas>) -> Gateway {
        let raft = self.raft.clone();
        Gateway::new(gateway::Inputs {
            env: self.env.clone(),
            hello: Hello::new(self.config.cluster.clone()),
            id: self.config.id,
            region: self.config.region.clone(),
            reflection: self.config.reflection,
            state: self.raft.state(),
            quorum_age: Box::new(move || raft.status().quorum_age),
            reports: telemetry.watch(),
            quotas,
            stop: self.stop.clone(),
        })
    }

    /// Returns the services of the port for clients, nodes and operators, and the client by which the HTTP interface calls one of them.
    fn routes(
        &self,
        telemetry: &Telemetry,
        liveness: PeerLiveness,
        planned: watch::Receiver<Option<LastPlan>>,
        trust: watch::Receiver<TrustUpdate>,
        ledger: Arc<QuotaLedger>,
    ) -> (Routes, cluster::Client) {
        let network = Arc::clone(&self.env.network);
        let reports =
            telemetry::Service::new(telemetry.clone(), network, self.raft.state(), self.drained.clone());
        let reports = TelemetryServiceServer::new(reports).max_decoding_message_size(MAX_REPORT_BYTES);
        let region = self.config.region.clone();
        let digests = digests::Service::new(region, telemetry.clone(), liveness, self.raft.state());
        let digests = DigestServiceServer::new(digests).max_decoding_message_size(MAX_DIGEST_BYTES);
        let name = self.config.cluster.clone();
        let leader_plan = LeaderPlan::new(self.raft.clone(), planned, &self.env, name);
        let cluster = cluster::Service::new(
            self.config.cluster.clone(),
            telemetry.watch(),
            leader_plan.clone(),
            self.advice.clone(),
            self.config.timings.node_lease,
            Arc::clone(&self.env.wall_clock),
            self.stop.clone(),
        );
        let certificates = certificates::Service {
            issuer: self.issuer(),
            raft: self.raft.clone(),
            updates: trust,
            stop: self.stop.clone(),
        };
        let quotas = QuotaServiceServer::new(quotas::Service { raft: self.raft.clone(), ledger });
        let here = Runtime::current();
        let cluster = Offloaded::new(ClusterServiceServer::new(cluster), &here);
        let client = cluster::Client::new(cluster.clone());
        let routes = Routes::new(reports)
            .add_service(Offloaded::new(IdentityServiceServer::new(certificates), &here))
            .add_service(Offloaded::new(digests, &here))
            .add_service(Offloaded::new(quotas, &here))
            .add_service(Offloaded::new(PlacementServiceServer::new(leader_plan), &here))
            .add_service(cluster);
        (routes, client)
    }
}

/// Returns the layer that gives each call its context.
fn context_layer(trust: Trust, random: Arc<dyn Randomness>) -> ContextLayer {
    ContextLayer::new(trust, move || RequestId::from_random(random.next_u64()))
}

fn server_error(
    name: &'static str,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> CoordinatorError {
    CoordinatorError::Server { name, source: source.into() }
}
