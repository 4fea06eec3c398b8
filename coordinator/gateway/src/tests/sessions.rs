//! Tests of what a gateway tells a node about a request's conversation.

use axum::body::Body;
use helixflow_proto::v1::ShardGenerateRequest;
use serde_json::{Value, json};

use super::TestGateway;
use super::node::Behavior;

async fn send(gateway: &TestGateway, path: &str, header: (&str, &str), body: Value) -> ShardGenerateRequest {
    let request =
        http::Request::post(path).header("content-type", "application/json").header(header.0, header.1);
    let (head, text) = gateway.send(request.body(Body::from(body.to_string())).unwrap()).await;
    assert!(
        head.status == 200 && !head.headers.contains_key("x-helixflow-ignored-fields"),
        "{head:?} {text}"
    );

    gateway.nodes[0].requests().pop().unwrap().0
}

#[tokio::test(start_paused = true)]
async fn a_session_is_named_by_its_cache_key_or_by_the_header_of_an_agent() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let chat = json!({"model": "m", "max_tokens": 2, "messages": [{"role": "user", "content": "x"}]});
    let keyed = json!({"model": "m", "input": "x", "prompt_cache_key": "s"});
    let expected = send(&gateway, "/v1/responses", ("session-id", "other"), keyed).await.prefixes;
    assert_eq!(expected.len(), 1);

    for header in
        ["x-claude-code-session-id", "session-id", "session_id", "x-session-id", "x-session-affinity"]
    {
        assert_eq!(
            send(&gateway, "/v1/messages", (header, "s"), chat.clone()).await.prefixes,
            expected,
            "{header}"
        );
    }

    assert_ne!(send(&gateway, "/v1/messages", ("session-id", "t"), chat.clone()).await.prefixes, expected);
    assert_eq!(send(&gateway, "/v1/messages", ("session-id", ""), chat).await.prefixes, []);
}

#[tokio::test(start_paused = true)]
async fn only_the_next_turn_continues_a_session_although_others_share_its_system_prompt() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let mut hints = Vec::new();
    for turns in [&["a"][..], &["b"], &["a", "answer", "c"]] {
        let turns = turns
            .iter()
            .zip(["user", "assistant", "user"])
            .map(|(text, role)| json!({"role": role, "content": text}));

        let messages: Vec<Value> =
            [json!({"role": "system", "content": "rule ".repeat(1000)})].into_iter().chain(turns).collect();
        let sent = send(
            &gateway,
            "/v1/chat/completions",
            ("x-other", ""),
            json!({"model": "m", "messages": messages}),
        )
        .await;
        hints.push((sent.expected_cached_tokens, sent.continues_session));
    }

    assert_eq!(hints, [(0, false), (1024, false), (1252, true)]);
}
