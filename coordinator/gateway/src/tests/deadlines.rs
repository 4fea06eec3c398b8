//! Tests of client deadlines: enforced by the gateway, and propagated to the node.

use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use helixflow_model::{LoadReport, ShardPhase};
use helixflow_proto::context::Trust;
use helixflow_proto::error::Reason;
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::{Code, Request, Status};
use tower::{Layer, ServiceExt};

use super::node::Behavior;
use super::{TestGateway, code_and_reason, collect, context_layer, prompt, report};

const LIMIT: Duration = Duration::from_secs(3);

fn with_deadline() -> Request<helixflow_proto::v1::GenerateRequest> {
    let mut request = Request::new(prompt("x"));
    request.set_timeout(LIMIT);
    request
}

#[tokio::test(start_paused = true)]
async fn a_deadline_is_forwarded_to_the_node() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let started = Instant::now();
    collect(gateway.client().generate(with_deadline()).await.expect("a stream").into_inner())
        .await
        .expect("an answer");

    let [(_, context)] = &gateway.nodes[0].requests()[..] else { panic!("not exactly one request") };
    let left = context.deadline.expect("a deadline") - started;
    assert!(left <= LIMIT && left > LIMIT / 2, "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn a_deadline_ends_a_request_that_no_replica_starts() {
    // While the first one is silent, the other one is asked as well.
    for (behavior, called) in [(Behavior::Hang, 2), (Behavior::Refuse(Reason::DeadlineExceeded), 1)] {
        let gateway = TestGateway::start([behavior.clone(), behavior]).await;
        let late = gateway.client_without_transport().generate(with_deadline()).await.expect_err("too late");
        assert_eq!(code_and_reason(&late), (Code::DeadlineExceeded, "DEADLINE_EXCEEDED".to_owned()));
        gateway.nodes[0].wait_for_running(0).await;
        gateway.nodes[1].wait_for_running(0).await;
        assert_eq!(gateway.request_count(), called);
    }
}

#[tokio::test(start_paused = true)]
async fn a_deadline_ends_a_running_stream_and_cancels_the_request_on_the_node() {
    let gateway = TestGateway::start([Behavior::StallAfter(&["a"])]).await;
    let started = Instant::now();
    let mut stream = gateway.client().generate(with_deadline()).await.expect("a stream").into_inner();
    for _ in 0..2 {
        stream.message().await.expect("a message").expect("an open stream");
    }

    let late = stream.message().await.expect_err("too late");
    assert_eq!(code_and_reason(&late), (Code::DeadlineExceeded, "DEADLINE_EXCEEDED".to_owned()));
    assert!(started.elapsed() >= LIMIT && started.elapsed() < LIMIT * 2);

    gateway.nodes[0].wait_for_running(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_request_that_would_wait_beyond_its_deadline_is_refused_at_once() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let mut busy = report(1, &gateway.nodes[0].address, ShardPhase::Ready);
    busy.replicas[0].load = LoadReport { queued: 1000, active: 8, sequences: 8, ..LoadReport::default() };
    gateway.telemetry.record_direct(busy, 1, Instant::now()).expect("fewer nodes than the limit");
    tokio::time::sleep(Duration::from_millis(200)).await;

    let refused = gateway.client().generate(with_deadline()).await.expect_err("a refusal");
    assert_eq!(code_and_reason(&refused), (Code::ResourceExhausted, "QUEUE_FULL".to_owned()), "{refused}");
    assert_eq!(gateway.request_count(), 0);

    gateway.generate(prompt("x")).await.expect("an answer without a deadline");
}

#[tokio::test(start_paused = true)]
async fn a_deadline_ends_a_call_whose_request_never_arrives() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let never = StreamBody::new(stream::pending::<Result<Frame<Bytes>, Status>>());
    let call = http::Request::post("/helixflow.v1.InferenceService/Generate").header("grpc-timeout", "1S");
    let call = call.extension(helixflow_model::Peer::Unchecked).body(Body::new(never)).expect("a request");
    let reply = context_layer(Trust::Clients).layer(gateway.routes.clone()).oneshot(call);
    let Ok(reply) = timeout(Duration::from_secs(2), reply).await.expect("an answer in time");
    let late = Status::from_header_map(reply.headers()).expect("an error");
    assert_eq!(code_and_reason(&late), (Code::DeadlineExceeded, "DEADLINE_EXCEEDED".to_owned()));
}
