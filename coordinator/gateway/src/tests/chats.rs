//! Tests of reasoning and tool calls in the chat APIs.

use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{InfillPrompt, PromptEnding, ToolCallStart};
use http::StatusCode;
use serde_json::{Value, json};

use super::TestGateway;
use super::lenient_requests::last_chat;
use super::node::{Behavior, MALFORMED_SOURCE};

const CHAT: &str = "/v1/chat/completions";
const MESSAGES: &str = "/v1/messages";
const RESPONSES: &str = "/v1/responses";

pub(super) fn text(text: &str) -> Kind {
    Kind::Text(text.to_owned())
}

pub(super) fn call(index: u32, name: &str, arguments: &[&str]) -> Vec<Kind> {
    let start = Kind::Call(ToolCallStart { index, name: name.to_owned(), id: String::new() });
    [start].into_iter().chain(arguments.iter().map(|json| Kind::Arguments((*json).to_owned()))).collect()
}

/// Returns a request that each of the three APIs accepts, with these further members.
pub(super) fn request(mut members: Value) -> Value {
    let question = json!([{"role": "user", "content": "x"}]);
    for (name, value) in
        [("model", json!("m")), ("messages", question), ("input", json!("x")), ("max_tokens", json!(2))]
    {
        members.as_object_mut().unwrap().entry(name).or_insert(value);
    }

    members
}

pub(super) async fn whole(gateway: &TestGateway, path: &str, members: Value) -> Value {
    let (status, body) = gateway.call_http(path, Some(request(members))).await;
    assert_eq!(status, StatusCode::OK, "{body}");
    body
}

/// Returns the values at a place in the events of a stream.
async fn streamed(gateway: &TestGateway, path: &str, pointer: &str) -> Value {
    streamed_with(gateway, path, json!({}), pointer).await
}

/// The same for a request with these further members.
pub(super) async fn streamed_with(
    gateway: &TestGateway,
    path: &str,
    mut members: Value,
    pointer: &str,
) -> Value {
    members["stream"] = json!(true);
    let (_, body) = gateway.exchange(path, Some(request(members))).await;
    let events = body.lines().filter_map(|line| line.strip_prefix("data: ")?.parse::<Value>().ok());
    events.filter_map(|event| event.pointer(pointer).cloned()).collect()
}

#[tokio::test(start_paused = true)]
async fn each_api_has_reasoning_text_and_streamed_arguments() {
    let reasoning = ["H", "m"].map(|text| Kind::Reasoning(text.to_owned()));
    let deltas = [&reasoning[..], &[text("So")], &call(0, "f", &[r#"{"a":"#, "1}"])].concat();
    let gateway = TestGateway::start([Behavior::Deltas(deltas)]).await;

    let answer = whole(&gateway, CHAT, json!({})).await;
    let message = &answer["choices"][0]["message"];
    assert_eq!([&message["reasoning_content"], &message["content"]], ["Hm", "So"]);
    assert_eq!(message["tool_calls"][0]["function"], json!({"name": "f", "arguments": r#"{"a":1}"#}));
    assert_eq!(message["tool_calls"][0]["id"].as_str().unwrap().len(), 9);
    assert_eq!(answer["usage"]["completion_tokens_details"]["reasoning_tokens"], 2);
    assert_eq!(
        streamed(&gateway, CHAT, "/choices/0/delta/tool_calls/0/function").await,
        json!([{"name": "f", "arguments": ""}, {"arguments": r#"{"a":"#}, {"arguments": "1}"}])
    );

    let blocks = whole(&gateway, MESSAGES, json!({})).await["content"].take();
    assert_eq!(
        [&blocks[0]["thinking"], &blocks[1]["text"], &blocks[2]["input"]],
        [&json!("Hm"), &json!("So"), &json!({"a": 1})]
    );
    assert_eq!(
        streamed(&gateway, MESSAGES, "/content_block/type").await,
        json!(["thinking", "text", "tool_use"])
    );
    assert_eq!(streamed(&gateway, MESSAGES, "/delta/signature").await, json!([blocks[0]["signature"]]));

    let response = whole(&gateway, RESPONSES, json!({})).await;
    assert_eq!(response["output"][0]["content"], json!([{"type": "reasoning_text", "text": "Hm"}]));
    assert_eq!(response["usage"]["output_tokens_details"]["reasoning_tokens"], 2);
    assert_eq!(streamed(&gateway, RESPONSES, "/delta").await, json!(["H", "m", "So", r#"{"a":"#, "1}"]));
}

#[tokio::test(start_paused = true)]
async fn a_call_that_the_limit_cuts_off_is_text_and_is_not_to_be_run() {
    let deltas = [call(0, "f", &["{}"]), call(1, "f", &["{"]), vec![Kind::MalformedCall(true)]].concat();
    let gateway = TestGateway::start([Behavior::Deltas(deltas)]).await;
    let choice = whole(&gateway, CHAT, json!({})).await["choices"][0].take();
    assert_eq!([&choice["finish_reason"], &choice["message"]["content"]], ["length", MALFORMED_SOURCE]);
    assert_eq!(choice["message"]["tool_calls"].as_array().unwrap().len(), 1);
    assert_eq!(streamed(&gateway, MESSAGES, "/delta/stop_reason").await, json!(["max_tokens"]));

    let statuses = streamed(&gateway, RESPONSES, "/item/status").await;
    assert_eq!([&statuses[1], &statuses[3]], ["completed", "incomplete"]);
}

#[tokio::test(start_paused = true)]
async fn a_stream_does_not_repeat_a_broken_call_as_text() {
    let deltas = [call(0, "f", &["{"]), vec![Kind::MalformedCall(true)]].concat();
    let gateway = TestGateway::start([Behavior::Deltas(deltas)]).await;

    for path in [CHAT, MESSAGES, RESPONSES] {
        let (_, body) = gateway.exchange(path, Some(request(json!({"stream": true})))).await;
        assert!(!body.contains(MALFORMED_SOURCE), "{path}: {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_spelling_of_the_reasoning_switch_reaches_the_node() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    for (path, members, thinking, effort) in [
        (CHAT, json!({}), None, ""),
        (CHAT, json!({"reasoning_effort": "none"}), None, "none"),
        (CHAT, json!({"thinking": {"type": "disabled"}}), Some(false), ""),
        (CHAT, json!({"enable_thinking": true}), Some(true), ""),
        (CHAT, json!({"reasoning": {"enabled": false}}), Some(false), ""),
        (RESPONSES, json!({"reasoning": {"effort": "high", "summary": "auto"}}), None, "high"),
        (MESSAGES, json!({}), Some(false), ""),
        (
            MESSAGES,
            json!({"thinking": {"type": "adaptive"}, "output_config": {"effort": "max"}}),
            Some(true),
            "max",
        ),
    ] {
        whole(&gateway, path, members.clone()).await;
        let chat = last_chat(&gateway);
        assert_eq!((chat.thinking, chat.reasoning_effort.as_str()), (thinking, effort), "{members}");
    }

    whole(&gateway, RESPONSES, json!({"chat_template_kwargs": {"a": [null]}})).await;
    assert_eq!(last_chat(&gateway).template_variables, r#"{"a":[null]}"#);
}

#[tokio::test(start_paused = true)]
async fn a_last_message_of_the_assistant_is_continued_if_its_api_says_so() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let messages = json!([{"role": "user", "content": "x"}, {"role": "assistant", "content": "1,"}]);
    for (path, continues, ending) in [
        (CHAT, false, PromptEnding::NewTurn),
        (CHAT, true, PromptEnding::ContinueLast),
        (MESSAGES, false, PromptEnding::ContinueLast),
    ] {
        whole(&gateway, path, json!({"messages": messages, "continue_final_message": continues})).await;
        assert_eq!(last_chat(&gateway).ending(), ending);
    }

    for (members, field) in [
        (json!({"continue_final_message": true, "add_generation_prompt": true}), "add_generation_prompt"),
        (
            json!({"continue_final_message": true, "response_format": {"type": "json_object"}}),
            "continue_final_message",
        ),
        (json!({"thinking": "yes"}), "thinking"),
    ] {
        let (status, body) = gateway.call_http(CHAT, Some(request(members))).await;
        assert_eq!((status, &body["error"]["param"]), (StatusCode::BAD_REQUEST, &json!(field)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_with_a_broken_call_is_not_to_be_run_but_a_whole_response_keeps_the_others() {
    let broken = |index| [call(index, "f", &["{"]), vec![Kind::MalformedCall(true)]].concat();
    for deltas in [[broken(0), call(1, "f", &["{}"])], [call(0, "f", &["{}"]), broken(1)]] {
        let gateway = TestGateway::start([Behavior::CompleteDeltas(deltas.concat())]).await;
        assert_eq!(streamed(&gateway, MESSAGES, "/delta/stop_reason").await, json!(["end_turn"]));
        let choice = whole(&gateway, CHAT, json!({})).await["choices"][0].take();
        assert_eq!(choice["finish_reason"], "tool_calls");
        assert_eq!(choice["message"]["tool_calls"].as_array().unwrap().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn every_spelling_of_the_thinking_budget_reaches_the_node() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    for (path, members, budget) in [
        (CHAT, json!({"thinking_token_budget": 0}), Some(0)),
        (RESPONSES, json!({"reasoning": {"max_tokens": 5}}), Some(5)),
        (MESSAGES, json!({"thinking": {"type": "enabled", "budget_tokens": 1024}}), Some(1024)),
        (MESSAGES, json!({"thinking": {"type": "enabled", "budget_tokens": -1}}), None),
    ] {
        whole(&gateway, path, members.clone()).await;
        assert_eq!(last_chat(&gateway).thinking_budget, budget, "{members}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_suffix_reaches_the_node_beside_its_prompt() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let complete = async |prompt: Value, echo: bool| {
        let request = json!({ "model": "m", "prompt": prompt, "suffix": "end", "echo": echo });
        gateway.call_http("/v1/completions", Some(request)).await.1["error"]["param"].take()
    };
    assert_eq!(complete(json!(""), false).await, Value::Null);

    let texts = InfillPrompt { prefix: String::new(), suffix: "end".to_owned() };
    assert_eq!(gateway.nodes[0].requests()[0].0.prompt, Some(Prompt::Infill(texts)));
    assert_eq!([complete(json!([1]), false).await, complete(json!("x"), true).await], ["suffix"; 2]);
}
