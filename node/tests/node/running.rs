//! Tests of node startup and shutdown: load errors are reported, resources in use are named, streams are drained.

use helixflow_env::Env;
use helixflow_model::ShardPhase;
use helixflow_node::{ActorKind, ActorReport, NodeError};
use helixflow_proto::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::model;
use crate::streams::chat;
use crate::test_node::{GRPC, HTTP, TestNode, metrics, read, request};

#[tokio::test(flavor = "multi_thread")]
async fn first_layers_without_a_node_for_the_others_fail_with_a_reported_cause() {
    let node = TestNode::start(model::gguf_file(), 1).await;
    let report = node.coordinator.wait_for_phase(ShardPhase::Failed).await;
    assert!(report.replicas[0].detail.contains("no other node runs the remaining layers"), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_fails_with_a_reported_cause() {
    let whole = model::gguf_file();
    let node = TestNode::start(whole[..whole.len() / 2].to_vec(), model::LAYERS).await;
    let report = node.coordinator.wait_for_phase(ShardPhase::Failed).await;
    assert!(report.replicas[0].detail.contains("fetch it again"), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chat_template_that_cannot_be_read_costs_only_the_chats() {
    // The template of another engine.
    let file = model::writer("{{ if .System }}{{ .System }}{{ end }}").to_bytes();
    let node = TestNode::start(file, model::LAYERS).await;
    node.coordinator.wait_for_phase(ShardPhase::Ready).await;
    assert_eq!(node.generate(request("abc", 4)).await.expect("a response").tokens(0).len(), 4);

    let chat = Some(chat("abc", &[]));
    let refused = node.generate(v1::ShardGenerateRequest { prompt: chat, ..request("", 4) }).await;
    let reason = refused.expect_err("no chats").message().to_owned();
    assert!(reason.contains("chat template is invalid") && reason.contains("syntax error"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn running_streams_are_finished_before_the_node_stops() {
    let node = TestNode::ready().await;
    let stream = node.open(request("abc", 400)).await.expect("a stream");
    let reading = tokio::spawn(read(stream));
    node.shut_down().await.expect("a graceful shutdown");
    let response = reading.await.expect("a reader").expect("a whole response");
    assert_eq!(response.tokens(0).len(), 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_probes_and_the_metrics_are_served() {
    let node = TestNode::ready().await;
    node.generate(request("abc", 4)).await.expect("a response");
    assert!(get(&node.env, "/healthz").await.ends_with("ok\n"));
    assert!(get(&node.env, "/readyz").await.starts_with("HTTP/1.1 200"));
    assert!(get(&node.env, "/metrics").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_serves_one_model_is_ready_although_another_cannot_be_fetched() {
    let node = TestNode::ready().await;
    node.coordinator.change(|state| {
        let mut missing = state.assignments[0].clone();
        missing.fence = Some(v1::Fence { replica: 5, generation: 1 });

        let model = missing.model.as_mut().expect("a model");
        let source = v1::model_source::Source::Path("/no/such/file.gguf".to_owned());
        model.sources = vec![v1::ModelSource { source: Some(source) }];
        model.sha256 = "0".repeat(64);
        state.assignments.push(missing);
    });

    let report = node.coordinator.wait_for_phase(ShardPhase::Failed).await;
    let failed = report.replicas.iter().find(|replica| replica.phase == ShardPhase::Failed);
    assert!(failed.is_some_and(|failed| failed.detail.contains("/no/such/file.gguf")), "{report:?}");
    assert!(get(&node.env, "/readyz").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tree_of_actors_is_served_as_json() {
    let node = TestNode::ready().await;
    let response = get(&node.env, "/actors").await;
    let (_, body) = response.split_once("\r\n\r\n").expect("a response");
    let tree: ActorReport = serde_json::from_str(body).expect("a tree");
    let kinds: Vec<ActorKind> = tree.all().iter().map(|actor| actor.kind).collect();
    assert!(ActorKind::ALL.iter().all(|kind| kinds.contains(kind)), "{tree:#?}");
}

async fn get(env: &Env, path: &str) -> String {
    let mut connection = env.network.connect(HTTP.to_owned()).await.expect("a connection");
    let request = format!("GET {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await.expect("a request");
    let mut response = String::new();
    connection.read_to_string(&mut response).await.expect("a response");
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_or_a_port_in_use_is_named() {
    let node = TestNode::ready().await;
    let again = |config| {
        helixflow_node::run(config, node.env.clone(), None, metrics(), Box::pin(std::future::pending()))
    };
    let in_use = again(node.config.clone()).await.expect_err("the folder is in use");
    assert!(matches!(&in_use, NodeError::InUse { path } if *path == node.config.data_dir), "{in_use}");

    let other_folder = helixflow_node::NodeConfig { data_dir: "/elsewhere".into(), ..node.config.clone() };
    let in_use = again(other_folder).await.expect_err("the port is in use");
    assert!(
        in_use.to_string().contains(GRPC) && matches!(in_use, NodeError::Port { key: "grpc", .. }),
        "{in_use}"
    );
}
