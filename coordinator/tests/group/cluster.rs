//! Test harness: a small cluster on free loopback ports, each coordinator with its own data directory.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use helixflow_coordinator::config::Timings;
use helixflow_coordinator::raft::{Handle, RaftRole};
use helixflow_coordinator::{
    Addresses, CoordinatorConfig, CoordinatorError, CoordinatorServer, RedisConfig, RoutingView,
};
use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_env::net::{GrpcPort, HttpPort, pick_free_ports};
use helixflow_model::{ClusterId, CoordinatorId, Region};
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::{AddModelRequest, BootstrapRequest, ModelSpec};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

/// Nothing here takes this long, even on a machine whose cores are all busy.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The address of a coordinator that was never started.
const NO_PORT: &str = "127.0.0.1:0";

/// A running coordinator.
pub(crate) struct Running {
    pub(crate) addresses: Addresses,
    pub(crate) raft: Handle,
    pub(crate) routing: RoutingView,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), CoordinatorError>>,
}

/// Coordinators by id, and their data directories.
pub(crate) struct Cluster {
    pub(crate) env: Env,
    pub(crate) folder: tempfile::TempDir,
    pub(crate) running: BTreeMap<u64, Running>,
    ports: BTreeMap<u64, Addresses>,
    regions: BTreeMap<u64, &'static str>,
    timings: Timings,
    redis: Option<RedisConfig>,
}

impl Cluster {
    /// Starts this many coordinators without a bootstrap.
    pub(crate) async fn start(count: u64) -> Self {
        Self::start_in(Env::real(), count).await
    }

    /// Starts them in this environment.
    pub(crate) async fn start_in(env: Env, count: u64) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let running = BTreeMap::new();
        let ports = BTreeMap::new();
        let regions = BTreeMap::new();
        let mut cluster = Self { env, folder, running, ports, regions, timings: timings(), redis: None };
        for id in 1..=count {
            cluster.start_one(id).await;
        }

        cluster
    }

    /// Sets the region of a coordinator that is not started yet.
    pub(crate) fn set_region(&mut self, id: u64, region: &'static str) {
        self.regions.insert(id, region);
    }

    fn region(&self, id: u64) -> &'static str {
        self.regions.get(&id).copied().unwrap_or("eu-1")
    }

    /// Bootstraps a group with a coordinator in each of these regions.
    pub(crate) async fn in_regions(regions: &[&'static str]) -> Self {
        let mut cluster = Self::start(0).await;
        for (id, region) in (1..).zip(regions) {
            cluster.set_region(id, region);
            cluster.start_one(id).await;
        }
        cluster.bootstrap().await
    }

    /// Makes a coordinator use new ports at its next start.
    pub(crate) fn forget_ports(&mut self, id: u64) {
        self.ports.remove(&id);
    }

    /// Bootstraps a group of this many coordinators.
    pub(crate) async fn bootstrapped(count: u64) -> Self {
        Self::start(count).await.bootstrap().await
    }

    /// Bootstraps a group that waits this long for a silent leader.
    pub(crate) async fn with_leader_lease(count: u64, lease: Duration) -> Self {
        let timings =
            Timings { election_min: lease / 2, election_max: lease, node_lease: lease * 4, ..timings() };
        let mut cluster = Self { timings, ..Self::start(0).await };
        for id in 1..=count {
            cluster.start_one(id).await;
        }

        cluster.bootstrap().await
    }

    /// Bootstraps a group that counts towards quotas in Redis.
    pub(crate) async fn with_redis(count: u64, redis: RedisConfig) -> Self {
        let mut cluster = Self { redis: Some(redis), ..Self::start(0).await };
        for id in 1..=count {
            cluster.start_one(id).await;
        }
        cluster.bootstrap().await
    }

    async fn bootstrap(self) -> Self {
        self.client(1).bootstrap(self.bootstrap_request()).await.expect("a bootstrap");
        self
    }

    /// Starts a coordinator on its data directory and its earlier ports; the first start picks free ones.
    pub(crate) async fn start_one(&mut self, id: u64) {
        if !self.ports.contains_key(&id) {
            let drawn = pick_free_ports(&self.env, 3).expect("free ports");
            let [grpc, raft] = [0, 1].map(|port: usize| drawn[port].to_string());
            self.ports.insert(id, Addresses { grpc, raft, http: drawn[2], api: None });
        }

        let config = self.config(id);
        let coordinator =
            CoordinatorServer::start(config, self.env.clone(), metrics()).await.expect("a start");
        let (stop, stopped) = oneshot::channel();

        let addresses = coordinator.addresses().clone();
        let raft = coordinator.raft().clone();
        let routing = coordinator.routing().clone();
        let serve = coordinator.serve(async move {
            let _ = stopped.await;
        });
        self.running.insert(id, Running { addresses, raft, routing, stop, task: tokio::spawn(serve) });
    }

    /// Returns the configuration of a coordinator; it has ports after its first start.
    pub(crate) fn config(&self, id: u64) -> CoordinatorConfig {
        let grpc = NO_PORT.to_owned();
        let raft = NO_PORT.to_owned();
        let none = || Addresses { grpc, raft, http: socket(NO_PORT), api: None };
        let ports = self.ports.get(&id).cloned().unwrap_or_else(none);
        let port = |address: &str| GrpcPort { listen: socket(address), advertise: None };
        CoordinatorConfig {
            local_backups: false,
            batches: Default::default(),
            cluster: ClusterId::new("alpha").expect("a valid name"),
            id: CoordinatorId(id),
            region: Region::new(self.region(id)).expect("a valid name"),
            data_dir: self.folder.path().join(id.to_string()),
            grpc: port(&ports.grpc),
            raft: port(&ports.raft),
            http: HttpPort { listen: ports.http },
            api: None,
            cors: None,
            images: None,
            openai_error_codes: false,
            queue_timeout_s: None,
            hold_timeout_s: 600,
            handover_timeout_s: 300,
            replica_check_interval_s: 20,
            drain_timeout_s: 60,
            responses: Default::default(),
            issuers: Vec::new(),
            redis: self.redis.clone(),
            records: Default::default(),
            backups: None,
            notifications: Default::default(),
            answer_cache: None,
            timings: self.timings.clone(),
            reflection: true,
            join: Vec::new(),
            observer: false,
            certificate_hosts: Vec::new(),
            enrollment_secrets: None,
            console: Default::default(),
            tls: None,
            otlp_endpoint: None,
            sentry: None,
            consul: None,
            masked_text: String::new(),
        }
    }

    /// Stops a coordinator and waits until it has ended.
    pub(crate) async fn stop(&mut self, id: u64) {
        let running = self.running.remove(&id).expect("a running coordinator");
        let _ = running.stop.send(());
        let ended = timeout(TEST_TIMEOUT, running.task).await.expect("a stop in time");
        ended.expect("no panic").expect("a clean stop");
    }

    /// Waits until a coordinator stops by itself, and returns the error.
    pub(crate) async fn wait_for_exit(&mut self, id: u64) -> CoordinatorError {
        let running = self.running.remove(&id).expect("a running coordinator");
        let ended = timeout(TEST_TIMEOUT, running.task).await.expect("a stop in time");
        ended.expect("no panic").expect_err("a stop with an error")
    }

    /// Waits until a coordinator stops by itself, and returns the text of the error with its causes.
    pub(crate) async fn wait_for_exit_text(&mut self, id: u64) -> String {
        with_causes(&self.wait_for_exit(id).await)
    }

    /// Returns the request that bootstraps all coordinators.
    pub(crate) fn bootstrap_request(&self) -> BootstrapRequest {
        BootstrapRequest { raft: self.ports.values().map(|addresses| addresses.raft.clone()).collect() }
    }

    /// Returns a client of one coordinator.
    pub(crate) fn client(&self, id: u64) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::new(self.channel(&self.running[&id].addresses.grpc))
    }

    /// A connection to `host:port`.
    pub(crate) fn channel(&self, address: &str) -> Channel {
        grpc::dial(&self.env.network, address, &ChannelOptions::default()).expect("an address")
    }

    /// Waits for a leader and returns it; the highest term counts.
    pub(crate) async fn leader(&self) -> u64 {
        eventually("a leader", || async {
            let leads = |(id, running): (&u64, &Running)| {
                (running.raft.status().role == RaftRole::Leader).then_some((*id, running.raft.status().term))
            };
            self.running.iter().filter_map(leads).max_by_key(|(_, term)| *term).map(|(id, _)| id)
        })
        .await
    }

    /// Returns a coordinator that does not lead.
    pub(crate) async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self.running.keys().find(|id| **id != leader).expect("a second coordinator")
    }

    /// Waits until every running coordinator has applied the same state, and returns its epoch.
    pub(crate) async fn wait_for_agreement(&self) -> u64 {
        eventually("one state everywhere", || async {
            let states: Vec<_> =
                self.running.values().map(|running| running.raft.state().borrow().clone()).collect();
            let first = states.first()?;
            let leader =
                self.running.values().filter(|running| running.raft.status().role == RaftRole::Leader);
            let settled = leader.count() == 1 && states.iter().all(|state| state == first);
            settled.then(|| first.epoch().0)
        })
        .await
    }
}

/// Returns the text of an error with its causes.
pub(crate) fn with_causes(error: &CoordinatorError) -> String {
    let mut text = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        text += &format!(": {cause}");
        source = cause.source();
    }

    text
}

/// Retries until there is a result.
pub(crate) async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, ask: impl Fn() -> F) -> T {
    let asking = async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, asking)
        .await
        .unwrap_or_else(|_| panic!("{what} did not come within {TEST_TIMEOUT:?}"))
}

/// Returns slower timings than the defaults, since tests share the machine.
pub(crate) fn timings() -> Timings {
    Timings {
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(500),
        election_max: Duration::from_millis(900),
        ..Timings::default()
    }
}

pub(crate) fn metrics() -> metrics_exporter_prometheus::PrometheusHandle {
    PrometheusBuilder::new().build_recorder().handle()
}

/// Writes at a coordinator: adds a model.
pub(crate) async fn write(cluster: &Cluster, at: u64, name: &str) {
    let request = AddModelRequest { model: Some(model(name)), ..Default::default() };
    cluster.client(at).add_model(request).await.expect("a write");
}

/// Returns a valid model.
pub(crate) fn model(id: &str) -> ModelSpec {
    ModelSpec {
        id: id.to_owned(),
        version: "1".to_owned(),
        architecture: "llama".to_owned(),
        layers: 4,
        context: 128,
        memory_bytes: 1 << 20,
        sha256: "0".repeat(64),
        size_bytes: 1 << 20,
        sources: Vec::new(),
        replicas: 1,
        requires: None,
    }
}

fn socket(address: &str) -> SocketAddr {
    address.parse().expect("an address")
}
