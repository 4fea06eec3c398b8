//! Tests of HTTP requests in the form that real clients send.

use http::StatusCode;
use serde_json::{Value, json};

use super::TestGateway;
use super::node::Behavior;

const ANSWER: Behavior = Behavior::Answer(&["a", "b"]);

/// Returns the status and the ignored fields.
async fn send(gateway: &TestGateway, path: &str, request: Value) -> (u16, String) {
    let (head, _) = gateway.exchange(path, Some(request)).await;
    let ignored =
        head.headers.get("x-helixflow-ignored-fields").map(|list| list.to_str().unwrap().to_owned());
    (head.status.as_u16(), ignored.unwrap_or_default())
}

#[tokio::test(start_paused = true)]
async fn unknown_fields_are_ignored_and_named_at_any_depth() {
    let gateway = TestGateway::start([ANSWER]).await;
    let cached = json!([{"type": "text", "text": "x", "cache_control": {"type": "ephemeral"}}]);
    let tool = json!({"name": "f", "input_schema": {"x-free": null}, "defer_loading": true});
    let request = json!({
        "model": "m", "max_tokens": 2, "stop_sequences": null, "messages": [{"role": "user", "content": cached}],
        "context_management": {"edits": []}, "tools": [tool],
    });
    let expected = "context_management, messages.content.cache_control, tools.defer_loading";
    assert_eq!(send(&gateway, "/v1/messages", request).await, (200, expected.to_owned()));
    let sent = format!("{:?}", gateway.nodes[0].requests()[0].0.prompt);
    assert!(sent.contains(r#"{\"x-free\":null}"#), "a schema is left as it is: {sent}");

    let request = json!({"model": "m", "prompt": "x", "stream": true, "stream_options": {"include_usage": null, "new": 1}});
    assert_eq!(send(&gateway, "/v1/completions", request).await, (200, "stream_options.new".to_owned()));
    let request = json!({"modle": "m", "prompt": "x"});
    assert_eq!(send(&gateway, "/v1/completions", request).await, (400, "modle".to_owned()));
    let request = json!({"model": "m", "prompt": "x", "logit_bias": {}});
    assert_eq!(send(&gateway, "/v1/completions", request).await, (200, String::new()));
}

#[tokio::test(start_paused = true)]
async fn a_doubled_version_in_the_path_is_explained() {
    let gateway = TestGateway::start([ANSWER]).await;
    let (status, error) = gateway.call_http("/v1/v1/messages", Some(json!({}))).await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    assert!(error["error"]["message"].as_str().unwrap().contains("base URL"), "{error}");
}
