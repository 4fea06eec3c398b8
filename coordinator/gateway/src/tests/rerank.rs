//! Tests of rerank requests. The logit of a fake node is the length of the document.

use helixflow_proto::v1::{RerankQuery, RerankRequest, RerankResponse};
use http::StatusCode;
use serde_json::{Value, json};
use tonic::Status;

use super::TestGateway;
use super::node::Behavior;
use super::usage::records;

const ANSWER: Behavior = Behavior::Answer(&[]);

async fn rerank(gateway: &TestGateway, documents: &[&str]) -> Result<RerankResponse, Status> {
    let documents = documents.iter().map(|text| (*text).to_owned()).collect();
    let request =
        RerankRequest { model: "m".to_owned(), query: "q".to_owned(), documents, ..Default::default() };
    gateway.client().rerank(request).await.map(tonic::Response::into_inner)
}

fn order(response: &RerankResponse) -> Vec<u32> {
    response.results.iter().map(|result| result.index).collect()
}

/// Returns a valid request with these members added or replaced.
fn request(members: &Value) -> Option<Value> {
    let mut request = json!({"model": "m", "query": "q", "documents": ["a"]});
    request.as_object_mut()?.extend(members.as_object()?.clone());
    Some(request)
}

#[tokio::test(start_paused = true)]
async fn documents_are_sorted_by_the_sigmoid_of_their_logits_and_recorded() {
    let gateway = TestGateway::start([ANSWER]).await;
    let long = "x".repeat(50);
    let longer = "x".repeat(60);
    let response = rerank(&gateway, &["a", "", &long, "b", &longer]).await.expect("a ranking");
    assert_eq!(order(&response), [4, 2, 0, 3, 1]);

    let scores: Vec<_> =
        response.results.iter().map(|result| (result.relevance_score * 1e3).round()).collect();
    assert_eq!(scores, [1000.0, 1000.0, 731.0, 731.0, 500.0]);

    let [record] = &records([&gateway]).await[..] else { panic!("not exactly one record") };
    assert_eq!((record.operation.as_str(), record.prompt_tokens), ("rerank", 112));
}

#[tokio::test(start_paused = true)]
async fn another_replica_scores_the_remaining_documents_after_a_loss() {
    let gateway = TestGateway::start([Behavior::BreakOffAfter(&[]), Behavior::BreakOffAfter(&[])]).await;
    assert_eq!(order(&rerank(&gateway, &["a", "bb"]).await.expect("a ranking")), [1, 0]);
    for node in &gateway.nodes {
        assert_eq!(node.last_embedded().rerank.map(|rerank| rerank.query).as_deref(), Some("q"));
    }
}

#[tokio::test(start_paused = true)]
async fn the_http_api_answers_in_the_form_of_cohere_and_jina() {
    let gateway = TestGateway::start([ANSWER]).await;
    for path in ["/v1/rerank", "/v2/rerank", "/rerank"] {
        let members = json!({"documents": ["a", {"text": "ccc", "id": 7}, "bb"], "top_n": 2, "priority": 0});
        let (status, body) = gateway.call_http(path, request(&members)).await;
        assert_eq!(status, StatusCode::OK, "{body}");

        let [best, second] = &body["results"].as_array().expect("a list")[..] else { panic!("{body}") };
        assert_eq!((&best["index"], &best["document"]), (&json!(1), &json!({"text": "ccc"})));
        assert!(best["relevance_score"].as_f64() > second["relevance_score"].as_f64(), "{body}");
        assert_eq!([&body["usage"]["total_tokens"], &body["meta"]["tokens"]["input_tokens"]], [&json!(6); 2]);
    }

    let (_, body) = gateway.call_http("/v1/rerank", request(&json!({"return_documents": false}))).await;
    assert_eq!((&body["results"][0]["index"], body["results"][0].get("document")), (&json!(0), None));

    let members = json!({"documents": [{"title": "t", "body": "b"}], "rank_fields": ["title", "body"]});
    gateway.call_http("/v1/rerank", request(&members)).await;
    assert_eq!(gateway.nodes[0].last_embedded().texts, ["t\nb"]);
}

#[tokio::test(start_paused = true)]
async fn documents_are_truncated_unless_the_request_says_otherwise() {
    let gateway = TestGateway::start([ANSWER]).await;
    for (members, tokens, max_tokens_per_doc) in [
        (json!({}), -1, 0),
        (json!({"max_tokens_per_doc": 9, "max_chunks_per_doc": 10}), -1, 9),
        (json!({"truncate_prompt_tokens": 64}), 64, 0),
        (json!({"truncate": "NONE"}), 0, 0),
        (json!({"truncation": false}), 0, 0),
    ] {
        assert_eq!(gateway.call_http("/v1/rerank", request(&members)).await.0, StatusCode::OK, "{members}");
        let sent = gateway.nodes[0].last_embedded();
        let query = RerankQuery { query: "q".to_owned(), max_tokens_per_query: 0, max_tokens_per_doc };
        assert_eq!((sent.truncate_prompt_tokens, sent.rerank), (tokens, Some(query)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_request_is_refused_by_its_field_before_it_reaches_a_node() {
    let gateway = TestGateway::start([ANSWER]).await;
    for (members, field) in [
        (json!({"query": ""}), "query"),
        (json!({"documents": []}), "documents"),
        (json!({"documents": [{"image": "a.png"}]}), "documents"),
        (json!({"documents": [7]}), "documents[0]"),
        (json!({"rank_fields": ["a", "a"]}), "rank_fields"),
        (json!({"top_n": -1}), "top_n"),
        (json!({"instruction": "x"}), "instruction"),
    ] {
        let (status, body) = gateway.call_http("/v1/rerank", request(&members)).await;
        assert_eq!((status, &body["error"]["param"]), (StatusCode::BAD_REQUEST, &json!(field)), "{body}");
    }

    assert!(gateway.nodes[0].embedded().is_empty());
}
