//! Tests of the node lifecycle: nodes join, watch their desired state, report and get replicas.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_env::net::pick_free_ports;
use helixflow_model::{ClusterId, FEATURE_LEVEL, Fence, ModelId, PREVIOUS_LEVEL, Region};
use helixflow_policy::routing::{InFlight, PickContext, pick};
use helixflow_proto::error::Reason;
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::telemetry_service_client::TelemetryServiceClient;
use helixflow_proto::v1::{
    AddModelRequest, Band, BoardReport, BoardStanding, ClockControl, Consistency, DeviceKind, Duty,
    JoinNodeRequest, ModelSpec, NodePart, NodeReport, ProcessReport, PutTenantRequest, ReplicaPhase,
    ReplicaReport, StatusRequest, WatchNodeRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::cluster::{Cluster, eventually, model, write};

/// Returns the address of the fake nodes: their coordinator accepts connections there.
fn node_address(cluster: &Cluster) -> String {
    cluster.running[&1].addresses.grpc.clone()
}

async fn join(cluster: &Cluster, at: u64, uuid: &str) -> u64 {
    let request = JoinNodeRequest {
        history: None,
        uuid: uuid.to_owned(),
        region: "eu-1".to_owned(),
        advertise: node_address(cluster),
        memory_bytes: 1 << 30,
        boards: Vec::new(),
        inventory: Some(Default::default()),
        started_unix_ms: 0,
    };
    cluster.client(at).join_node(request).await.expect("a join").into_inner().node
}

async fn watch(cluster: &Cluster, at: u64, node: u64) -> Streaming<NodePart> {
    cluster.client(at).watch_node(WatchNodeRequest { node }).await.expect("a watch").into_inner()
}

fn telemetry(cluster: &Cluster, at: u64) -> TelemetryServiceClient<HelloClient<Channel>> {
    let ours = Hello::new(ClusterId::new("alpha").expect("a valid name"));
    TelemetryServiceClient::new(HelloClient::new(cluster.channel(&cluster.running[&at].addresses.grpc), ours))
}

/// Sends reports to one coordinator, each after the previous one is acknowledged, and returns the acknowledged ones. Reports without
/// an address get that of the fake nodes.
async fn report(cluster: &Cluster, to: u64, reports: Vec<NodeReport>) -> Vec<u64> {
    let mut client = telemetry(cluster, to);
    let (send, receive) = mpsc::channel(1);
    let mut acks = client.report(ReceiverStream::new(receive)).await.expect("a stream").into_inner();
    let mut acknowledged = Vec::new();
    for mut report in reports {
        if report.advertise.is_empty() {
            report.advertise = node_address(cluster);
        }
        send.send(report).await.expect("an open stream");
        acknowledged.extend(acks.message().await.expect("an answer").map(|ack| ack.sequence));
    }

    acknowledged
}

fn idle(node: u64, sequence: u64) -> NodeReport {
    NodeReport {
        crashes: Vec::new(),
        certificate: None,
        power: None,
        standby: None,
        zone: None,
        node,
        region: "eu-1".to_owned(),
        advertise: String::new(),
        sequence,
        age_ms: 0,
        weight_bytes_per_second: 0,
        boards: Vec::new(),
        replicas: Vec::new(),
        process: Some(Default::default()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_node_gets_the_same_id_wherever_it_joins() {
    let cluster = Cluster::bootstrapped(3).await;
    let a = "0".repeat(31) + "a";
    let b = "0".repeat(31) + "b";
    let first = join(&cluster, 1, &a).await;
    assert_ne!(join(&cluster, 2, &b).await, first);
    assert_eq!(join(&cluster, 3, &a).await, first);

    let bad = JoinNodeRequest { uuid: "1234".to_owned(), ..JoinNodeRequest::default() };
    let refused = cluster.client(1).join_node(bad).await.expect_err("a bad uuid");
    assert_eq!(refused.code(), tonic::Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_before_the_previous_release_is_refused_with_the_steps_of_the_upgrade() {
    let cluster = Cluster::bootstrapped(1).await;
    let old = Hello { release: "0.1.5".to_owned(), ..Hello::new(ClusterId::new("alpha").unwrap()) };
    let channel = HelloClient::new(cluster.channel(&cluster.running[&1].addresses.grpc), old);

    let refusal = ClusterServiceClient::new(channel).join_node(JoinNodeRequest::default()).await.unwrap_err();

    assert_eq!(Reason::of(&refusal).as_deref(), Some("PROTOCOL_MISMATCH"));
    assert!(refusal.message().contains("runs HelixFlow 0.1.5"), "{refusal}");
    assert!(refusal.message().contains("take a backup, stop all"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_a_node_is_too_old_for_is_refused_until_that_node_is_upgraded() {
    let cluster = Cluster::bootstrapped(1).await;
    let node = join(&cluster, 1, &"2".repeat(32)).await;

    let put_tenant = async || {
        let request = PutTenantRequest { tenant: "acme".to_owned(), ..Default::default() };
        cluster.client(1).put_tenant(request).await
    };
    let report_level = async |sequence, level| {
        let process = ProcessReport { feature_level: Some(level), ..Default::default() };
        report(&cluster, 1, vec![NodeReport { process: Some(process), ..idle(node, sequence) }]).await;
    };
    eventually("a first write", || async { put_tenant().await.ok() }).await;

    report_level(1, PREVIOUS_LEVEL.0 - 1).await;
    let refusal = eventually("a refusal", || async { put_tenant().await.err() }).await;
    assert_eq!(Reason::of(&refusal).as_deref(), Some("LEVEL_TOO_LOW"));
    assert!(refusal.message().contains(&format!("upgrade and start node-{node}")), "{refusal}");

    report_level(2, FEATURE_LEVEL.0).await;
    eventually("a write after the upgrade", || async { put_tenant().await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_reports_gets_a_replica_and_its_desired_state_at_once() {
    let cluster = Cluster::bootstrapped(3).await;
    let node = join(&cluster, 1, &"7".repeat(32)).await;
    let mut updates = watch(&cluster, cluster.follower().await, node).await;
    let first = updates.message().await.expect("an update").expect("an open stream");
    assert_eq!((first.assignments.len(), first.incarnation), (0, 1));

    for id in 1..=3 {
        let late = |sequence| NodeReport { age_ms: 1_500, ..idle(node, sequence) };
        assert_eq!(report(&cluster, id, vec![late(1), late(2)]).await, [1, 2]);
    }

    cluster
        .client(2)
        .add_model(AddModelRequest { model: Some(model("m")), ..Default::default() })
        .await
        .expect("a model");

    let mut second = updates.message().await.expect("an update").expect("an open stream");

    // The model's weights may be announced before its replica is placed.
    if second.assignments.is_empty() {
        assert_ne!(second.standby, first.standby);
        second = updates.message().await.expect("an update").expect("an open stream");
    }

    let [assignment] = &second.assignments[..] else { panic!("{second:?}") };
    assert_eq!((assignment.first_layer, assignment.end_layer), (0, 4));
    assert_eq!(assignment.model.as_ref().map(|m| m.id.as_str()), Some("m"));

    // Only the watched coordinator is known to have applied the placement.
    let confirmed = StatusRequest { consistency: Consistency::Confirmed.into() };
    let status = cluster.client(3).status(confirmed).await.expect("a status").into_inner();
    let placed = &status.models[0].replicas;
    assert_eq!(placed.len(), 1);
    assert_eq!(placed[0].reason, "desired replicas: 1");
    assert!(status.nodes[0].report_age_ms.is_some());
    assert_eq!(status.nodes[0].report_own_age_ms, 1_500, "the age at its arrival");
    assert_eq!(status.shortfalls, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_nobody_can_connect_to_is_shown_as_that_and_gets_no_replica() {
    let cluster = Cluster::bootstrapped(1).await;
    let node = join(&cluster, 1, &"1".repeat(32)).await;
    write(&cluster, 1, "m").await;

    let closed = pick_free_ports(&cluster.env, 1).expect("a port")[0].to_string();
    let status = eventually("a shortfall", || async {
        let report_of_node = NodeReport { advertise: closed.clone(), ..idle(node, 1) };
        report(&cluster, 1, vec![report_of_node]).await;
        let status = cluster.client(1).status(StatusRequest::default()).await.ok()?.into_inner();
        let is_explained = |shortfall: &String| shortfall.contains("all other live nodes are unreachable");
        status.shortfalls.iter().any(is_explained).then_some(status)
    })
    .await;
    assert_eq!((status.nodes[0].health.as_str(), status.models[0].replicas.len()), ("unreachable", 0));
    assert!(status.warnings.iter().any(|warning| warning.contains("correct grpc.advertise")));

    report(&cluster, 1, vec![idle(node, 2)]).await;
    eventually("a replica", || async {
        report(&cluster, 1, vec![idle(node, 3)]).await;
        (!cluster.running[&1].raft.state().borrow().replicas().is_empty()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_failed_is_placed_elsewhere() {
    let cluster = Cluster::bootstrapped(1).await;
    let nodes = [join(&cluster, 1, &"1".repeat(32)).await, join(&cluster, 1, &"2".repeat(32)).await];
    for node in nodes {
        report(&cluster, 1, vec![idle(node, 1)]).await;
    }

    cluster
        .client(1)
        .add_model(AddModelRequest { model: Some(model("m")), ..Default::default() })
        .await
        .expect("a model");

    let placed_on = || async {
        let state = cluster.running[&1].raft.state();
        let state = state.borrow();
        let (id, replica) = state.replicas().iter().next()?;
        Some((Fence { replica: *id, generation: replica.generation }, replica.head()?.0))
    };

    let (fence, node) = eventually("a replica", placed_on).await;
    let failed = ReplicaReport {
        fence: Some(fence.into()),
        model: "m".to_owned(),
        version: "1".to_owned(),
        phase: ReplicaPhase::Failed.into(),
        detail: "not enough memory".to_owned(),
        ..ReplicaReport::default()
    };
    report(&cluster, 1, vec![NodeReport { replicas: vec![failed], ..idle(node, 2) }]).await;

    eventually("a replica on the other node", || async {
        placed_on().await.filter(|(_, elsewhere)| *elsewhere != node)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_coordinator_shows_the_shortfalls_of_the_leaders_plan() {
    let cluster = Cluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let node = join(&cluster, leader, &"1".repeat(32)).await;
    let spec = ModelSpec { replicas: 2, ..model("m") };
    cluster
        .client(1)
        .add_model(AddModelRequest { model: Some(spec), ..Default::default() })
        .await
        .expect("a model");

    for id in 1..=3 {
        eventually("the shortfall of the leader's plan", || async {
            // Only the leader knows that the node is live: the others would find no live node.
            report(&cluster, leader, vec![idle(node, 1)]).await;
            let status = cluster.client(id).status(StatusRequest::default()).await.ok()?.into_inner();
            let [shortfall] = &status.shortfalls[..] else { return None };
            shortfall.contains("lacks 1 of 2 replicas: each live node already has a replica").then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_cannot_ask_the_leader_warns_that_shortfalls_are_unknown() {
    let mut cluster = Cluster::bootstrapped(3).await;
    cluster.wait_for_agreement().await;
    let left = cluster.follower().await;

    // It stops first: while two coordinators run, it could win an election, and would then have a plan of its own.
    cluster.stop(left).await;
    for id in (1..=3).filter(|id| *id != left) {
        cluster.stop(id).await;
    }

    cluster.start_one(left).await;
    let status = cluster.client(left).status(StatusRequest::default()).await.expect("a status").into_inner();
    let unknown = |warning: &String| warning.contains("missing replicas are unknown");
    assert!(status.warnings.iter().any(unknown), "{:?}", status.warnings);
}

/// Returns the report of a node with a ready replica on a GPU of this band.
fn ready(node: u64, sequence: u64, fence: Fence, band: Band) -> NodeReport {
    let assessment = BoardStanding {
        band: band.into(),
        duty: Duty::Full.into(),
        control: ClockControl::Governed.into(),
        speed_permille: 1000,
        weight_permille: 1000,
        ..BoardStanding::default()
    };

    let gpu = BoardReport {
        board: format!("simulated-{node}"),
        kind: DeviceKind::Simulated.into(),
        standing: Some(assessment),
        ..BoardReport::default()
    };

    let replica = ReplicaReport {
        fence: Some(fence.into()),
        model: "m".to_owned(),
        version: "1".to_owned(),
        phase: ReplicaPhase::Ready.into(),
        numerics_class: "cpu-1".to_owned(),
        boards: vec![gpu.board.clone()],
        ..ReplicaReport::default()
    };
    NodeReport { boards: vec![gpu], replicas: vec![replica], ..idle(node, sequence) }
}

/// Returns the nodes that many random picks choose now.
fn picked(cluster: &Cluster) -> BTreeSet<u64> {
    let region = Region::new("eu-1").expect("a name");
    let m = ModelId::new("m").expect("a name");
    let numbers = (0..100_u64).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let node = |random| {
        let context = PickContext {
            adapter: None,
            region: &region,
            permitted: None,
            exclude: &[],
            prefix: Default::default(),
            random,
        };
        let look = |table: &_, own: &dyn Fn(_) -> InFlight| {
            pick(table, &m, None, &context, own).ok().map(|pick| pick.candidate.node.0)
        };
        cluster.running[&1].routing.with_table(look)
    };
    numbers.filter_map(node).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gpu_that_turns_critical_gets_no_further_request() {
    let cluster = Cluster::bootstrapped(1).await;
    let nodes = [join(&cluster, 1, &"1".repeat(32)).await, join(&cluster, 1, &"2".repeat(32)).await];
    for node in nodes {
        report(&cluster, 1, vec![idle(node, 1)]).await;
    }

    let spec = ModelSpec { replicas: 2, ..model("m") };
    cluster
        .client(1)
        .add_model(AddModelRequest { model: Some(spec), ..Default::default() })
        .await
        .expect("a model");

    let placed = || async {
        let state = cluster.running[&1].raft.state();
        let state = state.borrow();
        let of = |(id, replica): (&_, &helixflow_policy::state::Replica)| {
            Some((replica.head()?.0, Fence { replica: *id, generation: replica.generation }))
        };
        let placed: BTreeMap<u64, Fence> = state.replicas().iter().filter_map(of).collect();
        (placed.len() == nodes.len()).then_some(placed)
    };

    let placed = eventually("two replicas", placed).await;
    let ready_report = |node, sequence, band| ready(node, sequence, placed[&node], band);
    for node in nodes {
        report(&cluster, 1, vec![ready_report(node, 2, Band::Cool)]).await;
    }

    eventually("picks of both nodes", || async { (picked(&cluster).len() == 2).then_some(()) }).await;
    let [hot, cool] = nodes;
    report(&cluster, 1, vec![ready_report(hot, 3, Band::Critical)]).await;
    eventually("picks of the cool node alone", || async {
        (picked(&cluster) == BTreeSet::from([cool])).then_some(())
    })
    .await;
}
