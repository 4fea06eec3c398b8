//! Tests of custom tools, restricted tools, long waits and late errors in Chat Completions.

use std::time::Duration;

use helixflow_proto::error::Reason;
use helixflow_proto::v1::ToolChoice;
use http::StatusCode;
use serde_json::{Value, json};

use super::TestGateway;
use super::chats::{call, request, streamed_with, whole};
use super::lenient_requests::last_chat;
use super::node::Behavior;

const CHAT: &str = "/v1/chat/completions";

fn function(name: &str) -> Value {
    json!({"type": "function", "function": {"name": name}})
}

fn patch_tool() -> Value {
    let format = json!({"type": "grammar", "grammar": {"syntax": "lark", "definition": "start: PATCH"}});
    json!({"type": "custom", "custom": {"name": "patch", "format": format}})
}

fn joined(texts: &Value) -> String {
    texts.as_array().unwrap().iter().map(|text| text.as_str().unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn the_call_of_a_custom_tool_has_its_input_whatever_the_model_calls_the_argument() {
    for arguments in [[r#"{"input":"a\"#, r#"nb"}"#], [r#"{"patch":"a\n"#, r#"b"}"#]] {
        let gateway = TestGateway::start([Behavior::CompleteDeltas(call(0, "patch", &arguments))]).await;
        let members = json!({"tools": [patch_tool()]});

        let made =
            whole(&gateway, CHAT, members.clone()).await["choices"][0]["message"]["tool_calls"][0].take();
        assert_eq!(
            made,
            json!({"id": made["id"], "type": "custom", "custom": {"name": "patch", "input": "a\nb"}})
        );

        let parts =
            streamed_with(&gateway, CHAT, members, "/choices/0/delta/tool_calls/0/custom/input").await;
        assert_eq!(joined(&parts), "a\nb");

        let members = json!({"tools": [{"type": "custom", "name": "patch"}]});
        assert_eq!(joined(&streamed_with(&gateway, "/v1/responses", members, "/delta").await), "a\nb");
    }
}

#[tokio::test(start_paused = true)]
async fn the_model_sees_a_custom_tool_and_its_earlier_calls_as_a_function() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let earlier = json!({"id": "1", "type": "custom", "custom": {"name": "patch", "input": "{}"}});
    let messages =
        json!([{"role": "assistant", "tool_calls": [earlier]}, {"role": "tool", "content": "Done."}]);
    let choice = json!({"type": "custom", "custom": {"name": "patch"}});
    whole(&gateway, CHAT, json!({"messages": messages, "tools": [patch_tool()], "tool_choice": choice}))
        .await;

    let chat = last_chat(&gateway);
    assert!(chat.tools[0].parameters.contains("start: PATCH"));
    assert_eq!(chat.messages[0].tool_calls[0].arguments, r#"{"input":"{}"}"#);
    assert_eq!(chat.required_tool, "patch");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_not_allowed_is_text_and_the_next_one_takes_its_number() {
    let deltas = [call(0, "write", &["{", "}"]), call(1, "read", &["{}"])].concat();
    let gateway = TestGateway::start([Behavior::CompleteDeltas(deltas)]).await;
    let choice =
        json!({"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": [function("read")]}});
    let members = json!({"tools": [function("write"), function("read")], "tool_choice": choice});

    let calls = streamed_with(&gateway, CHAT, members.clone(), "/choices/0/delta/tool_calls/0").await;
    assert_eq!(calls[0]["function"]["name"], "read");
    assert_eq!(calls[0]["index"], 0);
    assert_eq!(whole(&gateway, CHAT, members).await["choices"][0]["message"]["content"], "\nwrite {}");
}

#[tokio::test(start_paused = true)]
async fn allowed_tools_that_name_no_tool_forbid_all_calls() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;

    for allowed in [json!([]), json!([function("other")])] {
        let members = |mode| {
            let choice = json!({"type": "allowed_tools", "allowed_tools": {"mode": mode, "tools": allowed}});
            json!({"tools": [function("read")], "tool_choice": choice})
        };

        whole(&gateway, CHAT, members("auto")).await;
        assert_eq!(last_chat(&gateway).tool_choice(), ToolChoice::None);
        assert_eq!(
            gateway.call_http(CHAT, Some(request(members("required")))).await.0,
            StatusCode::BAD_REQUEST
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_wait_has_events_with_the_id_of_the_stream() {
    let gateway = TestGateway::start([Behavior::StallAfter(&["a"])]).await;
    let end_the_wait = async {
        tokio::time::sleep(Duration::from_secs(50)).await;
        gateway.nodes[0].crash();
    };
    let (ids, ()) = tokio::join!(streamed_with(&gateway, CHAT, json!({}), "/id"), end_the_wait);

    let ids = ids.as_array().unwrap();
    assert!(ids.len() >= 2 + 3, "the role, the token, and an event every 15 seconds: {ids:?}");
    assert!(ids.iter().all(|id| *id == ids[0]));
}

#[tokio::test(start_paused = true)]
async fn an_error_in_a_stream_has_the_words_after_which_agents_try_again() {
    let gateway = TestGateway::start([Behavior::Fail(Reason::CannotResume)]).await;
    let message = joined(&streamed_with(&gateway, CHAT, json!({}), "/error/message").await);

    assert!(message.ends_with("(503 Service Unavailable)"), "{message}");
}
