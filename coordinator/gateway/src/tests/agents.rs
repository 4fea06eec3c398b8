//! Tests of the parts of the chat APIs that coding agents depend on.

use axum::body::Body;
use helixflow_proto::context::Priority;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::ToolCallStart;
use helixflow_proto::v1::chat_delta::Kind;
use serde_json::{Value, json};

use super::TestGateway;
use super::lenient_requests::last_chat;
use super::node::Behavior;

const ANSWER: Behavior = Behavior::Answer(&["a", "b"]);
const CHAT: &str = "/v1/chat/completions";
const MESSAGES: &str = "/v1/messages";
const RESPONSES: &str = "/v1/responses";
const REMINDER: &str = "<system-reminder>\nUse metres.\n</system-reminder>";

fn request(path: &str, messages: Value, mut more: Value) -> Value {
    more["model"] = json!("m");
    more[if path == RESPONSES { "input" } else { "messages" }] = messages;
    if path == MESSAGES && more.get("max_tokens").is_none() {
        more["max_tokens"] = json!(2);
    }
    more
}

fn user(content: impl Into<Value>) -> Value {
    json!({"role": "user", "content": content.into()})
}

fn text(text: &str) -> Value {
    json!({"type": "text", "text": text})
}

/// Returns a call of the Messages API, and the message with its result and further blocks.
fn tool_turn(name: &str, result: &Value, more: &[Value]) -> [Value; 2] {
    let call = json!({"type": "tool_use", "id": name, "name": name, "input": {}});
    let result = json!({"type": "tool_result", "tool_use_id": name, "content": result});
    [json!({"role": "assistant", "content": [call]}), user([&[result], more].concat())]
}

impl TestGateway {
    /// Returns the messages that the node has got, as "role: content".
    async fn messages_of(&self, path: &str, messages: impl Into<Value>, more: Value) -> Vec<String> {
        let (status, body) = self.call_http(path, Some(request(path, messages.into(), more))).await;
        assert_eq!(status, 200, "{body}");
        last_chat(self).messages.iter().map(|turn| format!("{}: {}", turn.role, turn.content)).collect()
    }

    async fn refusal_of(&self, path: &str, messages: impl Into<Value>, more: Value) -> String {
        let (status, body) = self.call_http(path, Some(request(path, messages.into(), more))).await;
        assert_eq!(status, 400, "{body}");
        body["error"]["message"].as_str().unwrap().to_owned()
    }

    /// Returns the names of the last chat's tools, with a star for those that its template does not list.
    fn tool_names(&self) -> Vec<String> {
        let tools = last_chat(self).tools.into_iter();
        tools.map(|tool| format!("{}{}", tool.name, if tool.deferred { "*" } else { "" })).collect()
    }

    async fn send_with(&self, path: &str, body: &Value, headers: &[(&str, &str)]) -> (u16, String) {
        let request = http::Request::post(path).header("content-type", "application/json");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let (head, body) = self.send(request.body(Body::from(body.to_string())).unwrap()).await;
        (head.status.as_u16(), body)
    }
}

#[tokio::test(start_paused = true)]
async fn an_overflow_begins_with_the_words_of_its_api_and_keeps_the_others() {
    let refusal = "This model's maximum context length is 512 tokens, and the prompt has 700 tokens or more; shorten it";
    let gateway = TestGateway::start([Behavior::RefuseWith(Reason::PromptTooLong, refusal)]).await;
    for (path, start) in [
        (MESSAGES, "prompt is too long: 700 tokens > 512 maximum"),
        (
            CHAT,
            "This model's maximum context length is 512 tokens. However, your messages resulted in 700 tokens",
        ),
        (RESPONSES, "Your input exceeds the context window of this model"),
    ] {
        let message = gateway.refusal_of(path, [user("x")], json!({})).await;
        assert!(message.starts_with(start), "{message}");

        for phrase in
            ["prompt is too long", "maximum context length is 512 tokens", "context_length_exceeded"]
        {
            assert_eq!(message.matches(phrase).count(), 1, "{message}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_chat_with_too_many_values_gets_the_error_after_which_agents_compact() {
    let gateway = TestGateway::start([ANSWER]).await;

    for (path, status, code) in [
        (CHAT, 413, "PROMPT_TOO_LONG"),
        (MESSAGES, 413, "PROMPT_TOO_LONG"),
        (RESPONSES, 400, "context_length_exceeded"),
    ] {
        let history = json!(vec![user("x"); 40_000]);
        let (answered, body) = gateway.call_http(path, Some(request(path, history, json!({})))).await;

        assert_eq!(answered, status, "{path}");
        assert_eq!(body["error"]["code"], code, "{path}");
        assert!(body["error"]["message"].as_str().unwrap().starts_with("prompt is too long"), "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn errors_have_the_codes_of_openai_only_on_request() {
    let mut gateway = TestGateway::start([Behavior::Refuse(Reason::PromptTooLong)]).await;
    for expected in [["PROMPT_TOO_LONG", "UNKNOWN_MODEL"], ["context_length_exceeded", "model_not_found"]] {
        for (model, code) in ["m", "absent"].into_iter().zip(expected) {
            let chat = json!({"model": model, "messages": [user("x")]});
            for (path, sent) in [(CHAT, chat), ("/v1/completions", json!({"model": model, "prompt": "x"}))] {
                assert_eq!(gateway.call_http(path, Some(sent)).await.1["error"]["code"], code);
            }
        }
        gateway.http = gateway.http_with_openai_codes.clone();
    }
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_ends_before_its_limit_has_filled_the_context() {
    let gateway = TestGateway::start([ANSWER]).await;
    for (max_tokens, reason) in [(2, "max_tokens"), (3, "model_context_window_exceeded")] {
        for stream in [false, true] {
            let sent =
                request(MESSAGES, json!([user("x")]), json!({"max_tokens": max_tokens, "stream": stream}));
            let (_, body) = gateway.exchange(MESSAGES, Some(sent)).await;
            assert!(body.contains(&format!(r#""stop_reason":"{reason}""#)), "{body}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_unusable_image_is_refused_in_the_words_of_its_api() {
    const PNG: &str =
        "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNkYAAAAAYAAjCB0C8AAAAASUVORK5CYII=";

    let refusal = "the model does not take images: send text";
    let gateway = TestGateway::start([Behavior::RefuseWith(Reason::InvalidParameter, refusal)]).await;
    for (path, data, start) in [
        (MESSAGES, PNG, "Could not process image: the model does not take images"),
        (MESSAGES, "AAAA", "Could not process image: the image is not a PNG"),
        (CHAT, PNG, "Invalid content type. image_url is only supported by certain models"),
        (CHAT, "AAAA", "You uploaded an unsupported image"),
        (RESPONSES, PNG, "This model does not support image inputs"),
        (RESPONSES, "AAAA", "The image data you provided does not represent a valid image"),
    ] {
        let image =
            json!({"type": "image", "source": {"data": data}, "image_url": format!("data:;base64,{data}")});
        let message = gateway.refusal_of(path, [user([image])], json!({})).await;
        assert!(message.starts_with(start), "{message}");
    }

    assert_eq!(gateway.refusal_of(MESSAGES, [user("no image")], json!({})).await, refusal);
}

#[tokio::test(start_paused = true)]
async fn a_reminder_joins_the_result_before_it_and_words_of_the_user_do_not() {
    let gateway = TestGateway::start([ANSWER]).await;
    let after = async |more: &[Value]| {
        let messages = [&[user("Go.")][..], &tool_turn("read", &json!("ebb"), more)].concat();
        gateway.messages_of(MESSAGES, messages, json!({})).await.split_off(2)
    };

    assert_eq!(
        after(&[text(REMINDER), text(REMINDER)]).await,
        [format!("tool: ebb\n\n{REMINDER}\n{REMINDER}")]
    );

    let interrupted = after(&[text(REMINDER), text("Stop."), text(REMINDER)]).await;
    assert_eq!(interrupted, ["tool: ebb".to_owned(), format!("user: {REMINDER}\nStop.\n{REMINDER}")]);

    let messages = json!([user(REMINDER), {"role": "tool", "content": "ebb"}, user(REMINDER), user("Stop.")]);
    let expected =
        [format!("user: {REMINDER}"), format!("tool: ebb\n\n{REMINDER}"), "user: Stop.".to_owned()];
    assert_eq!(gateway.messages_of(CHAT, messages, json!({})).await, expected);
}

#[tokio::test(start_paused = true)]
async fn plain_text_documents_and_search_results_are_text() {
    let gateway = TestGateway::start([ANSWER]).await;
    let document = |source| json!({"type": "document", "title": "Tides", "source": source});
    let found = json!({"type": "search_result", "source": "https://a.example", "title": "Tides", "content": [text("ebb")]});
    for (block, expected) in [
        (
            document(json!({"type": "text", "media_type": "text/plain", "data": "ebb"})),
            "<document>\ntitle: Tides\nebb\n</document>",
        ),
        (
            document(json!({"type": "content", "content": [text("ebb")]})),
            "<document>\ntitle: Tides\nebb\n</document>",
        ),
        (found, "<search_result>\ntitle: Tides\nsource: https://a.example\nebb\n</search_result>"),
    ] {
        let blocks = json!([block]);
        let messages = [&tool_turn("read", &blocks, &[])[..], &[user(blocks)]].concat();
        let received = gateway.messages_of(MESSAGES, messages, json!({})).await;
        assert_eq!(received[1..], [format!("tool: {expected}"), format!("user: {expected}")]);
    }

    let pdf = document(json!({"type": "base64", "media_type": "application/pdf", "data": "ZWJi"}));
    assert!(gateway.refusal_of(MESSAGES, [user([pdf])], json!({})).await.contains("\"document\""));

    let file = json!({"filename": "Tides", "file_data": "data:text/plain;base64,ZWJi"});
    let input_file = json!({"type": "input_file", "filename": "Tides", "file_data": file["file_data"]});
    for (path, part) in [(CHAT, json!({"type": "file", "file": file})), (RESPONSES, input_file)] {
        let received = gateway.messages_of(path, [user([part])], json!({})).await;
        assert_eq!(received, ["user: <document>\ntitle: Tides\nebb\n</document>"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_message_without_content_is_refused() {
    let gateway = TestGateway::start([ANSWER]).await;
    for path in [CHAT, MESSAGES, RESPONSES] {
        for message in [json!({"role": "user"}), user(Value::Null), user(json!([]))] {
            assert!(gateway.refusal_of(path, [message], json!({})).await.contains("content"));
        }
        assert_eq!(gateway.messages_of(path, [user(json!([])), user("x")], json!({})).await.len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_deferred_tool_enters_the_prompt_at_its_first_reference() {
    let gateway = TestGateway::start([ANSWER]).await;
    let tool = |name: &str| json!({"name": name, "input_schema": {"type": "object"}, "defer_loading": name != "search"});
    let tools = ["a", "search", "b", "c"].map(tool);
    let mut messages = vec![user("Go.")];
    gateway.messages_of(MESSAGES, messages.clone(), json!({"tools": tools})).await;
    assert_eq!(gateway.tool_names(), ["search"]);

    let reference = |name| json!({"type": "tool_reference", "tool_name": name});
    messages.extend(tool_turn("search", &json!([reference("b")]), &[]));
    messages.extend(tool_turn("search", &json!([reference("b"), reference("gone")]), &[]));
    let change = |kind, name| json!({"type": kind, "tool": {"type": "tool_reference", "name": name}});
    messages.push(json!({"role": "system", "content": [change("tool_addition", "a")]}));
    messages.push(json!({"role": "system", "content": [change("tool_removal", "b")]}));
    let received = gateway.messages_of(MESSAGES, messages.clone(), json!({"tools": tools})).await;
    let definition =
        |name| format!(r#"<function>{{"name":"{name}","parameters":{{"type":"object"}}}}</function>"#);
    assert!(received[2].contains(&definition("b")) && received[5].contains(&definition("a")), "{received:?}");
    assert_eq!(received[4], "tool: The tool b is available.\nThe tool gone is not available.");
    assert_eq!(received[6], "system: The tool b is no longer available.");
    assert_eq!(gateway.tool_names(), ["search", "b*", "a*"]);

    let forced = json!({"tools": tools, "tool_choice": {"type": "tool", "name": "c"}});
    gateway.messages_of(MESSAGES, [user("Go.")], forced).await;
    assert_eq!(gateway.tool_names(), ["search", "c"]);
    let hosted = json!({"type": "tool_search_tool_bm25_20251119", "name": "tool_search_tool_bm25"});
    gateway.messages_of(MESSAGES, [user("Go.")], json!({"tools": [hosted, tool("search"), tool("a")]})).await;
    assert_eq!(gateway.tool_names(), ["search", "a"], "no client could find the tool");
}

#[tokio::test(start_paused = true)]
async fn codex_searches_for_tools_and_gets_those_that_it_has_found() {
    let call = Kind::Call(ToolCallStart { name: "tool_search".to_owned(), ..Default::default() });
    let arguments = Kind::Arguments(r#"{"query":"tide"}"#.to_owned());
    let gateway = TestGateway::start([Behavior::CompleteDeltas(vec![call, arguments])]).await;
    let function = |name| json!({"type": "function", "name": name, "defer_loading": true});
    let tools = json!([{"type": "tool_search", "execution": "client", "parameters": {}}, function("hidden")]);
    let sent = request(RESPONSES, json!([user("Go.")]), json!({"tools": tools}));
    let call = gateway.call_http(RESPONSES, Some(sent)).await.1["output"][0].take();
    let expected = json!(["tool_search_call", "client", {"query": "tide"}]);
    assert_eq!(json!([call["type"], call["execution"], call["arguments"]]), expected);
    assert_eq!(gateway.tool_names(), ["tool_search"]);

    let found = json!([{"type": "namespace", "name": "ports", "tools": [function("tide")]}]);
    let output = json!({"type": "tool_search_output", "call_id": call["call_id"], "tools": found});
    let added = json!({"type": "additional_tools", "tools": [{"type": "custom", "name": "late"}]});
    let input = json!([user("Go."), call, output, added]);
    let received = gateway.messages_of(RESPONSES, input.clone(), json!({"tools": tools})).await;
    assert!(
        received[2].contains(r#"{"name":"ports__tide""#) && received[3].contains(r#"{"name":"late""#),
        "{received:?}"
    );
    assert_eq!(last_chat(&gateway).messages[1].tool_calls[0].arguments, r#"{"query":"tide"}"#);
    assert_eq!(gateway.tool_names(), ["tool_search", "ports__tide*", "late*"]);
    gateway.messages_of(RESPONSES, input, json!({})).await;
    assert_eq!(
        gateway.tool_names(),
        ["ports__tide", "late"],
        "only a list of tools explains how to call one"
    );
}

#[tokio::test(start_paused = true)]
async fn messages_between_agents_reach_the_model() {
    let gateway = TestGateway::start([ANSWER]).await;
    let message = |payload| {
        let parts = json!([text("Payload:\n"), {"type": "encrypted_content", "encrypted_content": payload}]);
        json!({"type": "agent_message", "content": parts})
    };

    let result = json!({"type": "function_call_output", "call_id": "1", "output": "Done."});
    let interrupted = json!({"type": "reasoning", "summary": [text("Hm.")]});
    let input =
        [message("Find the tide."), result, interrupted, message("At six."), user("x"), message("gAAAAABo")];
    let received = gateway.messages_of(RESPONSES, input, json!({})).await;
    assert_eq!(received[..2], ["user: Payload:\nFind the tide.", "tool: Done.\nPayload:\nAt six."]);
    assert!(received[3].contains("omitted"), "{received:?}");
}

#[tokio::test(start_paused = true)]
async fn a_hosted_tool_is_declared_unavailable_and_a_request_for_it_alone_is_refused() {
    let gateway = TestGateway::start([ANSWER]).await;
    let search = json!({"tools": [{"type": "web_search_20250305", "name": "web_search"}]});
    let messages = json!([{"role": "system", "content": "Be brief."}, user("x")]);
    for (path, more) in [
        (MESSAGES, search.clone()),
        (RESPONSES, json!({"tools": [{"type": "web_search"}]})),
        (CHAT, json!({"web_search_options": {}})),
    ] {
        let system = gateway.messages_of(path, messages.clone(), more).await.remove(0);
        assert!(
            system.starts_with("system: Be brief.\n\n") && system.contains("not available: web_search."),
            "{system}"
        );
    }

    let mut sent = request(MESSAGES, messages, search);
    let from_claude_code = gateway.send_with(MESSAGES, &sent, &[("x-claude-code-session-id", "1")]).await;
    sent["tool_choice"] = json!({"type": "tool", "name": "web_search"});
    for (status, body) in [from_claude_code, gateway.send_with(MESSAGES, &sent, &[]).await] {
        assert!(status == 400 && body.contains("web_search is not available"), "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn hints_lower_the_priority_of_background_work_and_never_that_of_a_compaction() {
    use Priority::{Low, Normal};

    let gateway = TestGateway::start([ANSWER]).await;
    let class = "x-claude-code-request-class";
    let codex = "x-codex-turn-metadata";
    for (headers, expected) in [
        (&[(class, "auxiliary")][..], Low),
        (&[(class, "main")], Normal),
        (&[(class, "compaction")], Normal),
        (&[(class, "auxiliary"), ("x-claude-code-compaction", "auto")], Normal),
        (&[(class, "auxiliary"), ("helixflow-priority", "normal")], Normal),
        (&[(codex, r#"{"request_kind":"memory"}"#)], Low),
        (&[(codex, r#"{"request_kind":"turn","thread_source":"user"}"#)], Normal),
        (&[(codex, r#"{"request_kind":"turn","thread_source":"memory_consolidation"}"#)], Low),
        (&[(codex, r#"{"request_kind":"compaction","thread_source":"memory_consolidation"}"#)], Normal),
        (&[(codex, "{")], Normal),
    ] {
        gateway.send_with(CHAT, &request(CHAT, json!([user("x")]), json!({})), headers).await;
        assert_eq!(gateway.nodes[0].requests().pop().unwrap().1.priority, expected, "{headers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_catalog_of_codex_has_the_context_and_the_editing_tool() {
    let gateway = TestGateway::start([ANSWER]).await;
    let listed = gateway.call_http("/v1/models", None).await.1["data"][0]["max_model_len"].take();
    let entry = gateway.call_http("/v1/codex/models?client_version=1", None).await.1["models"][0].take();
    let fields = ["slug", "context_window", "apply_patch_tool_type"].map(|name| entry[name].clone());
    assert_eq!(fields, [json!("m"), listed, json!("freeform")]);
    assert!(entry["base_instructions"].as_str().unwrap().contains("*** Begin Patch"));

    let other = gateway.call_http("/v1/codex/models?tool_search=false&client_version=1", None).await.1;
    assert_eq!([&entry["supports_search_tool"], &other["models"][0]["supports_search_tool"]], [true, false]);
}
