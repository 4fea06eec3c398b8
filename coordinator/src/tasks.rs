//! The servers and tasks of a coordinator, and how they are connected.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use helixflow_env::consul::{self, ServiceInstance};
use helixflow_env::exposition::Exposition;
use helixflow_env::net::{Listener, Tls, grpc};
use helixflow_env::runtime::DedicatedRuntime;
use helixflow_env::{Env, Randomness};
use helixflow_gateway::quotas::{Quotas, RedisCounters};
use helixflow_gateway::telemetry::Telemetry;
use helixflow_gateway::{
    ActiveRequests, Batches, Gateway, GatewayCache, GatewaySetup, RecentConversations, ResponseStore,
};
use helixflow_model::{RequestId, Role};
use helixflow_policy::failover::Advice;
use helixflow_policy::state;
use helixflow_proto::context::{ContextLayer, FindClient, OnRefusal, Trust};
use helixflow_proto::hello::{Hello, HelloLayer};
use helixflow_proto::v1::cluster_service_server::ClusterServiceServer;
use helixflow_proto::v1::compliance_service_server::ComplianceServiceServer;
use helixflow_proto::v1::console_service_server::ConsoleServiceServer;
use helixflow_proto::v1::deployment_service_server::DeploymentServiceServer;
use helixflow_proto::v1::digest_service_server::DigestServiceServer;
use helixflow_proto::v1::model_service_server::ModelServiceServer;
use helixflow_proto::v1::operations_service_server::OperationsServiceServer;
use helixflow_proto::v1::placement_service_server::PlacementServiceServer;
use helixflow_proto::v1::quota_service_server::QuotaServiceServer;
use helixflow_proto::v1::record_service_server::RecordServiceServer;
use helixflow_proto::v1::telemetry_service_server::TelemetryServiceServer;
use helixflow_proto::v1::{AddCoordinatorRequest, TrustUpdate};
use helixflow_raft::Handle;
use helixflow_records::Recorder;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::runtime::Handle as Runtime;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::access::Access;
use crate::backups::{BackupSchedule, BackupStore};
use crate::certificates::{self, CertificateKeeper, Enrollment, Issuer, OwnBinary};
use crate::cluster::LeaderPlan;
use crate::cluster::confirm_state;
use crate::compliance::{self, Stores};
use crate::config::CoordinatorConfig;
use crate::console::{Console, UsageCache};
use crate::digests::{Exchange, MAX_DIGEST_BYTES, Others, PeerLiveness};
use crate::error::CoordinatorError;
use crate::gauges::Gauges;
use crate::http::HttpState;
use crate::local_backups::LocalBackups;
use crate::membership_monitor::{self, MembershipMonitor};
use crate::notifications::{LogKeeper, Receivers};
use crate::offload::Offloaded;
use crate::operations::{self, LogRelay};
use crate::ports::Addresses;
use crate::problems::{HealthMonitor, Problems};
use crate::quotas::QuotaLedger;
use crate::reconcile::{LastPlan, MAX_DEMAND_REPORTS, Reconciler};
use crate::records::{Audited, Auditor};
use crate::stop_steps::StopSteps;
use crate::telemetry::MAX_REPORT_BYTES;
use crate::threads::Threads;
use crate::{batches, cluster, digests, http, models, quotas, records, telemetry};

/// How long connections and calls other than requests may take to end when the process stops.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait of a reloaded coordinator for its nodes, which connect again at once.
const FIRST_REPORTS_TIMEOUT: Duration = Duration::from_secs(2);

/// The tasks of a coordinator that is starting, and what they share.
pub(crate) struct Tasks {
    pub(crate) config: CoordinatorConfig,
    pub(crate) env: Env,
    pub(crate) raft: Handle,
    /// Advice on timings that do not fit the network.
    pub(crate) advice: watch::Receiver<Option<Advice>>,
    pub(crate) steps: StopSteps,
    /// Whether a reload has started this process, so that clients are waiting for it.
    pub(crate) is_successor: bool,
    /// Cancelled once the HTTP interface may accept connections.
    pub(crate) api_opened: CancellationToken,
    pub(crate) running: JoinSet<Result<(), CoordinatorError>>,
    pub(crate) recorder: Recorder,
    pub(crate) receivers: Arc<Receivers>,
    pub(crate) health: HealthMonitor,
    /// What writes the records. It outlasts the other tasks, whose last requests it records.
    pub(crate) recording: JoinSet<()>,
}

impl Tasks {
    /// Serves the Raft port on Raft's runtime. When the process stops, port and Raft end at once, so that another coordinator can
    /// lead while this one serves its last requests.
    pub(crate) fn serve_raft(&mut self, port: Listener, routes: Routes, runtime: &Runtime) {
        // Only a server with a shutdown signal tells its peers to go away when it is dropped. After a reload, they would otherwise keep
        // calling this process instead of its successor.
        let shutdown = std::future::pending();
        let server = grpc::server()
            .layer(HelloLayer::new(Hello::new(self.config.cluster.clone())))
            .layer(context_layer(Trust::Members, Arc::clone(&self.env.random)))
            .add_routes(routes)
            .serve_with_incoming_shutdown(grpc::incoming(port), shutdown);

        let stop = self.steps.stop.clone();
        let raft = self.raft.clone();
        let closed = self.steps.raft_closed.clone().drop_guard();
        let serve = async move {
            let _closed = closed;
            tokio::select! {
                ended = server => return ended.map_err(|source| server_error("Raft port's", source)),
                () = stop.cancelled() => {}
            }
            raft.stop().await;
            Ok(())
        };
        self.running.spawn_on(serve, runtime);
    }

    pub(crate) fn serve_http(
        &mut self,
        port: Listener,
        metrics: PrometheusHandle,
        gauges: Gauges,
        text: Exposition,
    ) {
        let raft = self.raft.clone();
        let stop = self.steps.stop.clone();
        let state = HttpState { raft, metrics, gauges, exposition: text, stop };
        let serve = http::serve(port, state, self.steps.released.clone());
        self.running.spawn(async move { serve.await.map_err(|source| server_error("HTTP", source)) });
    }

    pub(crate) fn keep_records(&mut self, threads: &Threads) {
        self.recording.spawn_on(self.recorder.clone().write(), threads.record_writer.handle());
        self.work_on_records(Box::pin(self.recorder.clone().maintain()), threads);
    }

    /// Runs a task that reads or deletes record files, for as long as they belong to this process.
    fn work_on_records(&mut self, work: BoxFuture<'static, ()>, threads: &Threads) {
        let work = self.steps.released.clone().run_until_cancelled_owned(work);
        self.recording.spawn_on(work.map(drop), threads.records.handle());
    }

    /// Opens the stores that the configuration names, and starts what looks after them.
    fn open_stores(&mut self, threads: &Threads) -> Result<Stores, CoordinatorError> {
        let config = self.config.clone();
        let env = self.env.clone();
        let raft = self.raft.clone();
        let backups =
            config.backups.clone().map(|backups| BackupStore::open(backups, &config.cluster)).transpose()?;
        if let Some(store) = backups.clone() {
            let schedule = BackupSchedule::new(store, raft.clone(), env.clone(), self.health.backup.clone());
            self.run_until_stopped(Box::pin(schedule.run()));
        }

        // Also without new backups, an erasure has to reach the old ones.
        let local_backups = LocalBackups::new(env.clone(), &config.data_dir, raft.state());
        if config.local_backups {
            let work = Arc::clone(&local_backups).run(self.health.local_backup_error.clone());
            let work = self.steps.stop.clone().run_until_cancelled_owned(work);
            self.running.spawn_on(work.map(|_| Ok(())), threads.disk.handle());
        }

        let cache =
            config.answer_cache.clone().map(|cache| GatewayCache::open(cache, env.clone())).transpose()?;
        if let Some(cache) = cache.clone() {
            self.run_until_stopped(Box::pin(cache.expire()));
        }

        let responses = ResponseStore::new(&config.responses, config.id);
        self.run_until_stopped(Box::pin(Arc::clone(&responses).expire()));
        Ok(Stores {
            batches: batches::open(&config, &env, &raft, threads.records.handle().clone())?,
            responses,
            conversations: RecentConversations::new(
                config.id,
                Duration::from_secs(config.handover_timeout_s.into()),
            ),
            usage: Arc::new(UsageCache::new(self.recorder.clone(), env.clone(), config.region.clone())),
            config,
            env,
            raft,
            recorder: self.recorder.clone(),
            cache,
            redis: self.connect_redis()?,
            backups,
            local_backups,
        })
    }

    /// Asks the coordinators that the configuration names to add this one, as long as it is in no cluster.
    pub(crate) fn join(&mut self, addresses: &Addresses) {
        let request = AddCoordinatorRequest { raft: addresses.raft.clone(), observer: self.config.observer };
        let joining =
            membership_monitor::join(self.raft.clone(), self.env.clone(), self.config.join.clone(), request);
        self.run_until_stopped(joining);
    }

    /// Keeps this coordinator's record and membership correct.
    pub(crate) fn monitor_membership(
        &mut self,
        about: state::Coordinator,
        advice: watch::Sender<Option<Advice>>,
    ) {
        let monitor = MembershipMonitor {
            raft: self.raft.clone(),
            about,
            timings: self.config.timings.clone(),
            env: self.env.clone(),
            data_dir: self.config.data_dir.clone(),
            advice,
        };

        let stop = self.steps.stop.clone();
        self.running.spawn(async move { stop.run_until_cancelled(monitor.watch()).await.unwrap_or(Ok(())) });
    }

    /// Keeps this coordinator registered in Consul, if it is to be. It drains only when it stops.
    pub(crate) fn register(&mut self, addresses: &Addresses) {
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

        let env = self.env.clone();
        let stop = self.steps.stop.clone().cancelled_owned();
        self.running.spawn(async move {
            Box::pin(consul::keep_registered(env, agent, instance, watch::channel(false).1, stop)).await;
            Ok(())
        });
    }

    /// Renews the certificate, and returns the service that issues those of others.
    pub(crate) fn keep_certificate(
        &mut self,
        tls: Option<Arc<Tls>>,
        addresses: &Addresses,
    ) -> certificates::Service {
        let (updates, trust) = watch::channel(TrustUpdate::default());
        let enrollment = Enrollment::new(&self.config, &self.env, tls.clone());
        if let Some(tls) = tls.clone() {
            self.run_until_stopped(async move { tls.keep_current().await });
        }

        let keeper = CertificateKeeper {
            issuer: self.issuer(),
            tls,
            first: (self.config.identity(), Tls::first_certificate(&self.config.data_dir)),
            hosts: self.config.hosts(&addresses.grpc),
            may_lack_hosts: !self.config.certificate_hosts.is_empty(),
            state: self.raft.state(),
            updates,
        };
        self.run_until_stopped(keeper.run());

        certificates::Service {
            issuer: self.issuer(),
            raft: self.raft.clone(),
            updates: trust,
            stop: self.steps.stop.clone(),
            enrollment,
            binary: OwnBinary::default(),
            address: addresses.grpc.clone(),
        }
    }

    /// Returns what finds out who clients are.
    fn find_client(&mut self) -> FindClient {
        let cluster = self.config.cluster.clone();
        let issuers = self.config.issuers.clone();
        let access = Arc::new(Access::new(
            cluster,
            self.config.id,
            self.env.clone(),
            self.raft.state(),
            issuers,
            self.config.console.clone(),
        ));
        self.run_until_stopped(Arc::clone(&access).keep_current());
        Arc::new(move |secret| access.find(secret))
    }

    fn issuer(&self) -> Issuer {
        Issuer { cluster: self.config.cluster.clone(), env: self.env.clone() }
    }

    /// Serves the HTTP interface, on the same threads as gRPC.
    fn serve_api(
        &mut self,
        port: Listener,
        runtimes: &[DedicatedRuntime],
        gateway: &Gateway,
        find_client: &FindClient,
        cluster: &Routes,
        console: Arc<Console>,
    ) {
        let on_refusal = both(console.on_refusal(), gateway.on_refusal());
        let console = console.routers(cluster.clone());
        let cors = self.config.cors.clone().unwrap_or_default();
        let incoming = grpc::incoming_by_turns(port, runtimes.len());
        for (thread, (runtime, incoming)) in runtimes.iter().zip(incoming).enumerate() {
            let context = context_layer(Trust::Clients, Arc::clone(&self.env.random));
            let context = context.with_keys(Arc::clone(find_client)).on_refusal(Arc::clone(&on_refusal));
            let leaving = self.steps.stop.clone();
            let server = gateway.serve_http(
                thread,
                cluster.clone(),
                console.clone(),
                &cors,
                context,
                incoming,
                leaving,
            );

            // Until the server is polled, its connections wait in the kernel's queue.
            let opened = self.api_opened.clone();
            let serve = async move {
                opened.cancelled().await;
                server.await.map_err(|source| server_error("HTTP interface's", source))
            };
            self.running.spawn_on(serve, runtime.handle());
        }
    }

    /// Serves the ports for clients, nodes and operators, and starts the reconcile loop.
    pub(crate) fn serve_clients(
        &mut self,
        port: Listener,
        api: Option<Listener>,
        threads: &Threads,
        certificates: certificates::Service,
    ) -> Result<(Gauges, ActiveRequests), CoordinatorError> {
        let telemetry = Telemetry::default();
        let runtimes = &threads.gateways;
        self.run_until(self.steps.drained.clone(), telemetry.clone().publish());
        self.run_until_stopped(telemetry::forget_removed(telemetry.clone(), self.raft.state()));

        let random = Arc::clone(&self.env.random);
        let (liveness, is_reporter) = self.exchange_digests(&telemetry);
        let (last_plan, planned) = watch::channel(None);
        let (to_leader, demand) = mpsc::channel(MAX_DEMAND_REPORTS);
        let others = Others::new(self.env.clone(), Hello::new(self.config.cluster.clone()));
        let reconciler = Reconciler {
            raft: self.raft.clone(),
            reports: telemetry.watch(),
            demand,
            is_reporter,
            liveness: liveness.clone(),
            others: others.clone(),
            lease: self.config.timings.node_lease,
            random: Arc::clone(&random),
            last_plan,
        };
        self.run_until_stopped(reconciler.run());

        let stores = self.open_stores(threads)?;
        let (quotas, ledger) = self.keep_quotas(stores.redis.clone());
        let gateway = self.gateway(&telemetry, quotas, &stores);
        self.relay_reports(&telemetry, others, &gateway);
        self.await_first_reports(&gateway);

        let raft = self.raft.clone();
        let name = self.config.cluster.clone();
        let plan = LeaderPlan::new(raft, telemetry.watch(), planned.clone(), to_leader, &self.env, name);
        self.run_until_stopped(cluster::report_demand(plan.clone(), gateway.wake_queue()));

        let problems = self.watch_problems(&telemetry, planned.clone(), threads);
        let auditor = Auditor::new(self.recorder.clone(), self.raft.state(), Arc::clone(&random));
        let members = self.member_routes(&telemetry, liveness, ledger);
        let operations = self.operations_service(&gateway, Arc::clone(&stores.batches));
        let console = self.console(&stores, &auditor, &certificates.address, api.as_ref(), &telemetry);
        let routes = self.add_record_routes(members, &auditor, stores, threads, api.is_some());
        let routes = certificates.add_to(routes, &auditor);
        let routes = routes
            .add_service(Audited(ConsoleServiceServer::from_arc(Arc::clone(&console)), Arc::clone(&auditor)));
        let other_routes =
            self.add_operator_routes(routes, &telemetry, plan, &auditor, operations, problems.clone());

        let find_client = self.find_client();
        if let Some(api) = api {
            self.serve_api(api, runtimes, &gateway, &find_client, &other_routes, console);
        }

        let gauges = Gauges {
            routing: gateway.routing(),
            wake_queue: gateway.wake_queue(),
            reports: telemetry.watch(),
            planned,
            problems,
        };

        let views = (gauges, gateway.requests());
        let incoming = grpc::incoming_by_turns(port, runtimes.len());
        for (thread, (runtime, incoming)) in runtimes.iter().zip(incoming).enumerate() {
            let context =
                context_layer(Trust::Clients, Arc::clone(&random)).with_keys(Arc::clone(&find_client));
            let context = context.on_refusal(both(Arc::clone(&auditor).on_refusal(), gateway.on_refusal()));
            let server = gateway
                .serve_grpc(thread, other_routes.clone(), context, incoming)
                .map_err(|source| server_error("gRPC", source))?;
            self.running.spawn_on(server.map(Ok), runtime.handle());
        }

        self.run_gateway(gateway, runtimes);
        Ok(views)
    }

    /// Lets the clients of a reloaded coordinator wait until it knows the replicas. Nodes report at the gRPC port, so only the other stays shut.
    fn await_first_reports(&mut self, gateway: &Gateway) {
        if !self.is_successor {
            return self.api_opened.cancel();
        }

        // The servers must also start if the process is stopped meanwhile, or they would never end.
        let opens_on_drop = self.api_opened.clone().drop_guard();
        let reports = gateway.routing().wait_for_first_reports(FIRST_REPORTS_TIMEOUT);
        let open = async move {
            reports.await;
            drop(opens_on_drop);

            // The end of a task would end the process.
            std::future::pending::<()>().await;
        };
        self.run_until_stopped(open);
    }

    /// Starts the observation of problems and the notifications, and returns what lists the problems.
    fn watch_problems(
        &mut self,
        telemetry: &Telemetry,
        planned: watch::Receiver<Option<LastPlan>>,
        threads: &Threads,
    ) -> Problems {
        let hello = Hello::new(self.config.cluster.clone());
        let disk_runtime = threads.disk.handle();
        self.run_until_stopped(Box::pin(self.health.clone().run(
            self.raft.clone(),
            hello,
            disk_runtime.clone(),
        )));

        let problems = Problems {
            raft: self.raft.clone(),
            reports: telemetry.watch(),
            advice: self.advice.clone(),
            health: Some(self.health.clone()),
            lease: self.config.timings.node_lease,
            started: Instant::now(),
            clock: Arc::clone(&self.env.wall_clock),
            monitor: Arc::default(),
        };

        let keeper = LogKeeper {
            problems: problems.clone(),
            receivers: Arc::clone(&self.receivers),
            planned,
            env: self.env.clone(),
            data_dir: self.config.data_dir.clone(),
            disk_runtime: disk_runtime.clone(),
        };
        self.run_until_stopped(Box::pin(keeper.run()));

        problems
    }

    fn console(
        &mut self,
        stores: &Stores,
        auditor: &Arc<Auditor>,
        address: &str,
        api: Option<&Listener>,
        telemetry: &Telemetry,
    ) -> Arc<Console> {
        let console = Console {
            config: self.config.clone(),
            env: self.env.clone(),
            raft: self.raft.clone(),
            auditor: Arc::clone(auditor),
            usage: Arc::clone(&stores.usage),
            history: Arc::default(),
            change_rates: parking_lot::Mutex::default(),
            address: address.to_owned(),
            api_port: api.map(|port| port.local_addr().port()),
            stop: self.steps.stop.clone(),
        };

        if api.is_some() {
            self.run_until_stopped(Arc::clone(&console.history).record(self.env.clone(), telemetry.watch()));
        }

        Arc::new(console)
    }

    /// Starts the gateway's tasks besides its ports.
    fn run_gateway(&mut self, gateway: Gateway, runtimes: &[DedicatedRuntime]) {
        if let Some(last) = runtimes.last() {
            let thread = runtimes.len() - 1;
            let raft = self.raft.clone();
            let is_leader = Box::new(move || raft.status().role == helixflow_raft::RaftRole::Leader);
            let check_interval = Duration::from_secs(self.config.replica_check_interval_s.into());

            // In a reload, the gateway closes only after the new process has begun this work.
            for work in [
                gateway.run_batches(thread),
                gateway.run_handovers(thread),
                gateway.run_checks(thread, check_interval, is_leader),
            ] {
                let work = self.steps.stop.clone().run_until_cancelled_owned(work);
                self.running.spawn_on(work.map(|_| Ok(())), last.handle());
            }
        }

        self.run_until(self.steps.drained.clone(), gateway.keep_current());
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

    /// Fetches the reports that only other coordinators get.
    fn relay_reports(&mut self, telemetry: &Telemetry, others: Others, gateway: &Gateway) {
        let relay = digests::ReportRelay {
            us: self.raft.identity().0,
            region: self.config.region.clone(),
            state: self.raft.state(),
            telemetry: telemetry.clone(),
            others,
            routing: gateway.routing(),
            relayed_nodes: self.health.relayed_nodes.clone(),
        };

        // The last streams of a coordinator that stops may still need them.
        self.run_until(self.steps.drained.clone(), relay.run());
    }

    /// Runs a task until the process stops.
    fn run_until_stopped(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.run_until(self.steps.stop.clone(), work);
    }

    fn run_until(&mut self, end: CancellationToken, work: impl Future<Output = ()> + Send + 'static) {
        self.running.spawn(async move {
            end.run_until_cancelled(work).await;
            Ok(())
        });
    }

    fn connect_redis(&self) -> Result<Option<Arc<RedisCounters>>, CoordinatorError> {
        let Some(redis) = self.config.redis.clone() else { return Ok(None) };
        let (counters, work) =
            RedisCounters::new(redis, Arc::clone(&self.env.disk), self.env.random.as_ref())?;
        let stop = self.steps.stop.clone();
        let drain_timeout = self.config.drain_timeout();

        // The last requests still have to give back their places.
        tokio::spawn(async move {
            tokio::select! {
                () = work => {}
                () = async { stop.cancelled().await; sleep(drain_timeout + DRAIN_TIMEOUT).await } => {}
            }
        });

        Ok(Some(counters))
    }

    /// Starts what admits requests within the quotas. Returns it with the ledger that it uses as the leader.
    fn keep_quotas(&mut self, redis: Option<Arc<RedisCounters>>) -> (Arc<Quotas>, Arc<QuotaLedger>) {
        let hello = Hello::new(self.config.cluster.clone());
        let ledger = Arc::default();
        let (quotas, exchange) =
            quotas::Exchange::new(self.raft.clone(), &self.env, hello, Arc::clone(&ledger), redis);
        self.run_until_stopped(exchange.run());
        (quotas, ledger)
    }

    fn gateway(&self, telemetry: &Telemetry, quotas: Arc<Quotas>, stores: &Stores) -> Gateway {
        let raft = self.raft.clone();
        Gateway::new(GatewaySetup {
            env: self.env.clone(),
            hello: Hello::new(self.config.cluster.clone()),
            id: self.config.id,
            region: self.config.region.clone(),
            reflection: self.config.reflection,
            state: self.raft.state(),
            quorum_age: Box::new(move || raft.status().quorum_age),
            confirm_state: confirm_state(self.raft.clone(), Arc::clone(&self.env.random)),
            propose: crate::batches::propose(self.raft.clone(), self.env.clone()),
            reports: telemetry.watch(),
            quotas,
            recorder: self.recorder.clone(),
            cache: stores.cache.clone(),
            responses: Arc::clone(&stores.responses),
            conversations: Arc::clone(&stores.conversations),
            traffic: Arc::clone(&self.health.traffic),
            batches: Arc::clone(&stores.batches),
            queue_timeout: self.config.queue_timeout_s.map(|limit| Duration::from_secs(limit.get().into())),
            hold_timeout: Duration::from_secs(self.config.hold_timeout_s.into()),
            drain_timeout: self.config.drain_timeout(),
            openai_error_codes: self.config.openai_error_codes,
            images: self.config.images.clone().unwrap_or_default(),
            stop: self.steps.closing.clone(),
        })
    }

    /// Returns the services that only nodes and coordinators call.
    fn member_routes(
        &self,
        telemetry: &Telemetry,
        liveness: PeerLiveness,
        ledger: Arc<QuotaLedger>,
    ) -> Routes {
        let network = Arc::clone(&self.env.network);
        let reports = telemetry::Service::new(
            telemetry.clone(),
            network,
            self.raft.state(),
            self.steps.released.clone(),
        );
        let reports = TelemetryServiceServer::new(reports).max_decoding_message_size(MAX_REPORT_BYTES);
        let region = self.config.region.clone();
        let digests = digests::Service::new(region, telemetry.clone(), liveness, self.raft.state());
        let digests = DigestServiceServer::new(digests).max_decoding_message_size(MAX_DIGEST_BYTES);

        let quotas = QuotaServiceServer::new(quotas::Service { raft: self.raft.clone(), ledger });
        let here = Runtime::current();
        Routes::new(reports)
            .add_service(Offloaded::new(digests, &here))
            .add_service(Offloaded::new(quotas, &here))
    }

    /// Adds the services for records and compliance.
    fn add_record_routes(
        &mut self,
        routes: Routes,
        auditor: &Arc<Auditor>,
        stores: Stores,
        threads: &Threads,
        has_console: bool,
    ) -> Routes {
        let records = records::Service::new(
            self.recorder.clone(),
            self.config.id,
            self.raft.state(),
            self.env.clone(),
            Hello::new(self.config.cluster.clone()),
            threads.records.handle().clone(),
        );

        if has_console {
            let sums = Arc::clone(&stores.usage).keep_current(records.clone(), self.raft.state());
            self.work_on_records(Box::pin(sums), threads);
        }

        let compliance = compliance::Service::new(stores, threads.records.handle().clone());
        routes
            .add_service(Audited(RecordServiceServer::new(records), Arc::clone(auditor)))
            .add_service(Audited(ComplianceServiceServer::new(compliance), Arc::clone(auditor)))
    }

    /// Adds the other services that operators call.
    fn add_operator_routes(
        &mut self,
        routes: Routes,
        telemetry: &Telemetry,
        leader_plan: LeaderPlan,
        auditor: &Arc<Auditor>,
        operations: operations::Service,
        problems: Problems,
    ) -> Routes {
        let cluster = cluster::Service::new(
            self.config.cluster.clone(),
            telemetry.clone(),
            leader_plan.clone(),
            problems,
            self.steps.stop.clone(),
        )
        .with_mapped_tenants(self.config.console.mapped_tenants());

        let deployments = cluster::Deployments {
            plan: leader_plan.clone(),
            models: self.model_service(),
            lease: self.config.timings.node_lease,
        };

        let deployments = Audited(DeploymentServiceServer::new(deployments), Arc::clone(auditor));
        let here = Runtime::current();
        let cluster = Offloaded::new(Audited(ClusterServiceServer::new(cluster), Arc::clone(auditor)), &here);
        routes
            .add_service(Offloaded::new(PlacementServiceServer::new(leader_plan), &here))
            .add_service(Offloaded::new(ModelServiceServer::new(self.model_service()), &here))
            .add_service(Offloaded::new(deployments, &here))
            .add_service(Offloaded::new(
                Audited(OperationsServiceServer::new(operations), Arc::clone(auditor)),
                &here,
            ))
            .add_service(cluster)
    }

    fn operations_service(&self, gateway: &Gateway, batches: Arc<Batches>) -> operations::Service {
        let hello = Hello::new(self.config.cluster.clone());
        let weights = operations::WeightsRelay {
            raft: self.raft.clone(),
            network: Arc::clone(&self.env.network),
            hello: hello.clone(),
        };

        let diagnostics = operations::DiagnosticsRelay {
            state: self.raft.state(),
            network: Arc::clone(&self.env.network),
            hello: hello.clone(),
            configuration: self.config.masked_text.clone(),
        };

        let logs =
            LogRelay::new(self.raft.state(), Arc::clone(&self.env.network), hello, self.steps.stop.clone());
        operations::Service {
            raft: self.raft.clone(),
            routing: gateway.routing(),
            checker: gateway.replica_checker(),
            logs,
            diagnostics,
            health: self.health.clone(),
            receivers: Arc::clone(&self.receivers),
            weights,
            batches,
            wall_clock: Arc::clone(&self.env.wall_clock),
        }
    }

    fn model_service(&self) -> models::Service {
        models::Service {
            state: self.raft.state(),
            network: Arc::clone(&self.env.network),
            hello: Hello::new(self.config.cluster.clone()),
            region: self.config.region.clone(),
        }
    }
}

/// Returns the layer that gives each call its context.
fn context_layer(trust: Trust, random: Arc<dyn Randomness>) -> ContextLayer {
    ContextLayer::new(trust, move || RequestId::from_random(random.next_u64()))
}

fn both(first: OnRefusal, second: OnRefusal) -> OnRefusal {
    Arc::new(move |path, context, refusal| {
        first(path, context, refusal);
        second(path, context, refusal);
    })
}

fn server_error(
    name: &'static str,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> CoordinatorError {
    CoordinatorError::Server { name, source: source.into() }
}
