//! A hundred simulated nodes, each with its own connection, are routed to, and all reconnect after the coordinator
//! restarts. `make bench-telemetry` does the same with ten thousand nodes.

#[path = "../../benches/benchmarks/telemetry/fleet.rs"]
mod fleet;
#[path = "../../benches/benchmarks/telemetry/node_report.rs"]
mod node_report;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_coordinator::config::Timings;
use helixflow_coordinator::{CoordinatorConfig, CoordinatorError, CoordinatorServer, RoutingView};
use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_env::net::{GrpcPort, HttpPort, pick_free_ports};
use helixflow_model::{ClusterId, CoordinatorId, ModelId, NodeId, Region};
use helixflow_policy::routing::{PickContext, pick};
use helixflow_proto::v1::BootstrapRequest;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use fleet::Fleet;

/// The number of nodes.
const NODES: usize = 100;
/// The time limit for all nodes to be in the routing table, on a machine that also runs other tests.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A coordinator that runs in this process.
struct Running {
    routing: RoutingView,
    stop: oneshot::Sender<()>,
    ended: JoinHandle<Result<(), CoordinatorError>>,
}

impl Running {
    async fn start(ports: &[SocketAddr], data: &Path) -> Result<Self> {
        let port = |at: usize| GrpcPort { listen: ports[at], advertise: None };
        let config = CoordinatorConfig {
            local_backups: false,
            batches: Default::default(),
            cluster: ClusterId::new("many")?,
            id: CoordinatorId(1),
            region: Region::new(node_report::REGION)?,
            data_dir: data.to_owned(),
            grpc: port(0),
            raft: port(1),
            http: HttpPort { listen: ports[2] },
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
            redis: None,
            records: Default::default(),
            backups: None,
            notifications: Default::default(),
            answer_cache: None,
            timings: Timings::default(),
            reflection: false,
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
        };

        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let coordinator = CoordinatorServer::start(config, Env::real(), metrics).await?;
        let routing = coordinator.routing().clone();
        let (stop, stopped) = oneshot::channel();
        let serve = coordinator.serve(async move {
            let _ = stopped.await;
        });
        Ok(Self { routing, stop, ended: tokio::spawn(serve) })
    }

    async fn stop(self) -> Result<()> {
        let _ = self.stop.send(());
        Ok(self.ended.await??)
    }

    /// Waits until the routing table has a replica on every node, routes many requests, and returns the nodes they are
    /// routed to.
    async fn route_requests(&self) -> Result<BTreeSet<NodeId>> {
        let began = Instant::now();
        while self.routing.with_table(|table, _| table.candidates().count()) < NODES {
            ensure!(began.elapsed() < TIMEOUT, "not every node is in the table");
            sleep(Duration::from_millis(20)).await;
        }

        let region = Region::new(node_report::REGION)?;
        let model = ModelId::new(node_report::MODEL)?;
        let picks = (0..NODES as u64 * 50).map(|n| {
            let random = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let context = PickContext::new(&region, random);
            self.routing.with_table(|table, own| Ok(pick(table, &model, None, &context, own)?.candidate.node))
        });
        picks.collect()
    }
}

async fn bootstrap(ports: &[SocketAddr]) -> Result<()> {
    let channel = grpc::dial(&Env::real().network, &ports[0].to_string(), &ChannelOptions::default())?;
    let request = BootstrapRequest { raft: vec![ports[1].to_string()] };
    ClusterServiceClient::new(channel).bootstrap(request).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_is_routed_to_before_and_after_a_restart_of_the_coordinator() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = pick_free_ports(&Env::real(), 3)?;
    let running = Running::start(&ports, folder.path()).await?;
    bootstrap(&ports).await?;
    let mut fleet = Fleet::new(ClusterId::new("many")?, &ports[0].to_string())?;
    fleet.add_model(u32::try_from(NODES)?).await?;
    fleet.grow(NODES).await?;
    fleet.start_replicas().await?;
    let picked = running.route_requests().await.context("before the restart")?;
    assert!(picked.len() > NODES / 2, "requests go to {} of {NODES} nodes", picked.len());
    assert!(fleet.acknowledged() >= NODES as u64);

    running.stop().await?;
    fleet.wait_until_disconnected().await?;
    let running = Running::start(&ports, folder.path()).await?;
    fleet.wait_until_all_report().await?;
    running.route_requests().await.context("after the restart")?;
    assert_eq!(fleet.live_nodes().await?, NODES);
    running.stop().await
}
