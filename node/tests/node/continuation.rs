//! Tests of stream resumption: a request can continue an interrupted stream, with the same tokens and the same text.

use helixflow_proto::error::Reason;
use helixflow_proto::v1;
use helixflow_proto::v1::generate_response::Event;
use tonic::Code;

use crate::test_node::{TestNode, request};

fn continuation_request(tokens: &[u32], class: &str) -> v1::ShardGenerateRequest {
    v1::ShardGenerateRequest {
        generated: vec![v1::TokenIds { ids: tokens.to_vec() }],
        numerics_class: class.to_owned(),
        ..request("abc", 40)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_continued_stream_equals_the_uninterrupted_one() {
    let node = TestNode::ready().await;
    let whole = node.generate(request("abc", 40)).await.expect("a response");
    for cut in [1, whole.chunks.len() / 2, whole.chunks.len() - 1] {
        let (sent, unsent) = whole.chunks.split_at(cut);
        let sent_tokens: Vec<u32> = sent.iter().flat_map(|chunk| chunk.token_ids.clone()).collect();
        let rest = node
            .generate(continuation_request(&sent_tokens, &whole.start.numerics_class))
            .await
            .expect("a response");

        assert_eq!(rest.chunks, unsent, "interrupted after {cut} messages");
        assert_eq!(rest.ends, whole.ends);
        assert_eq!(rest.usage.generated_tokens, whole.usage.generated_tokens);
        assert_eq!(rest.usage.replayed_tokens, sent_tokens.len() as u32);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_of_another_numerics_class_is_not_continued() {
    let node = TestNode::ready().await;
    let error = node.generate(continuation_request(&[100], "gpu-9")).await.expect_err("another class");
    assert_eq!((error.code(), Reason::of(&error).as_deref()), (Code::DataLoss, Some("CANNOT_RESUME")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_wants_heartbeats_gets_one_after_the_start() {
    let node = TestNode::ready().await;
    let request = v1::ShardGenerateRequest { heartbeats: true, ..request("abc", 40) };
    let mut stream = node.open(request).await.expect("a stream");
    let mut next = async || stream.message().await.expect("a message").expect("an open stream").event;
    assert!(matches!(next().await, Some(Event::Start(_))));
    assert_eq!(next().await, None);
    assert!(matches!(next().await, Some(Event::Chunk(_))));
}
