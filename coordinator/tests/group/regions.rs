//! Multi-region tests: nodes report to their own region, digests inform the other regions, and heat moves replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_model::ClusterId;
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::inference::ModelReadyRequest;
use helixflow_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use helixflow_proto::v1::telemetry_service_client::TelemetryServiceClient;
use helixflow_proto::v1::{
    AddModelRequest, Band, BoardReading, BoardReport, BoardStanding, BoardTraits, DeviceKind, Duty,
    JoinNodeRequest, NodePart, NodeReport, NodeStatus, RegionStatus, ReplicaPhase, ReplicaReport,
    Requirements, StatusRequest, WatchNodeRequest,
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::IntervalStream;

use crate::cluster::{Cluster, eventually, model};

/// The time between two reports of a node.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// A fake node whose assigned shards are ready at once.
struct Node {
    id: u64,
    report: watch::Sender<NodeReport>,
    /// The coordinators that it must report to.
    coordinators: watch::Receiver<Vec<String>>,
    task: JoinHandle<()>,
}

impl Node {
    /// Joins at a coordinator and watches its desired state there.
    async fn join(cluster: &Cluster, at: u64, digit: &str, region: &str, gpus: Vec<BoardTraits>) -> Self {
        // Its coordinator accepts connections there.
        let advertise = cluster.running[&at].addresses.grpc.clone();
        let request = JoinNodeRequest {
            history: None,
            uuid: digit.repeat(32),
            region: region.to_owned(),
            advertise: advertise.clone(),
            memory_bytes: 1 << 30,
            boards: gpus,
            inventory: Some(Default::default()),
            started_unix_ms: 0,
        };
        let id = cluster.client(at).join_node(request).await.expect("a join").into_inner().node;

        let report = NodeReport {
            node: id,
            region: region.to_owned(),
            advertise,
            boards: vec![gpu(Duty::Full, Band::Cool)],
            process: Some(Default::default()),
            ..NodeReport::default()
        };
        let (report, reports) = watch::channel(report);
        let (targets, coordinators) = watch::channel(Vec::new());
        let updates = cluster.client(at).watch_node(WatchNodeRequest { node: id }).await.expect("a watch");

        let network = cluster.env.network.clone();
        let latest = report.clone();
        let task = tokio::spawn(async move {
            let mut updates = updates.into_inner();
            let mut links: BTreeMap<String, ReportTask> = BTreeMap::new();
            while let Ok(Some(desired)) = updates.message().await {
                latest.send_modify(|report| report.replicas = ready(&desired));
                links.retain(|address, _| desired.coordinators.contains(address));

                for address in &desired.coordinators {
                    let link = || ReportTask::start(address.clone(), network.clone(), reports.clone());
                    links.entry(address.clone()).or_insert_with(link);
                }

                targets.send_replace(desired.coordinators);
            }

            // Without its coordinator it continues to report to the same targets.
            std::future::pending::<()>().await;
        });
        Self { id, report, coordinators, task }
    }

    fn set_heat(&self, duty: Duty, band: Band) {
        self.report.send_modify(|report| report.boards = vec![gpu(duty, band)]);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reports to one coordinator until it is dropped.
struct ReportTask(JoinHandle<()>);

impl ReportTask {
    fn start(
        address: String,
        network: Arc<dyn helixflow_env::Network>,
        reports: watch::Receiver<NodeReport>,
    ) -> Self {
        Self(tokio::spawn(async move {
            loop {
                let ours = Hello::new(ClusterId::new("alpha").expect("a valid name"));
                let channel = grpc::dial(&network, &address, &ChannelOptions::default()).expect("an address");
                let mut client = TelemetryServiceClient::new(HelloClient::new(channel, ours));
                let latest = reports.clone();
                let sequence = Mutex::new(0);
                let node = reports.clone();
                let ticks = IntervalStream::new(tokio::time::interval(REPORT_INTERVAL));

                // The stream outlives the task that opened it, so it must end with the node.
                let ticks = ticks.take_while(move |_| node.has_changed().is_ok());
                let stream = ticks.map(move |_| {
                    *sequence.lock() += 1;
                    NodeReport { sequence: *sequence.lock(), ..latest.borrow().clone() }
                });

                if let Ok(acks) = client.report(stream).await {
                    let mut acks = acks.into_inner();
                    while let Ok(Some(_)) = acks.message().await {}
                }

                sleep(REPORT_INTERVAL).await;
            }
        }))
    }
}

impl Drop for ReportTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns reports of all assigned shards as ready.
fn ready(desired: &NodePart) -> Vec<ReplicaReport> {
    let replica = |assignment: &helixflow_proto::v1::Assignment| ReplicaReport {
        fence: assignment.fence,
        epoch: assignment.epoch,
        model: assignment.model.as_ref().map(|model| model.id.clone()).unwrap_or_default(),
        version: "1".to_owned(),
        phase: ReplicaPhase::Ready.into(),
        numerics_class: "cpu-1".to_owned(),
        boards: vec!["simulated-0".to_owned()],
        ..ReplicaReport::default()
    };
    desired.assignments.iter().map(replica).collect()
}

fn gpu(duty: Duty, band: Band) -> BoardReport {
    BoardReport {
        board: "simulated-0".to_owned(),
        name: "a GPU".to_owned(),
        kind: DeviceKind::Simulated.into(),
        reading: Some(BoardReading {
            core_millicelsius: Some(71_000),
            fan_permille: Some(900),
            ..Default::default()
        }),
        standing: Some(BoardStanding {
            band: band.into(),
            duty: duty.into(),
            control: helixflow_proto::v1::ClockControl::Governed.into(),
            speed_permille: 900,
            weight_permille: 1000,
            ..Default::default()
        }),
        ..BoardReport::default()
    }
}

async fn add(cluster: &Cluster, at: u64, requires: Option<Requirements>) {
    let model = helixflow_proto::v1::ModelSpec { requires, ..model("m") };
    let request = AddModelRequest { model: Some(model), ..Default::default() };
    cluster.client(at).add_model(request).await.expect("a model");
}

/// Returns the status of a node at one coordinator.
async fn node_status(cluster: &Cluster, at: u64, node: u64) -> Option<NodeStatus> {
    let status = cluster.client(at).status(StatusRequest::default()).await.ok()?.into_inner();
    status.nodes.into_iter().find(|node_status| node_status.node == node)
}

/// Waits until the state at a coordinator has this scheduling state and band.
async fn wait_for_heat(cluster: &Cluster, at: u64, node: u64, duty: Duty, band: Band) {
    eventually("a record of the node's heat", || async {
        let heat = node_status(cluster, at, node).await?.heat?;
        (heat.duty() == duty && heat.band() == band && heat.since_epoch > 0).then_some(())
    })
    .await;
}

/// Returns the node of the only replica; `None` unless there is exactly one.
async fn placed_on(cluster: &Cluster, at: u64) -> Option<u64> {
    let state = cluster.running[&at].raft.state().borrow().clone();
    let heads: Vec<u64> =
        state.replicas().values().filter_map(|replica| replica.head()).map(|node| node.0).collect();
    if let [node] = heads[..] { Some(node) } else { None }
}

async fn wait_until_routable(cluster: &Cluster, at: u64) {
    let client = GrpcInferenceServiceClient::new(cluster.channel(&cluster.running[&at].addresses.grpc));
    eventually("a replica that the gateway may call", || async {
        let request = ModelReadyRequest { name: "m".to_owned(), version: String::new() };
        client.clone().model_ready(request).await.ok().filter(|answer| answer.get_ref().ready)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_reports_to_its_own_region_and_gateways_elsewhere_route_by_digests() {
    let cluster = Cluster::in_regions(&["eu-1", "eu-1", "us-1"]).await;
    let node = Node::join(&cluster, 3, "a", "eu-1", Vec::new()).await;
    let own = [1, 2].map(|id| cluster.running[&id].addresses.grpc.clone());
    let mut targets = node.coordinators.clone();
    targets.wait_for(|targets| !targets.is_empty()).await.expect("a desired state");
    assert_eq!(*targets.borrow(), own);

    add(&cluster, 3, None).await;
    wait_until_routable(&cluster, 3).await;

    let far = node_status(&cluster, 3, node.id).await.expect("a node");
    let gpu = &far.boards[0];
    let reading = gpu.reading.as_ref().expect("a reading");
    assert_eq!((reading.core_millicelsius, reading.fan_permille), (Some(71_000), None));
    assert_eq!(gpu.standing.as_ref().map(|assessment| assessment.speed_permille), Some(900));
    assert_eq!(far.replicas.len(), 1);
    assert!(far.report_age_ms.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn when_the_regional_reporter_stops_the_next_coordinator_takes_over() {
    let mut cluster = Cluster::in_regions(&["eu-1", "eu-1", "us-1"]).await;
    let node = Node::join(&cluster, 3, "a", "eu-1", Vec::new()).await;
    node.set_heat(Duty::Full, Band::Warm);
    wait_for_heat(&cluster, 3, node.id, Duty::Full, Band::Warm).await;
    cluster.stop(1).await;
    node.set_heat(Duty::NoNewShards, Band::Hot);
    wait_for_heat(&cluster, 3, node.id, Duty::NoNewShards, Band::Hot).await;

    eventually("a digest of the next reporter", || async {
        let known = node_status(&cluster, 3, node.id).await?;
        let assessment = known.boards.first()?.standing?;
        (assessment.band() == Band::Hot).then_some(())
    })
    .await;

    cluster.start_one(1).await;
    node.set_heat(Duty::Full, Band::Cool);
    wait_for_heat(&cluster, 1, node.id, Duty::Full, Band::Cool).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_node_is_declared_lost_by_its_own_region() {
    let cluster = Cluster::in_regions(&["us-1", "eu-1", "ap-1"]).await;
    let silent = Node::join(&cluster, 1, "a", "eu-1", Vec::new()).await;
    let steady = Node::join(&cluster, 1, "b", "eu-1", Vec::new()).await;
    for node in [&silent, &steady] {
        eventually("a digest", || async { node_status(&cluster, 3, node.id).await?.report_age_ms }).await;
    }

    let id = silent.id;
    drop(silent);
    eventually("a loss", || async {
        node_status(&cluster, 3, id).await.filter(|node_status| node_status.health == "lost")
    })
    .await;
    assert_eq!(
        node_status(&cluster, 3, steady.id).await.map(|node_status| node_status.health),
        Some("live".to_owned())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn other_regions_take_over_from_one_that_is_lost_as_a_whole() {
    let mut cluster = Cluster::in_regions(&["eu-1", "us-1", "ap-1"]).await;
    let lost = Node::join(&cluster, 2, "a", "us-1", Vec::new()).await;
    add(&cluster, 1, None).await;
    assert_eq!(eventually("a replica", || placed_on(&cluster, 1)).await, lost.id);

    let other = Node::join(&cluster, 1, "b", "eu-1", Vec::new()).await;
    drop(lost);
    cluster.stop(2).await;

    let region = |status: &helixflow_proto::v1::StatusResponse| {
        status
            .regions
            .iter()
            .find(|region| region.region == "us-1")
            .map(helixflow_proto::v1::RegionState::status)
    };

    eventually("the loss of the region", || async {
        let status = cluster.client(1).status(StatusRequest::default()).await.ok()?.into_inner();
        (region(&status) == Some(RegionStatus::Failed)).then_some(())
    })
    .await;

    eventually("a replica elsewhere", || async {
        placed_on(&cluster, 1).await.filter(|node| *node == other.id)
    })
    .await;
    cluster.start_one(2).await;

    eventually("the return of the region", || async {
        let status = cluster.client(1).status(StatusRequest::default()).await.ok()?.into_inner();
        (region(&status) == Some(RegionStatus::Returning)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_move_away_from_a_node_whose_gpus_drain() {
    for regions in [&["eu-1"][..], &["us-1", "eu-1", "ap-1"]] {
        let cluster = Cluster::in_regions(regions).await;
        let nodes = [
            Node::join(&cluster, 1, "a", "eu-1", Vec::new()).await,
            Node::join(&cluster, 1, "b", "eu-1", Vec::new()).await,
        ];
        add(&cluster, 1, None).await;

        let at = eventually("a replica", || placed_on(&cluster, 1)).await;
        let hot = nodes.iter().find(|node| node.id == at).expect("one of the two");
        hot.set_heat(Duty::Drain, Band::Hot);
        eventually("a replica on the other node", || async {
            placed_on(&cluster, 1).await.filter(|node| *node != at)
        })
        .await;

        hot.set_heat(Duty::Full, Band::Cool);
        wait_for_heat(&cluster, 1, at, Duty::Full, Band::Cool).await;
        assert_ne!(placed_on(&cluster, 1).await, Some(at), "nothing moves back");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_that_requires_a_gpu_waits_until_there_is_one() {
    let cluster = Cluster::bootstrapped(1).await;
    let gpu = |kind: DeviceKind| BoardTraits { kind: kind.into(), features: vec!["fp8".to_owned()] };
    let amd = Node::join(&cluster, 1, "a", "eu-1", vec![gpu(DeviceKind::Amd)]).await;
    let requires =
        Requirements { vendors: vec![DeviceKind::Nvidia.into()], features: vec!["fp8".to_owned()] };
    add(&cluster, 1, Some(requires)).await;

    let shortfall = eventually("a shortfall", || async {
        let status = cluster.client(1).status(StatusRequest::default()).await.ok()?.into_inner();
        status.shortfalls.into_iter().find(|why| why.contains("of nvidia with fp8"))
    })
    .await;
    assert!(shortfall.contains("no other live node has one"), "{shortfall}");

    let nvidia = Node::join(&cluster, 1, "b", "eu-1", vec![gpu(DeviceKind::Nvidia)]).await;
    assert_eq!(eventually("a replica", || placed_on(&cluster, 1)).await, nvidia.id);
    assert_ne!(amd.id, nvidia.id);
}
