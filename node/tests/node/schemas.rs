//! Tests of structured output: responses match the request's JSON schema, whichever tokens the model prefers.

use std::path::PathBuf;

use futures::StreamExt;
use helixflow_env::Env;
use helixflow_model::ShardPhase;
use helixflow_proto::v1;
use helixflow_proto::v1::FinishReason::{EndOfSequence, Length};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use serde_json::{Value, json};
use tonic::Code;

use crate::refusals::field;
use crate::test_node::{GeneratedResponse, TestNode, request};

/// Enough for the longest answer to a random schema.
const MAX_TOKENS: u32 = 400;
/// Requests at a time.
const PARALLEL: usize = 4;

fn constrained(schema: &Value, max_tokens: u32) -> v1::ShardGenerateRequest {
    let mut request = request("An example in JSON:\n", max_tokens);
    request.sampling.get_or_insert_default().ignore_eos = false;
    v1::ShardGenerateRequest { json_schema: schema.to_string(), ..request }
}

/// Checks with an independent implementation that the text of a choice matches.
fn assert_match(schema: &Value, response: &GeneratedResponse, choice: u32) {
    let text = response.text(choice);
    let value: Value =
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error} in {text:?} for {schema}"));
    let errors: Vec<String> = jsonschema::validator_for(schema)
        .expect("a valid schema")
        .iter_errors(&value)
        .map(|error| error.to_string())
        .collect();
    assert!(errors.is_empty(), "{errors:?}: {text} for {schema}");

    let end = response.ends.iter().find(|end| end.choice == choice).expect("an end");
    assert_eq!(end.reason(), EndOfSequence, "{text}");
}

/// Returns random schemas of moderate size, whose answers have bounded lengths.
fn any_schema() -> impl Strategy<Value = Value> {
    let name = || "[a-z]{1,8}";
    let leaf = prop_oneof![
        Just(json!({ "type": "boolean" })),
        Just(json!({ "type": ["null", "boolean"] })),
        (-500..500, 0..1000)
            .prop_map(|(low, more)| json!({ "type": "integer", "minimum": low, "maximum": low + more })),
        (-50..50, 1..100).prop_map(|(low, more)| {
            json!({ "type": "number", "minimum": low, "exclusiveMaximum": low + more, "multipleOf": 0.01 })
        }),
        (0..5, 0..20).prop_map(
            |(least, more)| json!({ "type": "string", "minLength": least, "maxLength": least + more })
        ),
        Just(json!({ "type": "string", "pattern": "^[A-Z]{2}-[0-9]{1,4}$" })),
        Just(json!({ "type": "string", "format": "date" })),
        prop::collection::btree_set(name(), 1..5).prop_map(|names| json!({ "enum": names })),
        name().prop_map(|name| json!({ "const": name })),
    ];

    leaf.prop_recursive(3, 12, 4, move |inner| {
        let members = prop::collection::btree_map(name(), (inner.clone(), any::<bool>()), 0..5);
        let object = members.prop_map(|members| {
            let required: Vec<&String> =
                members.iter().filter(|(_, (_, required))| *required).map(|(name, _)| name).collect();
            let properties: serde_json::Map<String, Value> =
                members.iter().map(|(name, (schema, _))| (name.clone(), schema.clone())).collect();
            json!({
                "type": "object", "properties": properties, "required": required, "additionalProperties": false,
            })
        });

        prop_oneof![
            3 => object,
            1 => (inner.clone(), 0..2, 0..3).prop_map(|(items, least, more)| {
                json!({ "type": "array", "items": items, "minItems": least, "maxItems": least + more })
            }),
            1 => prop::collection::vec(inner, 1..4).prop_map(|schemas| json!({ "anyOf": schemas })),
        ]
    })
}

/// Returns the random schema with this seed.
fn schema(seed: u64) -> Value {
    let bytes: Vec<u8> = seed.to_le_bytes().repeat(4);
    let random = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
    let mut runner = TestRunner::new_with_rng(Default::default(), random);
    any_schema().new_tree(&mut runner).expect("a schema").current()
}

/// Starts a node with the default model.
async fn node_with_real_model() -> TestNode {
    let file = std::env::var_os("HELIXFLOW_TEST_MODEL").map(PathBuf::from).unwrap_or_else(|| {
        [env!("CARGO_MANIFEST_DIR"), "../target/models/smollm2-135m-instruct.gguf"].iter().collect()
    });
    #[expect(clippy::disallowed_methods, reason = "the engine maps a real file")]
    let file = std::fs::read(file).expect("the default model: fetch it with `make model`");
    let node = TestNode::start_in(Env::simulated(1), file, |assignment| {
        let model = assignment.model.get_or_insert_default();
        model.layers = 30;
        model.context = 2048;
        assignment.end_layer = 30;
    });

    let node = node.await;
    node.coordinator.wait_for_phase(ShardPhase::Ready).await;
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn a_real_model_answers_as_random_schemas_say() {
    let node = node_with_real_model().await;
    let is_full = std::env::var_os("HELIXFLOW_FULL_COUNTS").is_some_and(|value| value == "1");
    let answers = (0..if is_full { 200 } else { 12 }).map(async |seed| {
        let schema = schema(seed);
        let request = v1::ShardGenerateRequest { seed, ..constrained(&schema, MAX_TOKENS) };
        let response = node.generate(request).await.unwrap_or_else(|error| panic!("{error} for {schema}"));
        assert_match(&schema, &response, 0);
    });
    futures::stream::iter(answers).buffer_unordered(PARALLEL).collect::<()>().await;
}

fn person() -> Value {
    json!({
        "type": "object",
        "properties": {
            "name": { "type": "string", "maxLength": 12 },
            "age": { "type": "integer", "minimum": 0, "maximum": 150 },
            "friends": { "type": "array", "maxItems": 2, "items": { "$ref": "#/$defs/name" } },
        },
        "required": ["name", "age", "friends"],
        "additionalProperties": false,
        "$defs": { "name": { "type": "string", "maxLength": 5 } },
    })
}

/// The weights are random, and so is whatever the schema leaves open.
#[tokio::test(flavor = "multi_thread")]
async fn every_choice_matches_the_schema_and_is_continued_with_the_same_tokens() {
    let node = TestNode::ready().await;
    let mut request = constrained(&person(), MAX_TOKENS);
    request.sampling.get_or_insert_default().n = Some(3);

    let whole = node.generate(request.clone()).await.expect("a response");
    (0..3).for_each(|choice| assert_match(&person(), &whole, choice));
    assert_ne!(whole.text(0), whole.text(1));

    let longest = (0..3).map(|choice| whole.tokens(choice).len()).max().unwrap_or_default();
    for cut in [1, longest / 2, longest] {
        let sent = |choice| whole.tokens(choice).into_iter().take(cut).collect();
        let rest = node.generate(v1::ShardGenerateRequest {
            generated: (0..3).map(|choice| v1::TokenIds { ids: sent(choice) }).collect(),
            numerics_class: whole.start.numerics_class.clone(),
            ..request.clone()
        });

        let rest = rest.await.expect("a response");
        for choice in 0..3 {
            assert_eq!([sent(choice), rest.tokens(choice)].concat(), whole.tokens(choice), "cut after {cut}");
        }

        assert!(rest.ends.iter().all(|end| end.reason() == EndOfSequence), "{:?}", rest.ends);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_that_is_complete_with_its_last_token_has_not_been_cut() {
    let node = TestNode::ready().await;
    // One token for each byte.
    for (max_tokens, reason) in [(3, Length), (4, EndOfSequence)] {
        let response = node.generate(constrained(&json!({ "const": null }), max_tokens)).await;
        let response = response.expect("a response");
        assert_eq!((response.text(0).len(), response.ends[0].reason()), (max_tokens as usize, reason));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_that_cannot_be_followed_is_refused_with_the_reason() {
    let node = TestNode::ready().await;
    let deep = format!("{}{{}}{}", r#"{"items":"#.repeat(200), "}".repeat(200));
    for (schema, reason) in [
        ("{", "not JSON"),
        ("[]", "must be an object"),
        (r#"{"type": "text"}"#, "text"),
        (r#"{"type": "array", "uniqueItems": true}"#, "uniqueItems"),
        (
            r#"{"oneOf": [{"type": "array"}, {"maxItems": 1}]}"#,
            "not supported; remove that keyword, or set strict",
        ),
        (r#"{"type": "integer", "minimum": 2, "maximum": 1}"#, "minimum"),
        (r##"{"$ref": "#/$defs/x"}"##, "$defs"),
        (r#"{"type": "string", "pattern": "("}"#, "unclosed group"),
        (r##"{"$ref": "#"}"##, "no valid output"),
        (&deep, "recursion"),
        (&format!("{{}}{}", " ".repeat(1 << 20)), "bytes"),
    ] {
        let request =
            v1::ShardGenerateRequest { json_schema: schema.to_owned(), ..constrained(&json!({}), 4) };
        let error = node.generate(request).await.expect_err(reason);
        assert_eq!((error.code(), field(&error).as_str()), (Code::InvalidArgument, "response_format"));

        assert!(error.message().contains(reason) && error.message().len() < 300, "{error:?}");
    }

    let error =
        node.generate(v1::ShardGenerateRequest { json_schema: "{}".to_owned(), ..request("", 4) }).await;
    assert_eq!(field(&error.expect_err("a length that the schema may not allow")), "ignore_eos");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_schema_is_an_error_of_the_server() {
    let node = TestNode::ready().await;

    // The last reference leads nowhere.
    let chain = |links: usize, nesting: usize| {
        let link = |number: usize| {
            let next = json!({ "$ref": format!("#/$defs/{}", number + 1) });
            (
                number.to_string(),
                (0..nesting).fold(next, |items, _| json!({ "type": "array", "items": items })),
            )
        };
        json!({ "$ref": "#/$defs/0", "$defs": (0..links).map(link).collect::<Value>() })
    };

    let properties: Value = (0..2500).map(|name| (name.to_string(), json!({ "type": "null" }))).collect();
    for (schema, reason) in [
        (chain(5000, 0), "not found"),
        (chain(190, 50), "not found"),
        (chain(30_000, 0), "too many"),
        (json!({ "type": "object", "properties": properties }), "during generation"),
        (json!({ "type": "string", "pattern": ["é".repeat(99)] }), "cannot be compiled"),
    ] {
        let error = node.generate(constrained(&schema, MAX_TOKENS)).await.expect_err("a refusal");
        assert_eq!(
            (error.code(), field(&error).as_str()),
            (Code::InvalidArgument, "response_format"),
            "{error}"
        );
        assert!(error.message().contains(reason), "{error}");
    }
}
