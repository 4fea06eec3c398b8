//! Simulated nodes, each with its own connection, that only send a report once a second.
//!
//! They join the cluster and reconnect as real nodes do. [`super::node_report`] generates their reports.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_env::net::{InvalidAddress, check_address};
use helixflow_model::ClusterId;
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::telemetry_service_client::TelemetryServiceClient;
use helixflow_proto::v1::{
    AddModelRequest, Fence, JoinNodeRequest, ModelSpec, NodeStatus, StatusRequest, StatusResponse,
};
use tokio::time::{Instant, interval, sleep};
use tokio_stream::wrappers::IntervalStream;
use tonic::Status;
use tonic::transport::Channel;

use super::node_report;

/// The interval between two reports of a node.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The number of nodes that join concurrently, so that they share syncs of the log.
const CONCURRENT_JOINS: usize = 256;
/// The maximum random delay before the first reconnection attempt; it doubles with each failure.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// The upper limit of this delay, the same as that of real nodes.
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// The time limit for a condition to hold for all nodes, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(180);
/// The interval between two checks of a condition.
const POLL: Duration = Duration::from_millis(20);
/// The interval between two requests for the coordinator's full status, which has megabytes.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum size of a status response.
const MAX_STATUS: usize = 256 << 20;
/// The memory that a node offers for replicas.
const MEMORY: u64 = 1 << 40;

/// Nodes that report to one coordinator.
pub(crate) struct Fleet {
    connector: Arc<Connector>,
    /// In the order of their ids.
    nodes: Vec<Arc<Node>>,
}

/// Opens connections to the coordinator.
struct Connector {
    env: Env,
    hello: Hello,
    address: String,
}

/// One node.
struct Node {
    id: u64,
    advertise: String,
    /// The replica that it reports as ready.
    replica: OnceLock<Fence>,
    sequence: AtomicU64,
    /// The number of reports acknowledged on the current stream.
    acknowledged: AtomicU64,
}

impl Fleet {
    /// Creates a fleet without nodes for the coordinator at this address.
    pub(crate) fn new(cluster: ClusterId, address: &str) -> Result<Self> {
        check_address(address)?;
        let connector =
            Connector { env: Env::real(), hello: Hello::new(cluster), address: address.to_owned() };
        Ok(Self { connector: Arc::new(connector), nodes: Vec::new() })
    }

    /// Adds the model with this number of replicas.
    pub(crate) async fn add_model(&self, replicas: u32) -> Result<()> {
        let model = ModelSpec {
            requires: None,
            id: node_report::MODEL.to_owned(),
            version: node_report::VERSION.to_owned(),
            architecture: "llama".to_owned(),
            layers: 4,
            context: 128,
            memory_bytes: 1 << 20,
            sha256: "0".repeat(64),
            size_bytes: 1 << 20,
            sources: Vec::new(),
            replicas,
        };
        let request = AddModelRequest { model: Some(model), ..Default::default() };
        self.connector.cluster_client()?.add_model(request).await.context("adding the model")?;
        Ok(())
    }

    /// Adds nodes until there are `to` of them, and waits until each has reported.
    pub(crate) async fn grow(&mut self, to: usize) -> Result<()> {
        let client = self.connector.cluster_client()?;

        // No node serves requests, but coordinators check that they can connect.
        let address = self.connector.address.clone();
        let join = |n: usize| {
            let mut client = client.clone();
            let advertise = address.clone();
            async move {
                let request = JoinNodeRequest {
                    history: None,
                    boards: Vec::new(),
                    uuid: format!("{:032x}", n + 1),
                    region: node_report::REGION.to_owned(),
                    advertise: advertise.clone(),
                    memory_bytes: MEMORY,
                    inventory: Some(Default::default()),
                    started_unix_ms: 0,
                };
                let id = client.join_node(request).await?.into_inner().node;
                Ok::<_, Status>(Node::new(id, advertise))
            }
        };

        let joined = stream::iter(self.nodes.len()..to).map(join).buffered(CONCURRENT_JOINS);
        let joined: Vec<Node> = joined.try_collect().await.context("joining the nodes")?;
        for node in joined {
            let node = Arc::new(node);
            self.nodes.push(Arc::clone(&node));
            tokio::spawn(run_node(node, Arc::clone(&self.connector)));
        }

        // Nodes that join concurrently get their ids in any order.
        self.nodes.sort_by_key(|node| node.id);
        self.wait_until_all_report().await
    }

    /// Waits until a report of every node has been acknowledged on its current stream.
    pub(crate) async fn wait_until_all_report(&self) -> Result<()> {
        self.until("every node reports", |node| node.acknowledged.load(Ordering::Relaxed) > 0).await
    }

    /// Waits until every node has noticed that its stream is closed.
    pub(crate) async fn wait_until_disconnected(&self) -> Result<()> {
        self.until("every node has lost its stream", |node| node.acknowledged.load(Ordering::Relaxed) == 0)
            .await
    }

    /// Waits until every node has been assigned a replica, and lets each report it as ready.
    pub(crate) async fn start_replicas(&self) -> Result<()> {
        let began = Instant::now();
        loop {
            let status = self.status().await?;
            for placed in status.models.iter().flat_map(|model| &model.replicas) {
                let node = placed.parts.first().and_then(|part| self.node(part.node));
                if let Some((node, fence)) = node.zip(placed.fence) {
                    node.replica.get_or_init(|| fence);
                }
            }

            let without = self.nodes.iter().filter(|node| node.replica.get().is_none()).count();
            if without == 0 {
                return Ok(());
            }

            ensure!(began.elapsed() < TIMEOUT, "{without} nodes have no replica after {TIMEOUT:?}");
            sleep(STATUS_INTERVAL).await;
        }
    }

    /// Returns the number of reports that have been acknowledged on the current streams.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.nodes.iter().map(|node| node.acknowledged.load(Ordering::Relaxed)).sum()
    }

    /// Returns the number of nodes that the coordinator considers live and has a recent report from.
    pub(crate) async fn live_nodes(&self) -> Result<usize> {
        let is_recent = |age: u64| Duration::from_millis(age) < REPORT_INTERVAL * 3;
        let is_live = |node: &NodeStatus| node.health == "live" && node.report_age_ms.is_some_and(is_recent);
        Ok(self.status().await?.nodes.iter().filter(|node| is_live(node)).count())
    }

    async fn status(&self) -> Result<StatusResponse> {
        let mut client = self.connector.cluster_client()?.max_decoding_message_size(MAX_STATUS);
        Ok(client
            .status(StatusRequest::default())
            .await
            .context("requesting the coordinator's status")?
            .into_inner())
    }

    fn node(&self, id: u64) -> Option<&Node> {
        let at = self.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        self.nodes.get(at).map(Arc::as_ref)
    }

    async fn until(&self, what: &str, holds: impl Fn(&Node) -> bool) -> Result<()> {
        let began = Instant::now();
        while let missing @ 1.. = self.nodes.iter().filter(|node| !holds(node)).count() {
            ensure!(
                began.elapsed() < TIMEOUT,
                "waited {TIMEOUT:?} until {what}: {missing} nodes are missing"
            );
            sleep(POLL).await;
        }

        Ok(())
    }
}

impl Connector {
    /// Opens a new connection.
    fn connect(&self) -> Result<Channel, InvalidAddress> {
        grpc::dial(&self.env.network, &self.address, &ChannelOptions::default())
    }

    fn cluster_client(&self) -> Result<ClusterServiceClient<Channel>, InvalidAddress> {
        self.connect().map(ClusterServiceClient::new)
    }
}

impl Node {
    fn new(id: u64, advertise: String) -> Self {
        let sequence = AtomicU64::new(0);
        let acknowledged = AtomicU64::new(0);
        Self { id, advertise, replica: OnceLock::new(), sequence, acknowledged }
    }
}

/// Sends reports until the process ends, and reconnects after each loss of the stream.
async fn run_node(node: Arc<Node>, connector: Arc<Connector>) {
    let mut backoff = MIN_BACKOFF;

    // Spreads the reports of all nodes over the interval.
    sleep(REPORT_INTERVAL.mul_f64(random_share(&connector))).await;
    loop {
        // The node reconnects for whatever reason the stream has ended.
        let _ = report(&node, &connector).await;
        let was_acknowledged = node.acknowledged.swap(0, Ordering::Relaxed) > 0;
        backoff = if was_acknowledged { MIN_BACKOFF } else { (backoff * 2).min(MAX_BACKOFF) };
        sleep(backoff.mul_f64(random_share(&connector))).await;
    }
}

/// Sends reports on one stream until it ends.
async fn report(node: &Arc<Node>, connector: &Connector) -> Result<()> {
    let channel = connector.connect()?;
    let mut client = TelemetryServiceClient::new(HelloClient::new(channel, connector.hello.clone()));
    let reporter = Arc::clone(node);
    let reports = IntervalStream::new(interval(REPORT_INTERVAL)).map(move |_| {
        let sequence = reporter.sequence.fetch_add(1, Ordering::Relaxed) + 1;
        node_report::report(reporter.id, &reporter.advertise, sequence, reporter.replica.get().copied())
    });

    let mut acks = client.report(reports).await?.into_inner();
    while acks.message().await?.is_some() {
        node.acknowledged.fetch_add(1, Ordering::Relaxed);
    }

    Ok(())
}

/// Returns a random number from 0 to 1.
fn random_share(connector: &Connector) -> f64 {
    (connector.env.random.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
}
