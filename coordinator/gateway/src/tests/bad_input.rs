//! Tests of request validation in the gateway: the status code, reason and field name of each error.

use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{
    ChatMessage, ChatRequest, GenerateRequest, RaftFrame, Sampling, TokenChunk, TokenIds,
};
use http::uri::PathAndQuery;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;
use tonic_types::StatusExt;

use super::node::Behavior;
use super::{TestGateway, code_and_reason, prompt};
use crate::request::limits::MAX_REQUEST;

fn with(sampling: Sampling) -> GenerateRequest {
    GenerateRequest { sampling: Some(sampling), ..prompt("x") }
}

/// Returns the field that an error names.
pub(super) fn field(status: &Status) -> String {
    let violations = status.get_details_bad_request().map(|bad| bad.field_violations).unwrap_or_default();
    violations.first().map(|violation| violation.field.clone()).unwrap_or_default()
}

async fn start() -> TestGateway {
    TestGateway::start([Behavior::Answer(&["a"])]).await
}

#[tokio::test(start_paused = true)]
async fn a_model_that_is_not_served_is_not_found() {
    let gateway = start().await;
    for (model, version) in [("n", ""), ("m", "2")] {
        let request = GenerateRequest { model: model.to_owned(), version: version.to_owned(), ..prompt("x") };
        let refused = gateway.generate(request).await.expect_err("a refusal");
        assert_eq!(
            code_and_reason(&refused),
            (Code::NotFound, "UNKNOWN_MODEL".to_owned()),
            "{model}/{version}"
        );
        assert!(refused.message().contains(": "), "no next step: {}", refused.message());
    }

    assert_eq!(gateway.request_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn bad_parameters_are_refused_by_name() {
    let list = |text: &str| vec![text.to_owned()];
    let cases = [
        ("model", GenerateRequest { model: String::new(), ..prompt("x") }),
        ("model", GenerateRequest { model: "a b".to_owned(), ..prompt("x") }),
        ("prompt", prompt("")),
        ("prompt", GenerateRequest { prompt: None, ..prompt("x") }),
        ("prompt", GenerateRequest { prompt: Some(Prompt::Tokens(TokenIds::default())), ..prompt("x") }),
        ("temperature", with(Sampling { temperature: Some(-1.0), ..Default::default() })),
        ("temperature", with(Sampling { temperature: Some(f32::NAN), ..Default::default() })),
        ("temperature", with(Sampling { temperature: Some(f32::INFINITY), ..Default::default() })),
        ("top_p", with(Sampling { top_p: Some(0.0), ..Default::default() })),
        ("min_p", with(Sampling { min_p: Some(2.0), ..Default::default() })),
        ("repetition_penalty", with(Sampling { repetition_penalty: Some(-0.5), ..Default::default() })),
        ("max_tokens", with(Sampling { max_tokens: Some(0), ..Default::default() })),
        ("min_tokens", with(Sampling { max_tokens: Some(4), min_tokens: Some(5), ..Default::default() })),
        ("logprobs", with(Sampling { logprobs: Some(21), ..Default::default() })),
        ("n", with(Sampling { n: Some(17), ..Default::default() })),
        ("n", with(Sampling { n: Some(0), ..Default::default() })),
        ("stop", with(Sampling { stop: list(""), ..Default::default() })),
        ("stop", with(Sampling { stop: list(&"x".repeat(257)), ..Default::default() })),
        ("stop", with(Sampling { stop: vec!["x".to_owned(); 65], ..Default::default() })),
    ];

    let gateway = start().await;
    for (name, request) in cases {
        let refused = gateway.generate(request.clone()).await.expect_err("a refusal");
        assert_eq!(
            code_and_reason(&refused),
            (Code::InvalidArgument, "INVALID_PARAMETER".to_owned()),
            "{request:?}"
        );
        assert_eq!(field(&refused), name, "{request:?}");
    }

    assert_eq!(gateway.request_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn adapters_and_empty_chats_are_refused() {
    let gateway = start().await;
    let request = GenerateRequest { adapter: "poet".to_owned(), ..prompt("x") };
    let refused = gateway.generate(request).await.expect_err("a refusal");
    assert_eq!(code_and_reason(&refused), (Code::InvalidArgument, "UNKNOWN_ADAPTER".to_owned()));
    assert_eq!(field(&refused), "adapter");

    let chat = ChatRequest { model: "m".to_owned(), ..Default::default() };
    let refused = gateway.client().chat(chat.clone()).await.expect_err("a refusal");
    assert_eq!((refused.code(), field(&refused)), (Code::InvalidArgument, "messages".to_owned()));
    let message = ChatMessage { role: "user".to_owned(), content: "hi".to_owned() };
    gateway.client().chat(ChatRequest { messages: vec![message], ..chat }).await.expect("an answer");
}

#[tokio::test(start_paused = true)]
async fn text_that_is_not_utf8_is_refused_by_field() {
    let gateway = start().await;
    let at = || PathAndQuery::from_static("/helixflow.v1.InferenceService/Generate");
    let mut client = tonic::client::Grpc::new(gateway.channel.clone());
    client.ready().await.expect("a connection");
    // The third field of a GenerateRequest is the adapter, a string; of a RaftFrame it is bytes.
    let message = RaftFrame { body: vec![b'x', 0xff].into(), ..Default::default() };
    let codec = ProstCodec::<RaftFrame, TokenChunk>::default();
    let refused =
        client.server_streaming(Request::new(message), at(), codec).await.map(drop).expect_err("a refusal");
    assert_eq!(
        code_and_reason(&refused),
        (Code::InvalidArgument, "INVALID_PARAMETER".to_owned()),
        "{refused:?}"
    );
    assert_eq!(field(&refused), "adapter");
    assert!(refused.message().contains("UTF-8"), "{}", refused.message());

    // The sixth field of a TokenChunk is bytes; a GenerateRequest has a message there, which these are not.
    client.ready().await.expect("a connection");
    let message = TokenChunk { tag: vec![0xff], ..Default::default() };
    let codec = ProstCodec::<TokenChunk, TokenChunk>::default();
    let refused =
        client.server_streaming(Request::new(message), at(), codec).await.map(drop).expect_err("a refusal");
    assert_eq!((refused.code(), field(&refused)), (Code::InvalidArgument, "sampling".to_owned()));
    assert_eq!(gateway.request_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_method_that_is_not_served_is_refused_with_what_to_do() {
    let gateway = start().await;
    let mut client = tonic::client::Grpc::new(gateway.channel.clone());
    client.ready().await.expect("a connection");

    let codec = ProstCodec::<TokenIds, TokenIds>::default();
    let at = PathAndQuery::from_static("/inference.GRPCInferenceService/ModelConfig");
    let refused = client.unary(Request::new(TokenIds::default()), at, codec).await.expect_err("a refusal");
    assert_eq!(code_and_reason(&refused), (Code::Unimplemented, "NOT_SERVED".to_owned()));
    assert!(refused.message().contains("reflection"));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_too_large_is_refused() {
    let gateway = start().await;
    let refused = gateway.generate(prompt(&"x".repeat(MAX_REQUEST))).await.expect_err("a refusal");
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("too large"), "{}", refused.message());
    gateway.generate(prompt(&"x".repeat(MAX_REQUEST - 100))).await.expect("a request of the largest size");
}

#[tokio::test(start_paused = true)]
async fn odd_metadata_is_no_reason_to_refuse_a_request() {
    let gateway = start().await;
    let mut request = Request::new(prompt("x"));
    for (key, value) in [("helixflow-priority", "urgent"), ("x-request-id", "a b"), ("traceparent", "?")] {
        request.metadata_mut().insert(key, value.parse().expect("ascii"));
    }

    gateway.client().generate(request).await.expect("an answer");
    assert_eq!(gateway.nodes[0].requests()[0].1.request_id.as_str(), "a_b");
}
