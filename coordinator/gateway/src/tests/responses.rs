//! Tests of `POST /v1/responses`.

use helixflow_proto::error::Reason;
use http::StatusCode;
use serde_json::{Value, json};

use super::TestGateway;
use super::chats::{call, text};
use super::lenient_requests::conversation;
use super::node::Behavior;
use super::usage::records;

const PATH: &str = "/v1/responses";
const ANSWER: Behavior = Behavior::Answer(&["a", "b"]);

fn request(mut members: Value) -> Value {
    members["model"] = json!("m");
    members.as_object_mut().unwrap().entry("input").or_insert(json!("x"));
    members
}

/// Returns the events of a stream, after checking their names and their numbers.
async fn events(gateway: &TestGateway, mut request: Value) -> Vec<Value> {
    request["stream"] = json!(true);
    let (_, text) = gateway.exchange(PATH, Some(request)).await;
    let event = |(number, lines): (usize, &str)| {
        let (name, data) =
            lines.strip_prefix("event: ").and_then(|lines| lines.split_once("\ndata: ")).expect(lines);
        let data: Value = serde_json::from_str(data).unwrap();
        assert_eq!((&data["type"], &data["sequence_number"]), (&json!(name), &json!(number)));
        data
    };
    text.trim_end().split("\n\n").enumerate().map(event).collect()
}

fn names(events: &[Value]) -> String {
    let name = |event: &Value| event["type"].as_str().unwrap().trim_start_matches("response.").to_owned();
    events.iter().map(name).collect::<Vec<_>>().join(" ")
}

#[tokio::test(start_paused = true)]
async fn a_response_has_the_text_the_usage_and_the_settings_and_is_recorded() {
    let gateway = TestGateway::start([ANSWER]).await;
    let format = json!({"type": "json_schema", "name": "n", "description": null, "schema": {"title": "T", "const": 1}, "strict": true});
    let sent = request(
        json!({"instructions": "Be brief.", "temperature": 0.7, "text": {"format": format}, "store": true}),
    );
    let (status, response) = gateway.call_http(PATH, Some(sent)).await;

    assert_eq!(
        (status, &response["object"], &response["status"]),
        (StatusCode::OK, &json!("response"), &json!("incomplete"))
    );
    assert_eq!(
        response["output"][0]["content"],
        json!([{"type": "output_text", "text": "ab", "annotations": [], "logprobs": []}])
    );

    assert_eq!(
        (&response["temperature"], &response["store"], &response["text"]["format"]),
        (&json!(0.7), &json!(true), &format)
    );
    assert_eq!(gateway.nodes[0].requests()[0].0.json_schema, r#"{"const":1}"#);

    let [record] = &records([&gateway]).await[..] else { panic!("not one record") };
    assert_eq!((record.outcome.as_str(), record.generated_tokens), ("ok", 2));
    assert_eq!(response["usage"]["output_tokens"], 2);
}

#[tokio::test(start_paused = true)]
async fn the_events_of_text_and_calls_add_up_to_the_response() {
    let calls = [call(0, "look", &[r#"{"input":"a"}"#]), call(1, "look", &[r#"{"input":"b"}"#])].concat();
    let gateway = TestGateway::start([Behavior::Deltas([vec![text("Wait.")], calls].concat())]).await;
    for (kind, event, field, first) in [
        ("function", "function_call_arguments", "arguments", r#"{"input":"a"}"#),
        ("custom", "custom_tool_call_input", "input", "a"),
    ] {
        let sent = request(json!({"tools": [{"type": kind, "name": "look"}]}));
        let events = events(&gateway, sent.clone()).await;
        let message = "output_item.added content_part.added output_text.delta output_text.done content_part.done output_item.done";
        let call = format!("output_item.added {event}.delta {event}.done output_item.done");
        assert_eq!(names(&events), format!("created in_progress {message} {call} {call} completed"));
        assert_eq!(
            [&events[8]["item"][field], &events[9]["delta"], &events[10][field]],
            [&json!(""), &json!(first), &json!(first)]
        );

        let output = &events[16]["response"]["output"];
        for event in &events[2..16] {
            let item = &output[event["output_index"].as_u64().unwrap() as usize];
            assert_eq!(event.get("item_id").unwrap_or(&event["item"]["id"]), &item["id"]);
            assert!(event["type"] != "response.output_item.done" || event["item"] == *item, "{event}");
        }

        let (_, whole) = gateway.call_http(PATH, Some(sent)).await;
        for path in ["/0/content", "/1/type", "/1/name", &format!("/2/{field}")] {
            assert_eq!(whole["output"].pointer(path).unwrap(), output.pointer(path).unwrap());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_items_of_a_coding_agent_become_messages_and_its_tools_functions() {
    let gateway = TestGateway::start([Behavior::Deltas(call(0, "mcp__find", &["{}"]))]).await;
    let input = json!([
        {"type": "message", "role": "developer", "content": [{"type": "input_text", "text": "Rules"}]},
        {"type": "additional_tools", "tools": [{"type": "namespace", "name": "mcp", "tools": [{"type": "function", "name": "find"}]}]},
        {"role": "user", "content": "Fix it."},
        {"type": "reasoning", "summary": [{"type": "summary_text", "text": "Hm."}], "content": null},
        {"type": "web_search_call", "id": "ws_1"},
        {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "Yes."}]},
        {"type": "item_reference", "id": "msg_1"},
        {"type": "function_call", "call_id": "call00001", "namespace": "mcp", "name": "find", "arguments": ""},
        {"type": "custom_tool_call", "call_id": "call00002", "name": "patch", "input": "+a"},
        {"type": "function_call_output", "call_id": "call00001", "output": {"found": 1}},
        {"type": "custom_tool_call_output", "call_id": "call00002", "output": [{"type": "input_text", "text": "Done"}]},
    ]);

    let tools = json!([{"type": "web_search"}, {"type": "custom", "name": "patch", "format": {"definition": "start: /.+/"}}]);
    let sent = request(
        json!({"instructions": "Be brief.", "input": input, "tools": tools, "tool_choice": {"type": "function", "name": "find"}}),
    );
    let (head, body) = gateway.exchange(PATH, Some(sent)).await;
    assert_eq!(
        head.headers["x-helixflow-ignored-fields"],
        "input.item_reference, input.web_search_call, tools.web_search"
    );

    let call = &serde_json::from_str::<Value>(&body).unwrap()["output"][0];
    assert_eq!((&call["name"], &call["namespace"]), (&json!("find"), &json!("mcp")), "{body}");

    let call = |id, name, arguments| json!({"id": id, "type": "function", "function": {"name": name, "arguments": arguments}});
    let calls =
        [call("call00001", "mcp__find", json!({})), call("call00002", "patch", json!({"input": "+a"}))];
    let note = "These tools are not available: web_search. If a task needs one, tell the user so, and never claim to have used it.";
    let expected = json!([
        {"role": "system", "content": format!("Be brief.\n\nRules\n\n{note}")},
        {"role": "user", "content": "Fix it."},
        {"role": "assistant", "content": "Yes.", "reasoning_content": "Hm.", "tool_calls": calls},
        {"role": "tool", "content": r#"{"found":1}"#, "tool_call_id": "call00001", "name": "mcp__find"},
        {"role": "tool", "content": "Done", "tool_call_id": "call00002", "name": "patch"},
    ]);

    let received = conversation(&gateway);
    assert_eq!(
        (&received["messages"], &received["tools"][1]["function"]["name"]),
        (&expected, &json!("mcp__find"))
    );
    assert!(received["tools"][0].to_string().contains("start: /.+/"));
}

#[tokio::test(start_paused = true)]
async fn what_needs_stored_state_or_a_hosted_tool_is_rejected_with_the_next_step() {
    let gateway = TestGateway::start([ANSWER]).await;
    for (members, field, advice) in [
        (json!({"previous_response_id": "resp_1"}), "previous_response_id", "whole conversation"),
        (json!({"background": true}), "background", "stream"),
        (json!({"input": [{"id": "msg_1"}]}), "input", "set store to false"),
        (json!({"input": []}), "input", "give a text"),
        (json!({"input": [{"content": "x"}]}), "input", "needs a role"),
        (json!({"input": [{"role": "user", "content": [{"type": "input_image"}]}]}), "input", "input_image"),
        (json!({"tools": [{"type": "function", "function": {"name": "f"}}]}), "tools", "top level"),
        (json!({"tool_choice": {"type": "web_search"}}), "tool_choice", "choose a function"),
        (json!({"max_output_tokens": 0}), "max_output_tokens", "must be"),
    ] {
        let (status, body) = gateway.call_http(PATH, Some(request(members))).await;
        assert_eq!((status, &body["error"]["param"]), (StatusCode::BAD_REQUEST, &json!(field)), "{body}");
        assert!(body["error"]["message"].as_str().unwrap().contains(advice), "{body}");
    }

    assert_eq!(gateway.request_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stored_response_is_continued_by_its_id_or_its_items_until_it_expires() {
    let gateway =
        TestGateway::start([Behavior::Deltas([vec![text("Wait.")], call(0, "look", &["{}"])].concat())])
            .await;
    let first =
        events(&gateway, request(json!({"instructions": "Be brief."}))).await.pop().unwrap()["response"]
            .take();
    let id = &first["id"];
    let output = &first["output"];
    assert_eq!(gateway.call_http(&format!("{PATH}/{}", id.as_str().unwrap()), None).await.1, first);
    let result = json!({"type": "function_call_output", "call_id": output[1]["call_id"], "output": "Seen"});
    let reference = |item: &Value| json!({"type": "item_reference", "id": item["id"]});
    let by_id = request(json!({"previous_response_id": id, "input": [result]}));
    let by_items = request(
        json!({"input": [{"role": "user", "content": "x"}, reference(&output[0]), reference(&output[1]), result]}),
    );
    let call = json!({"id": output[1]["call_id"], "type": "function", "function": {"name": "look", "arguments": {}}});
    let expected = json!([
        {"role": "user", "content": "x"},
        {"role": "assistant", "content": "Wait.", "tool_calls": [call]},
        {"role": "tool", "content": "Seen", "tool_call_id": call["id"], "name": "look"},
    ]);
    for sent in [&by_id, &by_items] {
        let (_, second) = gateway.call_http(PATH, Some(sent.clone())).await;
        assert_eq!(
            (&conversation(&gateway)["messages"], &second["previous_response_id"]),
            (&expected, &sent["previous_response_id"])
        );
    }
    let (_, unstored) = gateway.call_http(PATH, Some(request(json!({"store": false})))).await;
    let (status, _) = gateway.call_http(&format!("{PATH}/{}", unstored["id"].as_str().unwrap()), None).await;
    assert_eq!((status, &unstored["store"]), (StatusCode::NOT_FOUND, &json!(false)));

    tokio::time::advance(std::time::Duration::from_secs(86_400)).await;
    assert_eq!(gateway.call_http(PATH, Some(by_id)).await.1["error"]["code"], "previous_response_not_found");
    assert!(
        gateway.call_http(PATH, Some(by_items)).await.1["error"]["message"]
            .as_str()
            .unwrap()
            .contains("expired")
    );
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_fails_ends_with_an_error_and_a_failed_response() {
    let gateway = TestGateway::start([Behavior::Fail(Reason::Internal)]).await;
    let events = events(&gateway, request(json!({}))).await;
    assert_eq!(names(&events), "created in_progress error failed");
    assert_eq!(
        (&events[2]["error"]["code"], &events[3]["response"]["error"]["code"]),
        (&json!("INTERNAL"), &json!("server_error"))
    );
}

#[tokio::test(start_paused = true)]
async fn a_context_overflow_has_the_code_of_openai() {
    let gateway = TestGateway::start([Behavior::Refuse(Reason::PromptTooLong)]).await;
    let (status, body) = gateway.call_http(PATH, Some(request(json!({"stream": true})))).await;
    assert_eq!(
        (status, &body["error"]["code"]),
        (StatusCode::BAD_REQUEST, &json!("context_length_exceeded"))
    );
}
