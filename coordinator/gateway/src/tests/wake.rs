//! Tests of requests that wait until their model has started.

use std::time::Duration;

use futures::future::join_all;
use helixflow_model::{Autoscaling, Epoch, Fence, Generation, ModelId, ReplicaId, ShardPhase, TenantId};
use helixflow_policy::state::{Command, DeploymentChange, Move, MoveReason, TargetVersion};
use helixflow_proto::error::Reason;
use http::StatusCode;
use serde_json::json;
use tokio::time::sleep;
use tonic::{Code, Request};
use tonic_health::pb::health_check_response::ServingStatus;

use super::node::Behavior;
use super::routes::{TRANSCRIPTIONS, form};
use super::{HOLD_TIMEOUT, TestGateway, code_and_reason, prompt};
use crate::admission::wake::MAX_HELD;

const MINUTE: Duration = Duration::from_secs(60);

fn model() -> ModelId {
    ModelId::new("m").expect("a valid name")
}

/// Returns a gateway whose model has autoscaling, and a replica that is loading.
async fn starting(behavior: Behavior) -> TestGateway {
    let gateway = TestGateway::without_reports([behavior], true).await;
    let mut spec = gateway.state.borrow().deployment(&model()).expect("a model").spec;
    spec.autoscaling = Some(Autoscaling { max: 1, ..Default::default() });

    let change = DeploymentChange {
        options: Default::default(),
        expected: Epoch(0),
        spec,
        version: TargetVersion::Known("1".to_owned()),
    };
    gateway.apply(Command::ApplyDeployments { changes: [(model(), change)].into(), remove: [].into() });
    gateway.report(ShardPhase::Loading);

    // A load balancer must send the requests that wake the model.
    gateway.wait_for_health("", ServingStatus::Serving).await;
    sleep(MINUTE).await;
    gateway
}

#[tokio::test(start_paused = true)]
async fn held_requests_are_reported_and_answered_once_a_replica_is_ready() {
    let gateway = starting(Behavior::Answer(&["a"])).await;
    let start = async {
        sleep(MINUTE).await;
        let demand = gateway.wake_queue.take_demand()[&model()];
        assert_eq!((demand.arrived, demand.held, demand.longest_wait > MINUTE / 2), (20, 20, true));
        gateway.report(ShardPhase::Ready);
    };
    let (answers, ()) = tokio::join!(join_all((0..20).map(|_| gateway.generate(prompt("x")))), start);
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    assert_eq!(gateway.wake_queue.take_demand(), [].into());
}

#[tokio::test(start_paused = true)]
async fn a_stream_gets_keep_alives_while_it_waits_and_then_the_answer_or_the_models_error() {
    for (path, field, text) in [
        ("/v1/completions", "prompt", json!("x")),
        ("/v1/chat/completions", "messages", json!([{ "role": "user", "content": "x" }])),
        ("/v1/responses", "input", json!("x")),
    ] {
        for fails in [false, true] {
            let gateway = starting(Behavior::Answer(&["zebra"])).await;
            let start = async {
                sleep(MINUTE).await;
                gateway.wake_queue.set_errors(|_| fails.then(|| "out of memory".to_owned()));
                gateway.report(if fails { ShardPhase::Failed } else { ShardPhase::Ready });
            };

            let request = json!({ "model": "m", field: text, "stream": true });
            let ((head, body), ()) = tokio::join!(gateway.exchange(path, Some(request)), start);
            let expected = if fails { "model m cannot start: out of memory" } else { "zebra" };

            // Codex and Qwen Code give up on a stream that has only comments.
            let has_waited = match field {
                "input" => {
                    ["created", "in_progress"]
                        .map(|name| body.matches(&format!("event: response.{name}")).count())
                        == [1, 4 - usize::from(fails)]
                }
                "messages" => body.matches(r#""delta":{},"logprobs":null,"finish_reason":null"#).count() == 2,
                _ => body.starts_with(":\n\n:\n\n"),
            };
            assert!(head.status.is_success() && has_waited && body.contains(expected), "{path}: {body}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_streamed_transcription_gets_keep_alives_while_it_waits() {
    let gateway = starting(Behavior::Answer(&[])).await;
    let start = async {
        sleep(MINUTE).await;
        gateway.report(ShardPhase::Ready);
    };

    let request = form(&[("model", "m"), ("file", "zebra"), ("stream", "true")]);
    let (outcome, ()) = tokio::join!(gateway.call(TRANSCRIPTIONS, Some("acme"), request), start);
    assert!(outcome.text.starts_with(":\n\n:\n\n") && outcome.text.contains("zebra"), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn the_wait_ends_at_the_deadline_or_its_limit_and_the_queue_is_bounded() {
    let gateway = starting(Behavior::Answer(&["a"])).await;
    let mut request = Request::new(prompt("x"));
    request.set_timeout(MINUTE);
    let late = gateway.client_without_transport().generate(request).await.expect_err("too late");
    assert!(
        late.code() == Code::DeadlineExceeded && late.message().contains("was not ready within"),
        "{late}"
    );
    let (status, body) =
        gateway.call_http("/v1/completions", Some(json!({ "model": "m", "prompt": "x" }))).await;
    assert!(body.to_string().contains(&format!("within {} s", HOLD_TIMEOUT.as_secs())), "{body}");
    assert_eq!((status, &body["error"]["code"]), (StatusCode::SERVICE_UNAVAILABLE, &json!("MODEL_LOADING")));

    let hold =
        |tenant: &str| gateway.wake_queue.hold(&model(), &TenantId::new(tenant).expect("a valid name"));
    let _held: Vec<_> = (0..MAX_HELD).map(|_| hold("anonymous").expect("a place")).collect();
    let refused = gateway.generate(prompt("x")).await.expect_err("a full queue");
    assert_eq!((code_and_reason(&refused).1.as_str(), hold("other").is_ok()), ("QUEUE_FULL", true));
}

#[tokio::test(start_paused = true)]
async fn a_held_request_keeps_its_place_while_the_new_replica_is_full() {
    let gateway = starting(Behavior::Refuse(Reason::QueueFull)).await;
    let watch = async {
        sleep(MINUTE).await;
        gateway.report(ShardPhase::Ready);
        sleep(Duration::from_secs(3)).await;
        assert!(gateway.request_count() > 3 && gateway.wake_queue.held(&model()) == 1);
    };

    tokio::select! {
        answer = gateway.generate(prompt("x")) => panic!("{answer:?}"),
        () = watch => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_model_with_a_fixed_number_of_zero_replicas_says_how_to_start_it() {
    let gateway = starting(Behavior::Answer(&["a"])).await;
    gateway.apply(Command::ScaleModel { model: model(), version: "1".to_owned(), replicas: 0 });

    let based_on = gateway.state.borrow().epoch();
    let fence = Fence { replica: ReplicaId(1), generation: Generation(1) };
    let moves = vec![Move::RemoveReplica { fence, reason: MoveReason::AboveTarget { target: 0 } }];
    gateway.apply(Command::ApplyPlan { based_on, moves });
    sleep(MINUTE).await;

    let refused = gateway.generate(prompt("x")).await.expect_err("no replica");
    assert!(refused.message().contains("`helixflow model scale m 1` starts it"), "{refused}");
    assert_eq!(gateway.wake_queue.take_demand(), [].into());
}
