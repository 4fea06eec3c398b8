//! Tests of the simulated GPUs of a running node: shards run on them, and an HTTP interface changes their conditions.

use helixflow_env::Env;
use helixflow_model::{ClockReasons, DeviceKind, NodeReport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::test_node::{HTTP, TestNode, request};

#[tokio::test(flavor = "multi_thread")]
async fn the_report_names_the_gpu_of_each_replica() {
    let node = TestNode::ready().await;
    let report = node.coordinator.wait_for_report(|report| !report.gpus.is_empty()).await;
    let gpu = &report.gpus[0].info;
    assert_eq!((gpu.kind, gpu.limits.max_clock.map(|clock| clock.0)), (DeviceKind::Simulated, Some(1980)));
    assert_eq!(report.replicas[0].gpus, std::slice::from_ref(&gpu.gpu));
}

#[tokio::test(flavor = "multi_thread")]
async fn injected_faults_appear_in_the_report() {
    let node = TestNode::ready().await;
    let (status, state) =
        http_request(&node.env, "PUT", "/simulated/simulated-0", r#"{"faults": ["lying:60", "brake"]}"#)
            .await;
    assert_eq!(status, 200, "{state}");
    assert!(state.contains(r#""faults":["lying:60","brake"]"#), "{state}");
    // The GPU is at rest at about 30 degrees.
    node.coordinator
        .wait_for_report(|report| {
            core(report) > 80_000 && reasons(report).contains_any(ClockReasons::POWER_BRAKE)
        })
        .await;
    let response = node.generate(request("abc", 8)).await.expect("the node still serves");
    assert_eq!(response.tokens(0).len(), 8);

    let (status, state) = http_request(&node.env, "PUT", "/simulated/simulated-0", "{}").await;
    assert_eq!(status, 200, "{state}");
    let report = node.coordinator.wait_for_report(|report| core(report) < 60_000).await;
    assert!(!reasons(&report).contains_any(ClockReasons::POWER_BRAKE));
    let (status, all) = http_request(&node.env, "GET", "/simulated", "").await;
    assert!(status == 200 && all.starts_with('[') && all.contains("\"inlet_celsius\":25.0"), "{all}");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_changes_are_refused_without_effect() {
    let node = TestNode::ready().await;
    let (status, text) =
        http_request(&node.env, "PUT", "/simulated/simulated-0", r#"{"faults": ["fans"]}"#).await;
    assert!(status == 400 && text.contains("use bus, ecc"), "{status} {text}");

    let (status, text) = http_request(&node.env, "PUT", "/simulated/simulated-7", "{}").await;
    assert!(status == 404 && text.contains("use one of simulated-0"), "{status} {text}");

    let (_, all) = http_request(&node.env, "GET", "/simulated", "").await;
    assert!(all.contains("\"faults\":[]"), "{all}");
}

fn core(report: &NodeReport) -> i32 {
    report.gpus.first().and_then(|gpu| gpu.reading.core.live()).map_or(0, |core| core.0)
}

fn reasons(report: &NodeReport) -> ClockReasons {
    report.gpus.first().and_then(|gpu| gpu.reading.reasons.live()).unwrap_or_default()
}

/// Sends an HTTP request and returns the status and the body of the response.
async fn http_request(env: &Env, method: &str, path: &str, body: &str) -> (u16, String) {
    let mut connection = env.network.connect(HTTP.to_owned()).await.expect("a connection");
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    connection.write_all(request.as_bytes()).await.expect("a request");

    let mut response = String::new();
    connection.read_to_string(&mut response).await.expect("a response");
    let status = response.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    let body = response.split_once("\r\n\r\n").map(|(_, body)| body.to_owned()).unwrap_or_default();
    (status, body)
}
