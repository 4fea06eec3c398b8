//! Tests of embedding requests: result order, failover to another replica, truncation, and rejections.

use helixflow_proto::error::Reason;
use helixflow_proto::v1::{EmbedRequest, EmbedResponse};
use serde_json::json;
use tonic::{Code, Status};

use super::TestGateway;
use super::node::Behavior;

const BREAKS_OFF: Behavior = Behavior::BreakOffAfter(&[]);

async fn embed(gateway: &TestGateway, texts: &[&str]) -> Result<EmbedResponse, Status> {
    let texts = texts.iter().map(|text| (*text).to_owned()).collect();
    let request = EmbedRequest { model: "m".to_owned(), texts, ..Default::default() };
    gateway.client().embed(request).await.map(tonic::Response::into_inner)
}

/// Returns the length of each text, which fake nodes give as its embedding.
fn lengths(response: &EmbedResponse) -> Vec<f32> {
    response.embeddings.iter().flat_map(|embedding| embedding.values.clone()).collect()
}

#[tokio::test(start_paused = true)]
async fn another_replica_computes_what_is_missing_after_a_loss() {
    let gateway = TestGateway::start([BREAKS_OFF, BREAKS_OFF, Behavior::Answer(&[])]).await;

    // With a single loss at most, each replica is asked first at some time.
    for _ in 0..10 {
        let response = embed(&gateway, &["a", "bb", "ccc", "dddd"]).await.expect("embeddings");
        assert_eq!(lengths(&response), [1.0, 2.0, 3.0, 4.0]);
        assert_eq!(response.usage.map(|usage| usage.prompt_tokens), Some(10));
        assert_eq!((response.model.as_str(), response.model_version.as_str()), ("m", "1"));
    }

    let asked: Vec<usize> = gateway.nodes.iter().flat_map(|node| node.embedded()).collect();
    assert!(asked.iter().any(|count| *count < 4), "no replica was lost: {asked:?}");
}

#[tokio::test(start_paused = true)]
async fn a_request_ends_when_all_replicas_are_lost_or_refuse() {
    let gateway = TestGateway::start([BREAKS_OFF, BREAKS_OFF]).await;
    assert_eq!(
        embed(&gateway, &["a", "b", "c"]).await.err().map(|status| status.code()),
        Some(Code::Unavailable)
    );

    let gateway = TestGateway::start([Behavior::Refuse(Reason::InvalidParameter)]).await;
    let refused = embed(&gateway, &["a"]).await.expect_err("a refusal");
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(gateway.nodes[0].embedded(), [1], "it is not asked again");
}

#[tokio::test(start_paused = true)]
async fn texts_are_truncated_only_on_request() {
    let gateway = TestGateway::start([Behavior::Answer(&[])]).await;
    for (name, value, expected) in [
        ("truncate", json!(null), Some(0)),
        ("truncate", json!(true), Some(-1)),
        ("truncate", json!("END"), Some(-1)),
        ("truncate", json!("NONE"), Some(0)),
        ("truncate", json!("START"), None),
        ("truncate_prompt_tokens", json!(-1), Some(-1)),
        ("truncate_prompt_tokens", json!(7), Some(7)),
        ("truncate_prompt_tokens", json!(-2), None),
    ] {
        let request = json!({"model": "m", "input": "a", name: value});
        let (status, body) = gateway.call_http("/v1/embeddings", Some(request)).await;
        let sent = status.is_success().then(|| gateway.nodes[0].last_embedded().truncate_prompt_tokens);
        assert_eq!(sent, expected, "{name}: {value}");
        assert!(sent.is_some() || body["error"]["param"] == name, "{body}");
    }
}
