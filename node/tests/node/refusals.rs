//! Tests of request validation: invalid requests are refused with a status and a reason.

use helixflow_model::ClusterId;
use helixflow_proto::error::Reason;
use helixflow_proto::hello::Hello;
use helixflow_proto::v1;
use helixflow_proto::v1::shard_generate_request::Prompt;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::model::CONTEXT;
use crate::streams::chat;
use crate::test_node::{FENCE, TestNode, request};

pub(crate) fn field(status: &Status) -> String {
    let violations = status.get_details_bad_request().map(|bad| bad.field_violations).unwrap_or_default();
    violations.first().map(|violation| violation.field.clone()).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_for_an_invalid_request_names_the_field() {
    let node = TestNode::ready().await;
    let with = |change: fn(&mut v1::ShardGenerateRequest)| {
        let mut request = request("abc", 4);
        change(&mut request);
        request
    };

    let tokens = |ids: Vec<u32>| Some(Prompt::Tokens(v1::TokenIds { ids }));
    let long = v1::ShardGenerateRequest { prompt: tokens(vec![5; CONTEXT as usize]), ..request("", 4) };
    for (request, expected) in [
        (with(|request| request.prompt = None), "prompt"),
        (with(|request| request.prompt = Some(Prompt::Text(String::new()))), "prompt"),
        (with(|request| request.prompt = Some(Prompt::Tokens(v1::TokenIds::default()))), "prompt"),
        (with(|request| request.prompt = Some(Prompt::ChatInput(v1::ChatInput::default()))), "messages"),
        (with(|request| request.prompt = Some(chat("a", &["weather"]))), "tools"),
        (long, "prompt"),
        (v1::ShardGenerateRequest { prompt: tokens(vec![259]), ..request("", 4) }, "tokens"),
        (with(|request| request.sampling.get_or_insert_default().temperature = Some(-1.0)), "temperature"),
        (with(|request| request.sampling.get_or_insert_default().top_p = Some(f32::NAN)), "top_p"),
        (with(|request| request.fence = None), "fence"),
        (with(|request| request.stream_id.clear()), "stream_id"),
    ] {
        let error = node.generate(request).await.expect_err(expected);
        assert_eq!((error.code(), field(&error).as_str()), (Code::InvalidArgument, expected), "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_longer_than_the_context_is_refused_with_its_own_reason() {
    let node = TestNode::ready().await;
    let ids = vec![5; CONTEXT as usize];
    let long =
        v1::ShardGenerateRequest { prompt: Some(Prompt::Tokens(v1::TokenIds { ids })), ..request("", 4) };
    let error = node.generate(long).await.expect_err("too long");
    assert_eq!(Reason::of(&error).as_deref(), Some("PROMPT_TOO_LONG"));

    // The length of a text alone can say so. The start token counts too.
    let error = node.generate(request(&"x".repeat(1_000_000), 4)).await.expect_err("too long");
    assert_eq!(Reason::of(&error).as_deref(), Some("PROMPT_TOO_LONG"));
    assert!(error.message().contains("1000001 tokens or more"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_generation_is_refused_with_the_current_one() {
    let node = TestNode::ready().await;
    let older = v1::Fence { generation: FENCE.generation - 1, ..FENCE };
    let error = node.generate(v1::ShardGenerateRequest { fence: Some(older), ..request("abc", 4) }).await;
    let error = error.expect_err("stale");
    assert_eq!((error.code(), Reason::of(&error).as_deref()), (Code::Aborted, Some("STALE_GENERATION")));
    let current = error.get_details_error_info().map(|info| info.metadata).unwrap_or_default();
    let current = |key: &str| current.get(key).map(String::as_str);
    assert_eq!(
        (current("replica"), current("generation"), current("epoch")),
        (Some("4"), Some("2"), Some("3"))
    );

    let unknown_replica = v1::Fence { replica: 99, ..FENCE };
    let error =
        node.generate(v1::ShardGenerateRequest { fence: Some(unknown_replica), ..request("abc", 4) }).await;
    assert_eq!(error.map(|_| ()).map_err(|status| status.code()), Err(Code::Aborted));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_of_another_cluster_is_refused() {
    let node = TestNode::ready().await;
    let other_cluster = Hello::new(ClusterId::new("other").expect("a valid name"));
    let error = node.client_of(other_cluster).generate(request("abc", 4)).await.expect_err("another cluster");
    assert_eq!(Reason::of(&error).as_deref(), Some("WRONG_CLUSTER"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_is_reported_with_a_retry_delay() {
    let node = TestNode::ready().await;
    let mut streams = Vec::new();
    let error = loop {
        match node.open(request("abc", 2000)).await {
            Ok(stream) => streams.push(stream),
            Err(status) => break status,
        }
        assert!(streams.len() < 200, "the queue has a bound");
    };

    assert_eq!((error.code(), Reason::of(&error).as_deref()), (Code::ResourceExhausted, Some("QUEUE_FULL")));
    assert!(error.get_details_retry_info().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_may_have_an_access_token_of_a_hundred_kilobytes() {
    let node = TestNode::ready().await;
    let mut call = tonic::Request::new(request("abc", 4));
    let token = format!("Bearer {}", "x".repeat(100_000)).parse().expect("ASCII text");
    call.metadata_mut().insert("authorization", token);
    let answered = node.client().generate(call).await;
    assert!(answered.is_ok(), "{answered:?}");
}
