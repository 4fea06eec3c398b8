//! Tests of typed chats on the built-in engine. The weights are random, so a continuation supplies the markers that a trained
//! model would write.

use helixflow_model::ShardPhase;
use helixflow_proto::v1;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::shard_generate_request::Prompt;
use serde_json::{Value, json};

use crate::model;
use crate::test_node::{GeneratedResponse, TestNode, request};

const TEMPLATE: &str = "{{ tools | tojson }}{% for m in messages %}{{ m.content }}{% endfor %}{# <tool_call> #}\
                        {% if enable_thinking %}<think>{% endif %}";

async fn start() -> TestNode {
    start_with(TEMPLATE).await
}

async fn start_with(template: &str) -> TestNode {
    let node = TestNode::start(model::writer(template).to_bytes(), model::LAYERS).await;
    node.coordinator.wait_for_phase(ShardPhase::Ready).await;
    node
}

fn chat(thinking: Option<bool>, schema: &Value) -> v1::ShardGenerateRequest {
    let input = v1::ChatInput {
        messages: vec![v1::ChatTurn {
            role: "user".to_owned(),
            content: "x".to_owned(),
            ..Default::default()
        }],
        tools: vec![v1::ToolDefinition { name: "f".to_owned(), ..Default::default() }],
        parallel_tool_calls: Some(false),
        thinking,
        ..Default::default()
    };

    let mut request = request("", 120);
    request.sampling.get_or_insert_default().ignore_eos = false;
    v1::ShardGenerateRequest {
        prompt: Some(Prompt::ChatInput(input)),
        json_schema: schema.to_string(),
        ..request
    }
}

fn tokens(text: &str) -> Vec<u32> {
    text.bytes().map(|byte| model::FIRST_BYTE + u32::from(byte)).collect()
}

async fn after(node: &TestNode, request: &v1::ShardGenerateRequest, ids: Vec<u32>) -> GeneratedResponse {
    let numerics_class = node.generate(crate::test_node::request("a", 1)).await.unwrap().start.numerics_class;
    let generated = vec![v1::TokenIds { ids }];
    node.generate(v1::ShardGenerateRequest { generated, numerics_class, ..request.clone() }).await.unwrap()
}

/// Returns the reasoning, the text, and the calls as `NAME ARGUMENTS`.
fn parts(response: &GeneratedResponse) -> [String; 3] {
    let [mut reasoning, mut text, mut calls] = Default::default();
    let deltas = response.chunks.iter().flat_map(|chunk| &chunk.deltas).chain(&response.ends[0].deltas);
    for kind in deltas.filter_map(|delta| delta.kind.clone()) {
        match kind {
            Kind::Reasoning(part) => String::push_str(&mut reasoning, &part),
            Kind::Text(part) => String::push_str(&mut text, &part),
            Kind::Call(call) => String::push_str(&mut calls, &format!("{} ", call.name)),
            Kind::Arguments(part) => calls.push_str(&part),
            Kind::MalformedCall(_) => panic!("a malformed call"),
        }
    }

    [reasoning, text, calls]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_leaves_the_reasoning_free_and_constrains_what_follows() {
    let node = start().await;
    let schema = json!({ "const": "yes" });
    let thinks = chat(Some(true), &schema);
    let response = node.generate(thinks.clone()).await.unwrap();
    let [reasoning, text, _] = parts(&response);
    assert!(response.start.is_parsed_by_node && reasoning.len() > 20 && text.is_empty(), "{response:?}");
    assert_eq!(response.ends[0].reason(), v1::FinishReason::Length, "reasoning alone cannot end the answer");
    assert_eq!(parts(&after(&node, &thinks, tokens("Hm</think>")).await), ["", "\"yes\"", ""]);

    let may_think = chat(None, &schema);
    assert!(parts(&after(&node, &may_think, tokens("<think>")).await)[0].len() > 20);
    for seed in 0..16 {
        let response = node.generate(v1::ShardGenerateRequest { seed, ..may_think.clone() }).await.unwrap();
        assert_eq!(parts(&response), ["", "\"yes\"", ""], "{:?}", response.text(0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_strict_call_matches_its_schema_wherever_the_stream_is_continued() {
    let node = start().await;
    let arguments = json!({ "properties": { "n": { "enum": [1, 2] } }, "required": ["n"], "additionalProperties": false, "type": "object" });
    let properties = json!({ "name": { "const": "f" }, "arguments": arguments });
    let schema = json!({ "type": "object", "properties": properties, "required": ["name", "arguments"], "additionalProperties": false });
    let request = v1::ShardGenerateRequest { schema_is_for_calls: true, ..chat(None, &schema) };
    let [_, text, calls] = parts(&node.generate(request.clone()).await.unwrap());
    assert!(!text.is_empty() && calls.is_empty(), "the model need not call the tool");

    let opening = tokens("So <tool_call>");
    let whole = after(&node, &request, opening.clone()).await;
    let [_, text, calls] = parts(&whole);
    assert!(text.is_empty() && [r#"f {"n":1}"#, r#"f {"n":2}"#].contains(&calls.as_str()), "{calls}");
    for cut in 0..=whole.chunks.len() {
        let sent = whole.chunks[..cut].iter().flat_map(|chunk| chunk.token_ids.clone());
        let rest = after(&node, &request, opening.iter().copied().chain(sent).collect()).await;
        assert_eq!((&rest.chunks[..], &rest.ends), (&whole.chunks[cut..], &whole.ends));
        assert_eq!(rest.ends[0].reason(), v1::FinishReason::EndOfSequence);
    }
}

fn with_input(
    mut request: v1::ShardGenerateRequest,
    change: impl FnOnce(&mut v1::ChatInput),
) -> v1::ShardGenerateRequest {
    if let Some(Prompt::ChatInput(input)) = &mut request.prompt {
        change(input);
    }
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reasoning_ends_after_its_budget_with_and_without_a_schema() {
    let node = start().await;
    let request =
        with_input(chat(Some(true), &json!({ "const": "yes" })), |input| input.thinking_budget = Some(5));
    let mut free = v1::ShardGenerateRequest { json_schema: String::new(), ..request.clone() };
    free.sampling.get_or_insert_default().ignore_eos = true;

    let ids = |response: &GeneratedResponse| {
        Vec::from_iter(response.chunks.iter().flat_map(|chunk| chunk.token_ids.clone()))
    };
    assert_eq!(ids(&node.generate(free).await.unwrap())[5..13], tokens("</think>"));
    assert_eq!(ids(&node.generate(request).await.unwrap())[5..18], tokens("</think>\"yes\""));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_continues_from_any_point_in_the_end_of_its_budget() {
    let node = start_with(&TEMPLATE.replace("<think>", r"{{ '<think>\n' }}")).await;
    let schema = json!({ "anyOf": [{ "const": { "name": "f", "arguments": {} } }] });
    let request = with_input(chat(Some(true), &schema), |input| {
        input.set_tool_choice(v1::ToolChoice::Required);
        input.parallel_tool_calls = None;
        input.thinking_budget = Some(3);
    });

    for (sent, rest) in [("ab", "\n</think>"), ("ab\n", "</think>"), ("ab\n</th", "ink>")] {
        let response = after(&node, &request, tokens(sent)).await;
        let ids = Vec::from_iter(response.chunks.iter().flat_map(|chunk| chunk.token_ids.clone()));
        assert!(ids.starts_with(&tokens(&format!("{rest}<tool_call>"))), "{sent:?}: {:?}", response.text(0));
        assert_eq!(parts(&response)[2], "f {}", "{sent:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_required_call_may_be_followed_by_others_unless_the_client_wants_one() {
    let node = start().await;
    let call = json!({ "name": "f", "arguments": {} });
    let request = |parallel| {
        with_input(chat(None, &json!({ "anyOf": [{ "const": call }] })), |input| {
            input.set_tool_choice(v1::ToolChoice::Required);
            input.parallel_tool_calls = parallel;
        })
    };

    let first = format!("<tool_call>{call}</tool_call><tool_call>");
    let mut several = request(None);
    for seed in 0..8 {
        let response = node.generate(v1::ShardGenerateRequest { seed, ..several.clone() }).await.unwrap();
        assert_eq!(parts(&response)[2], "f {}", "{:?}", response.text(0));
    }

    several.sampling.get_or_insert_default().max_tokens =
        Some((first.len() + call.to_string().len() + 3) as u32);
    assert_eq!(parts(&after(&node, &several, tokens(&first)).await)[2], "f {}");
    assert_eq!(parts(&node.generate(request(Some(false))).await.unwrap()), ["", "", "f {}"]);
}
