//! Tests of response streams: their content, and the events that free a sequence early.

use std::time::Duration;

use helixflow_model::{NodeReport, ShardPhase};
use helixflow_proto::v1;
use helixflow_proto::v1::shard_generate_request::Prompt;
use sha2::{Digest, Sha256};
use tonic::{Code, Request};

use crate::model::{self, CONTEXT, FIRST_BYTE};
use crate::test_node::{FENCE, TestNode, request};

fn bytes(tokens: &[u32]) -> Vec<u8> {
    tokens.iter().filter_map(|token| u8::try_from(token.checked_sub(FIRST_BYTE)?).ok()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_has_a_start_tokens_with_their_text_and_an_end() {
    let node = TestNode::ready().await;
    let response = node.generate(request("abc", 40)).await.expect("a response");
    let prompt: Vec<u8> = [1, 100, 101, 102].into_iter().flat_map(u32::to_le_bytes).collect();
    assert_eq!(response.start.prompt_hash, Sha256::digest(prompt).to_vec());
    assert_eq!((response.start.replica, response.start.generation), (FENCE.replica, FENCE.generation));
    assert_eq!((response.start.seed, response.start.stream_id.as_str()), (11, "s-1"));
    assert_eq!((response.start.model.as_str(), response.start.model_version.as_str()), ("m", "1"));
    assert!(!response.start.request_id.is_empty());

    let tokens = response.tokens(0);
    assert_eq!(tokens.len(), 40);
    assert_eq!(response.text(0), String::from_utf8_lossy(&bytes(&tokens)));
    let mut index = 0;
    let mut offset = 0;
    for chunk in &response.chunks {
        assert_eq!((chunk.index, chunk.text_offset), (index, offset));
        index += chunk.token_ids.len() as u32;
        offset += chunk.text.len() as u64;
    }
    assert_eq!(response.ends.len(), 1);
    assert_eq!(response.ends[0].reason(), v1::FinishReason::Length);
    let usage = v1::Usage { prompt_tokens: 4, generated_tokens: 40, ..v1::Usage::default() };
    assert_eq!(response.usage, usage);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_requested_choices_and_logprobs_are_returned() {
    let node = TestNode::ready().await;
    let mut request = request("abc", 8);
    let sampling = request.sampling.get_or_insert_default();
    sampling.n = Some(3);
    sampling.logprobs = Some(2);

    let response = node.generate(request).await.expect("a response");
    for choice in 0..3 {
        assert_eq!(response.tokens(choice).len(), 8);
    }

    assert_ne!(response.tokens(0), response.tokens(1));

    for chunk in &response.chunks {
        assert_eq!(chunk.logprobs.len(), chunk.token_ids.len());
        for (token, logprobs) in chunk.token_ids.iter().zip(&chunk.logprobs) {
            let chosen = logprobs.chosen.expect("the chosen token");
            assert!(chosen.token_id == *token && chosen.logprob <= 0.0 && logprobs.alternatives.len() == 2);
        }
    }

    assert_eq!(response.ends.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_string_ends_the_text_before_it() {
    let node = TestNode::ready().await;
    let whole = node.generate(request("abc", 60)).await.expect("a response").text(0);
    let stop: String = whole.chars().skip(20).take(3).collect();
    let mut request = request("abc", 60);
    request.sampling.get_or_insert_default().stop = vec![stop.clone()];

    let response = node.generate(request).await.expect("a response");
    let before = whole.split(&stop).next().unwrap_or_default();
    assert_eq!(response.text(0), before);
    assert_eq!(
        (response.ends[0].reason(), response.ends[0].stop.as_str()),
        (v1::FinishReason::Stop, stop.as_str())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chat_is_rendered_by_the_models_own_template() {
    let node = TestNode::ready().await;
    let chat = v1::ShardGenerateRequest { prompt: Some(chat("hi", &[])), ..request("", 8) };
    let by_template = node.generate(chat).await.expect("a response");
    let by_hand = node.generate(request("user: hi\nassistant:", 8)).await.expect("a response");
    assert_eq!(by_template.start.prompt_hash, by_hand.start.prompt_hash);
    assert_eq!(by_template.tokens(0), by_hand.tokens(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn text_is_tokenized_without_added_tokens() {
    let node = TestNode::ready().await;
    let request = v1::ShardTokenizeRequest {
        fence: Some(FENCE),
        text: "a</s>".to_owned(),
        parse_special: true,
        ..Default::default()
    };
    let ids = node.client().tokenize(request.clone()).await.expect("ids").into_inner().ids;
    assert_eq!(ids, [100, 2]);

    let words = v1::ShardTokenizeRequest { parse_special: false, ..request };
    let ids = node.client().tokenize(words).await.expect("ids").into_inner().ids;
    assert_eq!(ids.len(), 5);
}

fn active(report: &NodeReport) -> u32 {
    report.replicas.iter().map(|replica| replica.load.active + replica.load.queued).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disconnected_clients_sequence_is_freed() {
    let node = TestNode::ready().await;
    let mut stream = node.open(request("abc", CONTEXT - 1000)).await.expect("a stream");
    for _ in 0..3 {
        stream.message().await.expect("a message");
    }

    node.coordinator.wait_for_report(|report| active(report) == 1).await;
    drop(stream);
    node.coordinator.wait_for_report(|report| active(report) == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadline_ends_the_stream_and_frees_its_sequence() {
    let node = TestNode::ready().await;
    let mut request = Request::new(request("abc", CONTEXT - 1000));
    request.set_timeout(Duration::from_millis(300));

    // The client enforces the deadline too; whichever side is first ends the stream.
    let ended = match node.client().generate(request).await {
        Ok(stream) => crate::test_node::read(stream.into_inner()).await.map(|_| ()),
        Err(status) => Err(status),
    };
    let code = ended.map_err(|status| status.code());
    assert!(matches!(code, Err(Code::DeadlineExceeded | Code::Cancelled)), "{code:?}");

    node.coordinator.wait_for_report(|report| active(report) == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_client_delays_no_other_and_gets_its_whole_response() {
    let node = TestNode::ready().await;
    let slow = node.open(request("slow", 1500)).await.expect("a stream");
    let quick = node.generate(request("quick", 50)).await.expect("a response");
    assert_eq!(quick.tokens(0).len(), 50);

    node.coordinator.wait_for_report(|report| active(report) == 0).await;
    let response = crate::test_node::read(slow).await.expect("a response");
    assert_eq!(response.tokens(0).len(), 1500);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tools_of_a_long_chat_are_rendered() {
    let template = "{% for t in tools or [] %}{{ t.function.name }}{% endfor %}{{ messages[0].content }}{# <tool_call> #}";
    let node = TestNode::start(model::writer(template).to_bytes(), model::LAYERS).await;
    node.coordinator.wait_for_phase(ShardPhase::Ready).await;

    let prompt_hash = async |prompt| {
        let request = v1::ShardGenerateRequest { prompt: Some(prompt), ..request("", 1) };
        node.generate(request).await.expect("a response").start.prompt_hash
    };

    // Longer than what is tokenized on the calling thread.
    let long = "abc".repeat(2000);
    let expected = prompt_hash(chat(&format!("weather{long}"), &[])).await;
    assert_eq!(prompt_hash(chat(&long, &["weather"])).await, expected);
}

/// Returns a chat with one message of the user, and tools with these names.
pub(crate) fn chat(text: &str, tools: &[&str]) -> Prompt {
    let message = v1::ChatTurn { role: "user".to_owned(), content: text.to_owned(), ..Default::default() };
    let tool = |name: &&str| v1::ToolDefinition { name: (*name).to_owned(), ..Default::default() };
    Prompt::ChatInput(v1::ChatInput {
        messages: vec![message],
        tools: tools.iter().map(tool).collect(),
        ..Default::default()
    })
}
