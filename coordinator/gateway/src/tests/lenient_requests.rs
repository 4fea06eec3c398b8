//! Tests of HTTP requests in the form that real clients send.

use helixflow_proto::error::Reason;
use helixflow_proto::v1::ChatInput;
use helixflow_proto::v1::shard_generate_request::Prompt;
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
    let tool = json!({"name": "f", "input_schema": {"x-free": null}, "input_examples": []});
    let request = json!({
        "model": "m", "max_tokens": 2, "stop_sequences": null, "messages": [{"role": "user", "content": cached}],
        "context_management": {"edits": []}, "tools": [tool],
    });
    let expected = "context_management, messages.content.cache_control, tools.input_examples";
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

#[tokio::test(start_paused = true)]
async fn the_last_turn_of_a_thread_is_never_answered_without_its_history() {
    let gateway = TestGateway::start([ANSWER]).await;
    let mut request = json!({"model": "m", "max_tokens": 2, "messages": [{"role": "user", "content": "x"}]});
    request["thread"] = json!({"type": "create"});
    assert_eq!(send(&gateway, "/v1/messages", request.clone()).await.0, 200);

    request["thread"] = json!({"type": "continue", "previous_message_id": "msg_1"});
    for path in ["/v1/messages", "/v1/messages/count_tokens"] {
        let (status, body) = gateway.call_http(path, Some(request.clone())).await;
        assert_eq!(
            (status.as_u16(), &body["error"]["details"]["error_code"]),
            (404, &json!("thread_not_found"))
        );
    }
}

/// Returns the chat that the node has received last.
pub(super) fn last_chat(gateway: &TestGateway) -> ChatInput {
    match gateway.nodes[0].requests().pop().and_then(|(request, _)| request.prompt) {
        Some(Prompt::ChatInput(input)) => input,
        other => panic!("{other:?}"),
    }
}

/// Returns that chat as its template gets it.
pub(super) fn conversation(gateway: &TestGateway) -> Value {
    let chat = last_chat(gateway);
    let messages = chat.messages.iter().map(|turn| {
        let mut message = Value::Object(turn.template_members());
        message["role"] = turn.role.as_str().into();
        message
    });
    json!({ "tools": chat.template_tools().unwrap(), "messages": Vec::from_iter(messages) })
}

#[tokio::test(start_paused = true)]
async fn both_apis_repair_the_same_history() {
    let gateway = TestGateway::start([ANSWER]).await;
    let text = |text| json!({"type": "text", "text": text});
    let call = json!({"id": "call_from_elsewhere", "type": "function", "function": {"name": "look", "arguments": "{\"a"}});
    let chat = json!([
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": [text("a"), text("b")]},
        {"role": "assistant", "content": null, "reasoning": "Hm.", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "call_from_elsewhere", "content": [{"type": "image"}]},
    ]);
    assert_eq!(
        send(&gateway, "/v1/chat/completions", json!({"model": "m", "messages": chat})).await,
        (200, String::new())
    );
    let received = conversation(&gateway);
    let id = &received["messages"][2]["tool_calls"][0]["id"];
    let call = json!({"id": id, "type": "function", "function": {"name": "look", "arguments": {}}});
    let expected = json!([
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "a\nb"},
        {"role": "assistant", "content": "", "reasoning_content": "Hm.", "tool_calls": [call]},
        {"role": "tool", "content": "[image omitted: only text is supported]", "tool_call_id": id, "name": "look"},
    ]);
    assert_eq!((&received["messages"], id.as_str().map(str::len)), (&expected, Some(9)));

    let answer = json!([
        {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"},
        {"type": "redacted_thinking", "data": "c2ln"},
        {"type": "tool_use", "id": "call_from_elsewhere", "name": "look", "input": null},
    ]);
    let result =
        json!({"type": "tool_result", "tool_use_id": "call_from_elsewhere", "content": [{"type": "image"}]});
    let messages =
        json!([chat[1], {"role": "assistant", "content": answer}, {"role": "user", "content": [result]}]);
    let system = [text("x-anthropic-billing-header: cch=1a2b;"), text("Be brief.")];
    let request = json!({"model": "m", "max_tokens": 2, "system": system, "messages": messages});
    assert_eq!(send(&gateway, "/v1/messages", request).await.0, 200);
    assert_eq!(conversation(&gateway), received);
}

#[tokio::test(start_paused = true)]
async fn a_context_overflow_keeps_its_code_and_has_the_words_that_agents_look_for() {
    let gateway = TestGateway::start([Behavior::Refuse(Reason::PromptTooLong)]).await;
    let (status, body) =
        gateway.call_http("/v1/completions", Some(json!({"model": "m", "prompt": "x"}))).await;
    assert_eq!((status, &body["error"]["code"]), (StatusCode::BAD_REQUEST, &json!("PROMPT_TOO_LONG")));
    assert_eq!(
        body["error"]["message"],
        "prompt is too long: PROMPT_TOO_LONG for the test (context_length_exceeded)"
    );
}

#[tokio::test(start_paused = true)]
async fn hosted_tools_are_skipped_and_parallel_calls_can_be_disabled() {
    let gateway = TestGateway::start([ANSWER]).await;
    let messages = json!([{"role": "user", "content": "x"}]);
    for is_parallel in [true, false] {
        let tools = json!([{"type": "web_search"}, {"type": "function", "function": {"name": "look", "parameters": null}}]);
        let request =
            json!({"model": "m", "messages": messages, "tools": tools, "parallel_tool_calls": is_parallel});
        assert_eq!(
            send(&gateway, "/v1/chat/completions", request).await,
            (200, "tools.web_search".to_owned())
        );
        assert_eq!(last_chat(&gateway).parallel_tool_calls, Some(is_parallel));
        let received = conversation(&gateway);

        let tools = json!([{"type": "web_search_20250305", "name": "web_search"}, {"name": "look", "input_schema": {}}]);
        let choice = json!({"type": "auto", "disable_parallel_tool_use": !is_parallel});
        let request = json!({"model": "m", "max_tokens": 9, "messages": messages, "tools": tools, "tool_choice": choice});
        assert_eq!(send(&gateway, "/v1/messages", request).await.0, 200);
        assert_eq!(last_chat(&gateway).parallel_tool_calls, Some(is_parallel));
        assert_eq!(conversation(&gateway), received);
    }
}
