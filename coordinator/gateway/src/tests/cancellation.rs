//! Tests of cancellation: a client's disconnect cancels its request on the node, and a coordinator shuts down.

use std::time::Duration;

use helixflow_proto::inference::ModelInferRequest;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::node::Behavior;
use super::open_inference::{infer, streaming};
use super::{DRAIN_TIMEOUT, TEST_TIMEOUT, TestGateway, code_and_reason, prompt};

#[tokio::test(start_paused = true)]
async fn a_client_that_drops_its_stream_cancels_it_on_the_node() {
    let gateway = TestGateway::start([Behavior::StallAfter(&["a"])]).await;
    let stream = gateway.client().generate(prompt("x")).await.expect("a stream");
    gateway.nodes[0].wait_for_running(1).await;
    drop(stream);
    gateway.nodes[0].wait_for_running(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_disconnects_before_the_first_token_cancels_the_request_on_the_node() {
    let gateway = TestGateway::start([Behavior::Hang]).await;
    let mut client = gateway.client();
    let waiting = tokio::spawn(async move { client.generate(prompt("x")).await.map(drop) });
    gateway.nodes[0].wait_for_running(1).await;
    waiting.abort();
    gateway.nodes[0].wait_for_running(0).await;
    assert_eq!(gateway.request_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_open_inference_client_that_disconnects_cancels_its_requests_on_the_node() {
    let gateway = TestGateway::start([Behavior::StallAfter(&["a"])]).await;
    let mut client = gateway.open_inference();
    let waiting = tokio::spawn(async move { client.model_infer(infer("x")).await.map(drop) });
    gateway.nodes[0].wait_for_running(1).await;
    waiting.abort();
    gateway.nodes[0].wait_for_running(0).await;

    let requests = futures::stream::iter([streaming("x"), streaming("y"), infer("z")]);
    let stream = gateway.open_inference().model_stream_infer(requests).await.expect("a stream").into_inner();
    gateway.nodes[0].wait_for_running(3).await;
    drop(stream);
    gateway.nodes[0].wait_for_running(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_is_reported_to_health_watches_first_and_does_not_wait_for_idle_streams() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let request = HealthCheckRequest { service: "readiness".to_owned() };
    let mut watch =
        HealthClient::new(gateway.channel.clone()).watch(request).await.expect("a watch").into_inner();
    assert_eq!(watch.message().await.expect("a status").map(|s| s.status()), Some(ServingStatus::Serving));
    let (_requests, receiver) = mpsc::channel::<ModelInferRequest>(1);
    let idle = gateway.open_inference().model_stream_infer(ReceiverStream::new(receiver)).await;
    let mut idle = idle.expect("a stream").into_inner();

    let started = Instant::now();
    gateway.stop.cancel();
    assert_eq!(watch.message().await.expect("a status").map(|s| s.status()), Some(ServingStatus::NotServing));
    let last = watch.message().await.expect_err("an end");
    assert_eq!(code_and_reason(&last), (Code::Unavailable, "DRAINING".to_owned()));
    assert!(idle.message().await.expect("an orderly end").is_none());
    timeout(TEST_TIMEOUT, gateway.server).await.expect("an end in time").expect("no panic");
    assert!(started.elapsed().as_millis() < 100, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_lets_streams_continue_for_the_drain_timeout_and_then_ends_them_with_a_reason() {
    let gateway = TestGateway::start([Behavior::StallAfter(&["a"])]).await;
    let mut stream = gateway.client().generate(prompt("x")).await.expect("a stream").into_inner();
    gateway.stop.cancel();

    for _ in 0..2 {
        stream.message().await.expect("a message").expect("an open stream");
    }

    assert!(
        timeout(DRAIN_TIMEOUT - Duration::from_secs(30), gateway.requests.wait_until_ended()).await.is_err()
    );
    assert!(timeout(Duration::from_secs(29), stream.message()).await.is_err(), "it was cut");

    let ended = stream.message().await.expect_err("an end");
    assert_eq!(code_and_reason(&ended), (Code::Unavailable, "DRAINING".to_owned()));

    let refused = gateway.client_without_transport().generate(prompt("x")).await.expect_err("a refusal");
    assert_eq!(code_and_reason(&refused), (Code::Unavailable, "DRAINING".to_owned()));
}
