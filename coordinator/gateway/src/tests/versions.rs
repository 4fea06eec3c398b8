//! Tests of requests while their model is added or rolled back: none is told that the model does not exist.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_model::{LayerRange, ModelSpec, NodeId, ShardPhase};
use helixflow_policy::state::{Command, Move, MoveReason, Shard};
use helixflow_proto::error::Reason;
use helixflow_proto::inference::ModelMetadataRequest;
use helixflow_proto::v1::GenerateRequest;
use http::StatusCode;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::node::{Behavior, FakeNode};
use super::{TestGateway, code_and_reason, prompt, region, report, spec, state};

fn add(gateway: &TestGateway, id: &str, version: &str) {
    let spec = ModelSpec { id: id.parse().expect("a name"), version: version.to_owned(), ..spec() };
    gateway.apply(Command::AddVersion { spec, settings: Some(Box::default()) });
}

#[tokio::test(start_paused = true)]
async fn a_model_or_version_is_known_as_soon_as_its_write_has_returned() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let code = async |model: &str, version: &str| {
        let request = GenerateRequest { model: model.to_owned(), version: version.to_owned(), ..prompt("x") };
        gateway.generate(request).await.expect_err("no replica").code()
    };
    sleep(Duration::from_secs(10)).await;
    for (id, version) in [("n", ""), ("o", ""), ("m", "2"), ("m", "3")] {
        add(&gateway, id, if version.is_empty() { "1" } else { version });
        assert_eq!(code(id, version).await, Code::Unavailable, "{id} {version}");
    }
    add(&gateway, "p", "1");
    assert_eq!(gateway.call_http("/v1/models/p", None).await.0, StatusCode::OK);
    add(&gateway, "q", "1");
    let request = ModelMetadataRequest { name: "q".to_owned(), ..Default::default() };
    gateway.open_inference().model_metadata(request).await.expect("metadata");

    assert_eq!([code("typo", "").await, code("m", "9").await], [Code::NotFound; 2]);
    gateway.has_quorum.store(false, Relaxed);
    assert_eq!([code("typo", "").await, code("m", "9").await], [Code::Unavailable; 2]);
}

/// Starts version 1 of `m` on a node that behaves so, and the older version 0 on a good one.
async fn with_canary(behavior: Behavior) -> TestGateway {
    let env = Env::simulated(7);
    let nodes =
        vec![FakeNode::start(&env, behavior).await, FakeNode::start(&env, Behavior::Answer(&["old"])).await];
    let gateway = TestGateway::in_region(env, region(), state(&nodes), true, false).await;
    add(&gateway, "m", "0");

    let shards =
        vec![Shard { node: NodeId(2), layers: LayerRange { first: 0, end: 4 }, gpus: Default::default() }];
    let reason = MoveReason::BelowTarget { target: 1 };
    let moves = vec![Move::PlaceReplica { model: spec().id, version: "0".to_owned(), shards, reason }];
    let based_on = gateway.state.borrow().epoch();
    gateway.apply(Command::ApplyPlan { based_on, moves });
    add(&gateway, "m", "1");

    let mut old = report(2, &nodes[1].address, ShardPhase::Ready);
    old.replicas[0].fence.replica.0 = 3;
    old.replicas[0].version = "0".to_owned();
    for report in [report(1, &nodes[0].address, ShardPhase::Ready), old] {
        gateway.telemetry.record_direct(report, 1, Instant::now()).expect("a report");
    }

    sleep(Duration::from_secs(10)).await;
    TestGateway { nodes, ..gateway }
}

async fn roll_back(gateway: &TestGateway) {
    sleep(Duration::from_millis(20)).await;
    gateway.nodes[0].set_behavior(Behavior::Refuse(Reason::ModelLoading));
    sleep(Duration::from_secs(2)).await;
    gateway.apply(Command::RemoveModel { model: spec().id, version: "1".to_owned() });
}

#[tokio::test(start_paused = true)]
async fn a_request_without_output_starts_again_on_the_version_that_is_left() {
    for stream in [false, true] {
        let gateway = with_canary(Behavior::BreakOffAfter(&[])).await;
        let body = json!({ "model": "m", "prompt": "x", "stream": stream });
        let ((head, body), ()) =
            tokio::join!(gateway.exchange("/v1/completions", Some(body)), roll_back(&gateway));
        assert!(head.status == StatusCode::OK && body.contains("\"old\""), "{} {body}", head.status);
        assert!(gateway.nodes[0].request_count() > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_whose_version_is_removed_cannot_be_resumed() {
    let gateway = with_canary(Behavior::BreakOffAfter(&["new"])).await;
    let (answer, ()) = tokio::join!(gateway.generate(prompt("x")), roll_back(&gateway));
    assert_eq!(code_and_reason(&answer.expect_err("no answer")).1, Reason::CannotResume.as_str());
}

#[tokio::test(start_paused = true)]
async fn a_request_that_crashes_a_new_version_is_answered_by_the_old_one() {
    let gateway = with_canary(Behavior::CrashOnPoison).await;
    for _ in 0..3 {
        let (head, body) =
            gateway.exchange("/v1/completions", Some(json!({ "model": "m", "prompt": "poison" }))).await;
        assert!(head.status == StatusCode::OK && body.contains("\"old\""), "{} {body}", head.status);
    }

    assert_eq!(gateway.nodes[0].request_count(), 2);
}
