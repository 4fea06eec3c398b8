//! A node stays connected while all coordinators in its configuration are replaced, one by one.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_coordinator::config::Timings;
use helixflow_coordinator::{Addresses, CoordinatorConfig, CoordinatorError, CoordinatorServer};
use helixflow_env::Env;
use helixflow_env::net::{GrpcPort, HttpPort};
use helixflow_model::{Bytes, ClusterId, CoordinatorId, Region};
use helixflow_node::{NodeConfig, NodeError};
use helixflow_proto::v1::NodeStatus;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// The time limit of every step, even on a machine whose cores are all busy.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between two checks of a condition.
const POLL: Duration = Duration::from_millis(20);
const REGION: &str = "eu-1";

/// A coordinator or a node that runs in this process.
struct Running<E> {
    stop: oneshot::Sender<()>,
    ended: JoinHandle<Result<(), E>>,
}

impl<E: std::error::Error + Send + Sync + 'static> Running<E> {
    /// Waits until it ends without a request to stop, and returns its result.
    async fn wait(self) -> Result<Result<(), E>> {
        timeout(TIMEOUT, self.ended).await.context("it did not end in time")?.context("it panicked")
    }

    async fn stop(self) -> Result<()> {
        let _ = self.stop.send(());
        timeout(TIMEOUT, self.ended)
            .await
            .context("it did not stop in time")??
            .context("it ended with an error")
    }
}

fn cluster() -> Result<ClusterId> {
    Ok(ClusterId::new("alpha")?)
}

fn metrics() -> PrometheusHandle {
    PrometheusBuilder::new().build_recorder().handle()
}

/// Any free port of the loopback interface.
fn any_port() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

async fn coordinator(id: u64, folder: &Path) -> Result<(Addresses, Running<CoordinatorError>)> {
    let port = || GrpcPort { listen: any_port(), advertise: None };
    let config = CoordinatorConfig {
        local_backups: false,
        batches: Default::default(),
        cluster: cluster()?,
        id: CoordinatorId(id),
        region: Region::new(REGION)?,
        data_dir: folder.join(format!("coordinator-{id}")),
        grpc: port(),
        raft: port(),
        http: HttpPort { listen: any_port() },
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

    let coordinator = CoordinatorServer::start(config, Env::real(), metrics()).await?;
    let addresses = coordinator.addresses().clone();
    let (stop, stopped) = oneshot::channel();
    let ended = tokio::spawn(coordinator.serve(async { drop(stopped.await) }));
    Ok((addresses, Running { stop, ended }))
}

/// Starts a node whose configuration names one coordinator; each start uses another port.
fn node(data_dir: PathBuf, configured: &str) -> Result<Running<NodeError>> {
    let config = NodeConfig {
        power_limit_watts: None,
        read_only_gpus: false,
        sleep_memory: Default::default(),
        host_memory: None,
        kv_cache_dir: None,
        kv_pull_network: None,
        kv_cache_max_age_s: 60,
        sleep_timeout_s: Default::default(),
        weights_reserve_percent: Default::default(),
        allowed_images: None,
        engine_user: None,
        engine_firewall: false,
        require_gpus: None,
        network_interface: None,
        hf_token_file: None,
        queue_length: None,
        drain_timeout_s: 10,
        orphan_timeout_s: 0,
        owner: None,
        labels: Default::default(),
        processor: Default::default(),
        zone: None,
        machine_name: None,
        simulated: helixflow_node::SimulatedConfig::default(),
        cluster: cluster()?,
        region: Region::new(REGION)?,
        coordinators: vec![configured.to_owned()],
        data_dir,
        weights_dir: None,
        weights_limit: None,
        threads: Some(1),
        speculation: None,
        memory: Some(Bytes(1 << 30)),
        kv_memory: None,
        grpc: GrpcPort { listen: any_port(), advertise: None },
        http: HttpPort { listen: any_port() },
        tls: None,
        otlp_endpoint: None,
        sentry: None,
        consul: None,
        masked_text: String::new(),
        engines: Vec::new(),
    };

    let (stop, stopped) = oneshot::channel();
    let shutdown = Box::pin(async { drop(stopped.await) });
    let run = helixflow_node::run(config, Env::real(), None, metrics(), shutdown);
    Ok(Running { stop, ended: tokio::spawn(run) })
}

fn client(addresses: &Addresses) -> Result<Client> {
    Ok(Client::new(&Env::real(), std::slice::from_ref(&addresses.grpc), ClientOptions::default())?)
}

/// Waits until this coordinator reports a node for which the condition holds, and returns the node's status.
async fn wait_for_node(
    at: &Addresses,
    what: &str,
    holds: impl Fn(&NodeStatus) -> bool,
) -> Result<NodeStatus> {
    let client = client(at)?;
    let polling = async {
        loop {
            let status = client.status().await;
            if let Some(node) = status.ok().and_then(|status| status.nodes.into_iter().find(&holds)) {
                return node;
            }
            sleep(POLL).await;
        }
    };
    timeout(TIMEOUT, polling).await.with_context(|| format!("waiting for {what} at {}", at.grpc))
}

/// Creates a cluster of one coordinator.
async fn bootstrap(first: &Addresses) -> Result<()> {
    client(first)?.bootstrap(vec![first.raft.clone()]).await?;
    Ok(())
}

/// Makes `new` a member at `old`, waits until it gets the node's reports, then removes `old`.
async fn replace(old: (u64, &Addresses, Running<CoordinatorError>), new: &Addresses) -> Result<()> {
    let (id, addresses, running) = old;
    let mut steps = client(addresses)?.add_coordinator(new.raft.clone(), false).await?;
    while !steps.next().await?.done {}

    wait_for_node(new, "reports of the node", |node| node.report_age_ms.is_some()).await?;
    ensure!(client(new)?.remove_coordinator(id).await?, "coordinator {id} was not a member");

    let ended = running.wait().await?;
    ensure!(ended.as_ref().is_err_and(CoordinatorError::is_no_member), "{ended:?}");

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stays_live_and_can_restart_after_all_its_configured_coordinators_were_replaced() -> Result<()>
{
    let folder = tempfile::tempdir()?;
    let (first, first_runs) = coordinator(1, folder.path()).await?;
    bootstrap(&first).await?;
    let home = folder.path().join("node");
    let node_runs = node(home.clone(), &first.grpc)?;
    let joined = wait_for_node(&first, "the node", |node| node.report_age_ms.is_some()).await?;

    let (second, second_runs) = coordinator(2, folder.path()).await?;
    replace((1, &first, first_runs), &second).await?;
    let (third, third_runs) = coordinator(3, folder.path()).await?;
    replace((2, &second, second_runs), &third).await?;
    let node_now = wait_for_node(&third, "the node", |_| true).await?;
    assert_eq!((node_now.node, node_now.health.as_str()), (joined.node, "live"));

    node_runs.stop().await?;
    let node_runs = node(home, &first.grpc)?;
    let restarted =
        wait_for_node(&third, "the restarted node", |node| node.advertise != joined.advertise).await?;
    assert_eq!(restarted.node, joined.node);
    node_runs.stop().await?;
    third_runs.stop().await
}
