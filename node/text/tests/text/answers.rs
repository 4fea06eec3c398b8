//! Parsing answers into reasoning, text and tool calls.

use std::sync::{Arc, LazyLock};

use helixflow_text::{
    AnswerDelta, AnswerOptions, AnswerParser, Detokenizer, EncodeOptions, Opening, SchemaGuide, SchemaScope,
};
use proptest::prelude::{
    Just, ProptestConfig, Strategy, any, prop, prop_assert, prop_assert_eq, prop_oneof, proptest,
};
use proptest::test_runner::RngSeed;
use serde_json::{Map, Value, json};

use crate::answer_formats::{Answer, FAMILIES, Family, Model};
use crate::support::encode;

/// Each family with and without control tokens.
pub(crate) static MODELS: LazyLock<Vec<(&Family, Model)>> = LazyLock::new(|| {
    FAMILIES.iter().flat_map(|family| [true, false].map(|control| (family, family.model(control)))).collect()
});

pub(crate) const CALL: &str = r#"{"name": "f", "arguments": {"a": "x"}}"#;

pub(crate) fn tools() -> [(String, Value); 1] {
    let optional = json!({ "anyOf": [{ "type": "string" }, { "type": "null" }] });
    let properties = json!({ "a": { "type": "string" }, "n": { "$ref": "#/$defs/N" }, "o": optional, "l": { "type": "array" } });
    [(
        "f".to_owned(),
        json!({ "properties": properties, "$defs": { "N": { "allOf": [{ "$ref": "#/$defs/N" }, { "enum": [3] }] } } }),
    )]
}

pub(crate) fn read(family: &str, text: &str) -> Answer {
    let model = Family::named(family).model(true);
    model.read(model.options(tools()), text, &[1])
}

pub(crate) fn answer(reasoning: &str, text: &str, arguments: &[Value]) -> Answer {
    let calls = arguments.iter().map(|arguments| ("f".to_owned(), arguments.clone())).collect();
    Answer { reasoning: reasoning.to_owned(), text: text.to_owned(), calls }
}

#[test]
fn parsers_that_a_deployment_names_replace_those_of_the_template() {
    let read = |reasoning: &str, text: &str| {
        let model = Family::named("glm").model(false).with_parsers("mistral", reasoning);
        model.read(model.options(tools()), text, &[1])
    };

    let text = r#"[THINK]r[/THINK]t[TOOL_CALLS]f[ARGS]{"a": "x"}"#;
    assert_eq!(read("mistral", text), answer("r", "t", &[json!({ "a": "x" })]));
    assert_eq!(read("none", "<think>r</think>t"), answer("", "<think>r</think>t", &[]));
}

fn schema(value: &Value) -> Value {
    match value {
        Value::Object(members) => {
            let properties: Map<_, _> =
                members.iter().map(|(key, value)| (key.clone(), schema(value))).collect();
            json!({ "type": "object", "properties": properties })
        }
        Value::Array(items) => json!({ "type": "array", "items": items.first().map(schema) }),
        Value::String(_) => json!({ "type": "string" }),
        Value::Number(_) => json!({ "type": "number" }),
        Value::Bool(_) => json!({ "type": "boolean" }),
        Value::Null => json!({ "type": "null" }),
    }
}

fn arguments() -> impl Strategy<Value = Value> {
    let key = "[a-zé_][a-z0-9_.-]{0,6}";

    // Formats without escapes must cope with their own markers in a string.
    let text = r#"(\PC|[\n\t "'\\{}\[\]<>]|</parameter>x|</tool_call>x|</think>|null|3|true){0,8}"#;
    let leaf = prop_oneof![
        3 => text.prop_map(Value::from),
        1 => any::<i64>().prop_map(Value::from),
        1 => (-999..999).prop_map(|eighths| json!(f64::from(eighths) / 8.0)),
        1 => any::<bool>().prop_map(Value::from),
        1 => Just(Value::Null),
    ];

    let object =
        move |value| prop::collection::btree_map(key, value, 0..4).prop_map(|members| json!(members));
    let value = leaf.prop_recursive(3, 12, 3, move |inner| {
        prop_oneof![
            (inner.clone(), 0..3_usize).prop_map(|(item, count)| json!(vec![item; count])),
            object(inner)
        ]
    });
    object(value.boxed())
}

fn answers() -> impl Strategy<Value = Answer> {
    let prose = r"([a-zé][a-z <\[{\n]{0,12}[.>])?";
    let calls = prop::collection::btree_map(r"f|f_2|mcp\.get-it", arguments(), 0..3);
    (prose, prose, calls).prop_map(|(reasoning, text, calls)| Answer {
        reasoning,
        text,
        calls: Vec::from_iter(calls),
    })
}

fn tools_of(answer: &Answer) -> Vec<(String, Value)> {
    answer.calls.iter().map(|(name, arguments)| (name.clone(), schema(arguments))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_format_reads_back_any_answer_however_it_is_cut(answer in answers(), lengths in prop::collection::vec(1..9_usize, 1..8)) {
        for (family, model) in MODELS.iter() {
            let written = family.write(&answer);
            prop_assert_eq!(&model.read(model.options(tools_of(&answer)), &written, &lengths), &answer, "{}: {}", family.name, written);
        }
    }

    #[test]
    fn damaged_output_gives_valid_calls_or_text_however_it_is_cut(
        answer in answers(), start in 0.0..1.0, length in prop_oneof![0..30_usize, Just(usize::MAX)], inserted in r#"[<>{}\[\]":,\\a]{0,3}"#,
    ) {
        for (family, model) in MODELS.iter() {
            let mut damaged: Vec<char> = family.write(&answer).chars().collect();
            let start = (damaged.len() as f64 * start) as usize;
            damaged.splice(start..damaged.len().min(start.saturating_add(length)), inserted.chars());

            let damaged = String::from_iter(damaged);
            let read = |length| model.read(model.options(tools_of(&answer)), &damaged, &[length]);
            prop_assert_eq!(read(1), read(50), "{}: {}", family.name, damaged);
            prop_assert!(read(1).calls.iter().all(|(_, arguments)| arguments.is_object()));
        }
    }

    #[test]
    fn text_without_a_call_is_unchanged(text in r#"(<tool_call>|</tool_call>|<function=|<arg_key>|\[TOOL_CALLS\]|"name":|"f"|[{}\[\]<>, \nf"]){0,9}x"#) {
        for (family, model) in MODELS.iter().skip(1).step_by(2).filter(|(family, _)| family.name != "harmony") {
            let read = model.read(model.options(tools()), &text, &[2]);
            prop_assert!(read.text == text || !read.calls.is_empty(), "{}: {:?}", family.name, read);
        }
    }
}

#[test]
fn a_call_that_is_cut_off_anywhere_is_complete_or_text() {
    let whole = answer("", "", &[json!({ "a": "Vik", "n": 3 })]);
    for (family, model) in MODELS.iter().step_by(2) {
        let written = family.write(&whole);
        for (end, _) in written.char_indices().filter(|(end, _)| written[..*end].contains("Vik")) {
            let read = model.read(model.options(tools()), &written[..end], &[3]);
            let has_call = read.calls.first().is_some_and(|(_, arguments)| arguments["a"] == "Vik");
            assert!(
                has_call != read.text.contains("Vik"),
                "{}: {:?}: {read:?}",
                family.name,
                &written[..end]
            );
        }
    }
}

fn long_answer(bytes: usize) -> Answer {
    answer("", "", &[json!({ "a": "</par \n\n\"<t".repeat(bytes / 12) })])
}

/// A parser that reread what it holds would need hours.
#[test]
fn an_argument_of_a_megabyte_streams_in_small_parts() {
    let whole = long_answer(1 << 20);
    for name in ["json", "qwen-xml", "gemma-4", "minimax-m3"] {
        let family = Family::named(name);
        let model = Family::named(name).model(false);
        let deltas = model.stream(model.options(tools()), &family.write(&whole), &[8]).concat();
        assert!(deltas.iter().all(|delta| !matches!(delta, AnswerDelta::Arguments(text) if text.len() > 64)));
        assert!(Answer::of(deltas) == whole, "{name}");
    }
}

#[test]
#[ignore = "prints how the time grows with the length of an argument"]
#[expect(clippy::disallowed_methods, reason = "a measurement")]
fn time_for_long_arguments() {
    for (family, model) in MODELS.iter().skip(1).step_by(2) {
        let times = [1 << 18, 1 << 20, 1 << 22].map(|bytes| {
            let text = family.write(&long_answer(bytes));
            let start = std::time::Instant::now();
            model.stream(model.options(tools()), &text, &[4]);
            start.elapsed()
        });
        println!("{:14} 0.25, 1 and 4 MiB: {times:.0?}", family.name);
    }
}

#[test]
fn a_call_inside_reasoning_is_reasoning() {
    for (family, model) in MODELS.iter().filter(|(family, _)| family.name != "harmony").skip(1).step_by(2) {
        let call = family.write(&answer("", "", &[json!({ "a": "x" })]));
        let whole = answer(&format!("Or {call} then?"), "No.", &[]);
        assert_eq!(model.read(model.options(tools()), &family.write(&whole), &[2]), whole);
    }
}

#[test]
fn the_prompt_decides_where_the_answer_begins() {
    let model = Family::named("json").model(true);
    let read = |opening, text| model.read(AnswerOptions { opening, ..model.options([]) }, text, &[1]);
    assert_eq!(read(Opening::Reasoning, "Hm.\n</think>\n\nYes. "), answer("Hm.", "Yes. ", &[]));
    assert_eq!(read(Opening::AfterReasoning, "\nYes."), answer("", "Yes.", &[]));
    assert_eq!(read(Opening::Text, " <think> 5"), answer("", " <think> 5", &[]));
    assert_eq!(read(Opening::Turn, " Use <think>."), answer("", " Use <think>.", &[]));
    assert_eq!(read(Opening::Turn, CALL), answer("", CALL, &[]), "there are no tools");
}

#[test]
fn the_schema_gives_unquoted_values_their_types() {
    for (key, written, expected) in [
        ("a", "3", json!("3")),
        ("a", "[1]", json!("[1]")),
        ("n", " 3", json!(3)),
        ("n", "three", json!("three")),
        ("o", "None", json!(null)),
        ("o", "true", json!("true")),
        ("l", "['a\\'', True,]", json!(["a'", true])),
        ("unknown", "007", json!("007")),
        ("unknown", r#"{"b": 1}"#, json!({ "b": 1 })),
        ("unknown", "[link](url)", json!("[link](url)")),
    ] {
        let text = format!("<function=f><parameter={key}>\n{written}\n</parameter>");
        assert_eq!(read("qwen-xml", &text), answer("", "", &[json!({ key: expected })]));
    }
}

#[test]
fn common_slips_of_models_are_still_calls() {
    for (family, text, expected) in [
        ("json", CALL, json!({ "a": "x" })),
        ("mistral", CALL, json!({ "a": "x" })),
        ("qwen-xml", &format!("<tool_call>{CALL}</tool_call>"), json!({ "a": "x" })),
        ("json", r#"<tool_call>{"name": "f", "arguments": {"a": "x"}</tool_call>"#, json!({ "a": "x" })),
        ("json", r#"<tool_call>{"name": "f", "arguments": "{\"n\": 3}"}"#, json!({ "n": 3 })),
        ("json", r#"<tool_call>{"name": "f"}</tool_call>"#, json!({})),
        (
            "json",
            "<tool_call>{'name': 'f', 'arguments': {'a': 'C:\\users\n\\d'}}",
            json!({ "a": "C:\\users\n\\d" }),
        ),
        ("harmony", " to=functions.f<|channel|>commentary json<|message|>{}", json!({})),
    ] {
        assert_eq!(read(family, text), answer("", "", &[expected]), "{text}");
    }
}

#[test]
fn malformed_calls_and_unmarked_calls_of_unknown_tools_are_text() {
    for (family, text) in [
        ("json", r#"See <tool_call>{"name": "f", "arguments": {"a": x y}}</tool_call>"#),
        ("json", r#"{"name": "g", "arguments": {}}"#),
        ("python", "[g(a='x')]"),
        ("python", "[f](url) and [f(x)]"),
        ("json", r#"{"name": "f", "age": 3}"#),
        ("json", &format!("<tool_call>{{\"name\": \"f\", \"arguments\": {{\"a\": {}", "[".repeat(5000))),
        ("qwen-xml", "<tool_call>\n<function=f>\n<parameter=l>\n[1 2]\n</parameter>\n</function>"),
        ("glm", &format!("<tool_call>f{}</tool_call>", " is a tool".repeat(200))),
        ("mistral", "[TOOL_CALLS]f[ARGS]{\"a\": "),
    ] {
        assert_eq!(read(family, text), answer("", text, &[]));
    }
}

#[test]
fn only_the_control_token_is_a_marker_and_a_stop_string_does_not_reorder_it() {
    let model = Family::named("mistral").model(true);
    let read = |options| {
        let mut parser = AnswerParser::new(Arc::clone(&model.tokenizer), Arc::new(model.options(tools())));
        let mut text = Detokenizer::new(Arc::clone(&model.tokenizer), &["Go.f{!".to_owned()], 0);
        let tokens = encode(&model.tokenizer, "Go.[TOOL_CALLS]f[ARGS]{}", options).unwrap();
        let deltas: Vec<_> =
            tokens.into_iter().flat_map(|id| parser.push(id, &text.push(id).unwrap())).collect();
        Answer::of([deltas, parser.finish(&text.finish(), false)].concat())
    };

    assert_eq!(
        read(EncodeOptions { parse_special: true, add_special: false }),
        answer("", "Go.", &[json!({})])
    );
    assert_eq!(read(EncodeOptions::PLAIN_TEXT), answer("", "Go.[TOOL_CALLS]f[ARGS]{}", &[]));
}

#[test]
fn without_parallel_calls_the_first_call_ends_the_answer() {
    for (family, model) in MODELS.iter() {
        let written = family.write(&answer("", "", &[json!({ "a": "1" }), json!({ "a": "2" })]));
        let options = AnswerOptions { parallel_calls: false, ..model.options(tools()) };
        assert_eq!(model.read(options, &written, &[3]), answer("", "", &[json!({ "a": "1" })]));
    }
}

/// Returns the text with each part that the schema constrains in «», and what the parser makes of it.
fn guided(family: &str, schema: SchemaScope, text: &str) -> (String, Answer) {
    let model = Family::named(family).model(true);
    let options = || AnswerOptions { schema, ..model.options(tools()) };
    let mut guide = SchemaGuide::new(&model.tokenizer, Arc::new(options()));
    let mut shown = String::new();
    let mut was_constrained = false;
    for token in
        encode(&model.tokenizer, text, EncodeOptions { parse_special: true, add_special: false }).unwrap()
    {
        let is_constrained = guide.constrains(token) || guide.guidance() == helixflow_text::Guidance::Call;
        shown.extend((is_constrained != was_constrained).then_some(if is_constrained { '«' } else { '»' }));

        let bytes = Some(model.tokenizer.token_bytes(token).unwrap()).filter(|bytes| !bytes.is_empty());
        shown.push_str(
            bytes.map_or(model.tokenizer.text(token).unwrap(), |bytes| str::from_utf8(bytes).unwrap()),
        );

        guide.push(token);
        was_constrained = is_constrained;
    }

    (shown, model.read(options(), text, &[1]))
}

#[test]
fn a_schema_applies_after_the_reasoning_or_to_each_call() {
    let one = [json!({ "a": "x" })];
    for (family, scope, expected, parsed) in [
        (
            "json",
            SchemaScope::Answer,
            "<think>{a}</think>«[\"<tool_call>\"]",
            answer("{a}", "[\"<tool_call>\"]", &[]),
        ),
        ("json", SchemaScope::Answer, "«{\"name\":\"Ann\"}", answer("", "{\"name\":\"Ann\"}", &[])),
        ("json", SchemaScope::Answer, "\n<tha«CALL", answer("", "", &one)),
        ("gemma-4", SchemaScope::Answer, "<|channel>thought\nHm<channel|>«CALL", answer("Hm", "", &one)),
        (
            "harmony",
            SchemaScope::Answer,
            "<|channel|>analysis<|message|>Hm<|end|><|channel|>final<|message|>«1",
            answer("Hm", "1", &[]),
        ),
        (
            "qwen-xml",
            SchemaScope::Calls,
            "{ <tool_call>«CALL»</tool_call><tool_call>«CALL",
            answer("", "{", &[one[0].clone(), one[0].clone()]),
        ),
        ("json", SchemaScope::Calls, "CALL", answer("", CALL, &[])),
        ("llama", SchemaScope::Calls, r#"{«"name":"f","parameters":{"a":"x"}}"#, answer("", "", &one)),
        (
            "harmony",
            SchemaScope::Calls,
            r#"<|channel|>commentary to=«functions.f<|message|>{"a":"x"}"#,
            answer("", "", &one),
        ),
    ] {
        let expected = expected.replace("CALL", CALL);
        assert_eq!(guided(family, scope, &expected.replace(['«', '»'], "")), (expected, parsed));
    }
}
