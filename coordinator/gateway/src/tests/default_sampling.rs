//! Tests of the model's default sampling: which parameters a node may replace, and that a stream keeps them.

use helixflow_proto::v1::{ChatMessage, ChatRequest, Sampling, ShardGenerateRequest, UnsetSampling};
use http::StatusCode;
use serde_json::json;

use super::node::{Behavior, MODEL_TEMPERATURE};
use super::resume::begin;
use super::{TestGateway, collect};

const ANSWER: Behavior = Behavior::Answer(&["a", "b"]);

/// Returns what the nodes have received, new streams first.
fn received(gateway: &TestGateway) -> Vec<ShardGenerateRequest> {
    let mut all: Vec<_> =
        gateway.nodes.iter().flat_map(|node| node.requests()).map(|(sent, _)| sent).collect();
    all.sort_by_key(|request| request.generated.len());
    all
}

fn temperature(request: &ShardGenerateRequest) -> Option<f32> {
    request.sampling.as_ref()?.temperature
}

#[tokio::test(start_paused = true)]
async fn a_node_learns_what_an_http_request_has_left_out() {
    let gateway = TestGateway::start([ANSWER]).await;
    let messages = json!([{"role": "user", "content": "x"}]);
    for (path, request) in [
        ("/v1/completions", json!({"model": "m", "prompt": "x", "top_k": -1, "top_p": 1})),
        ("/v1/chat/completions", json!({"model": "m", "messages": messages, "top_k": 0, "top_p": 1})),
        (
            "/v1/messages",
            json!({"model": "m", "messages": messages, "max_tokens": 2, "top_k": 5, "top_p": 1}),
        ),
    ] {
        assert_eq!(gateway.call_http(path, Some(request)).await.0, StatusCode::OK, "{path}");
    }

    let unset =
        UnsetSampling { temperature: true, min_p: true, repetition_penalty: true, ..Default::default() };
    let sent: Vec<_> =
        received(&gateway).iter().map(|sent| (sent.unset_sampling, temperature(sent))).collect();
    assert_eq!(sent, [(Some(unset), Some(1.0)); 3], "the temperature is for a node that knows no defaults");
}

#[tokio::test(start_paused = true)]
async fn a_stream_continues_with_the_parameters_that_its_first_node_used() {
    let gateway = TestGateway::start([Behavior::BreakOffAfter(&["a"])]).await;
    let node = &gateway.nodes[0];
    let request = json!({"model": "m", "prompt": "x", "top_k": 5});

    let recover = async {
        while node.request_count() == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        node.set_behavior(ANSWER);
    };
    let ((_, body), ()) = tokio::join!(gateway.call_http("/v1/completions", Some(request)), recover);
    assert_eq!(body["choices"][0]["text"], "ab", "{body}");

    let continued = received(&gateway).pop().filter(|last| !last.generated.is_empty());
    let sampling = continued.and_then(|last| last.sampling).expect("a continuation");
    assert_eq!(
        (sampling.temperature, sampling.top_k, sampling.max_tokens),
        (Some(MODEL_TEMPERATURE), Some(5), Some(16))
    );
}

#[tokio::test(start_paused = true)]
async fn a_native_stream_takes_no_defaults_whatever_its_client_claims() {
    let gateway = TestGateway::start([ANSWER]).await;
    let mut rest = begin(&gateway, 1).await;
    rest.start.as_mut().expect("a start").default_sampling =
        Some(Sampling { temperature: Some(2.0), ..Default::default() });
    collect(gateway.client().resume(rest).await.expect("a stream").into_inner()).await.expect("an answer");

    let sent: Vec<_> =
        received(&gateway).iter().map(|sent| (sent.unset_sampling, temperature(sent))).collect();
    assert_eq!(sent, [(None, Some(0.0)); 2]);
}

#[tokio::test(start_paused = true)]
async fn a_native_chat_gets_the_models_sampling_and_length_only_on_request() {
    for (model_defaults, expected_temperature, max_tokens) in [(false, 0.0, 256), (true, 1.0, u32::MAX)] {
        let gateway = TestGateway::start([ANSWER]).await;
        let request = ChatRequest {
            model: "m".to_owned(),
            messages: vec![ChatMessage { role: "user".to_owned(), content: "x".to_owned() }],
            sampling: Some(Sampling { model_defaults, top_k: Some(5), ..Default::default() }),
            ..Default::default()
        };
        collect(gateway.client().chat(request).await.expect("a stream").into_inner())
            .await
            .expect("an answer");

        let sent = &received(&gateway)[0];
        let unset = sent.unset_sampling.unwrap_or_default();
        assert_eq!(unset.temperature, model_defaults);
        assert!(!unset.top_k);
        assert_eq!(temperature(sent), Some(expected_temperature));
        assert_eq!(sent.sampling.as_ref().unwrap().max_tokens, Some(max_tokens));
    }
}

#[tokio::test(start_paused = true)]
async fn a_native_chat_needs_strict_replay_only_if_it_has_a_seed() {
    for seed in [None, Some(7)] {
        let gateway = TestGateway::start([Behavior::BreakOffAfter(&["a"])]).await;
        let messages = vec![ChatMessage { role: "user".to_owned(), content: "x".to_owned() }];
        let request = ChatRequest { model: "m".to_owned(), messages, seed, ..Default::default() };
        let stream = gateway.client().chat(request).await.expect("a stream").into_inner();

        gateway.nodes[0].set_behavior(ANSWER);
        collect(stream).await.expect("an answer");

        let sent = received(&gateway);
        assert_eq!(sent[0].is_unseeded, seed.is_none());
        assert_eq!(sent.last().unwrap().any_numerics, seed.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn penalties_and_stop_tokens_reach_the_node() {
    let gateway = TestGateway::start([ANSWER]).await;
    let messages = json!([{"role": "user", "content": "x"}]);
    let request = json!({
        "model": "m", "messages": messages, "presence_penalty": 1.5, "frequency_penalty": -1, "logit_bias": {"7": -100}, "stop_token_ids": [9],
    });
    assert_eq!(gateway.call_http("/v1/chat/completions", Some(request)).await.0, StatusCode::OK);

    let sent = received(&gateway).remove(0).sampling.expect("parameters");
    assert_eq!((sent.presence_penalty, sent.frequency_penalty), (1.5, -1.0));
    assert_eq!((sent.logit_bias, sent.stop_token_ids), ([(7, -100.0)].into(), vec![9]));
}
