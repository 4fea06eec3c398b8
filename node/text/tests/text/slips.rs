//! Answers with the usual slips of models still give the calls that they mean.

use helixflow_text::{AnswerDelta, AnswerOptions};
use serde_json::{Value, json};

use crate::answer_formats::{Answer, Family};
use crate::answers::{CALL, MODELS, answer, read, tools};

#[test]
fn calls_at_the_end_of_unclosed_reasoning_count_only_if_the_model_ends_its_turn() {
    let both = [json!({ "a": "x" }), json!({ "a": "y", "n": 3 })];
    for (family, model) in MODELS.iter().filter(|(family, _)| family.name != "harmony") {
        let thought = family.write(&answer("Hm.", "", &[]));
        let calls = family.write(&answer("", "", &both));
        let open = format!("{}Hm.\n{calls}\n", thought.split("Hm.").next().unwrap());
        let options = || model.options(tools());
        assert_eq!(model.read(options(), &open, &[2]), answer("Hm.", "", &both), "{open}");

        let one = AnswerOptions { parallel_calls: false, ..options() };
        assert_eq!(model.read(one, &open, &[2]), answer("Hm.", "", &both[..1]), "{open}");

        let closed = format!("{open}{}", thought.split("Hm.").last().unwrap());
        let broken = &open[..open.rfind('y').unwrap()];
        for read in [
            model.read_cut(options(), &open),
            model.read(options(), &format!("{open}No, that is wrong"), &[2]),
            model.read(options(), &closed, &[2]),
            model.read(options(), broken, &[2]),
        ] {
            assert!(
                read.calls.is_empty() && read.text.is_empty() && read.reasoning.contains('x'),
                "{open}: {read:?}"
            );
        }
    }
}

#[test]
fn a_marker_that_the_reasoning_only_mentions_does_not_hide_its_last_call() {
    let one = [json!({ "a": "x" })];
    let json = format!("<think>Use <tool_call> tags.\n<tool_call>{CALL}</tool_call>");
    assert_eq!(read("json", &json), answer("Use <tool_call> tags.", "", &one));
    let glm =
        "<think>Use <tool_call> tags.<tool_call>f<arg_key>a</arg_key><arg_value>x</arg_value></tool_call>";
    assert_eq!(read("glm", glm), answer("Use <tool_call> tags.", "", &one));
}

#[test]
fn a_marked_call_of_an_unknown_tool_reaches_the_client() {
    let calls = vec![("F".to_owned(), json!({ "a": "x" })), ("web.search".to_owned(), json!({}))];
    let whole = Answer { calls, ..Answer::default() };
    for (family, model) in MODELS.iter() {
        assert_eq!(model.read(model.options(tools()), &family.write(&whole), &[2]), whole, "{}", family.name);
        assert_eq!(model.read(model.options([]), &family.write(&whole), &[2]).calls, [], "{}", family.name);
    }
}

#[test]
fn a_value_without_its_closing_tag_ends_at_the_next_argument_or_with_the_call() {
    let both = [json!({ "a": "x", "n": 3 }), json!({ "a": "y" })];
    for (name, tag) in [
        ("qwen-xml", "</parameter>"),
        ("minimax-m2", "</parameter>"),
        ("glm", "</arg_value>"),
        ("deepseek-dsml", "</｜DSML｜parameter>"),
        ("kimi-k3", "<|close|>argument<|sep|>"),
    ] {
        let written = Family::named(name).write(&answer("", "", &both));
        let missing = if name == "qwen-xml" { format!("{tag}\n") } else { tag.to_owned() };
        for (start, _) in written.match_indices(&missing) {
            let text = format!("{}{}", &written[..start], &written[start + missing.len()..]);
            assert_eq!(read(name, &text), answer("", "", &both), "{text}");
        }
    }
}

#[test]
fn tags_inside_a_value_stay_unless_they_name_another_argument() {
    for value in ["<parameter=a>\nx", "<parameter=other>x", "<parameter=\n", "</function>x", "x\n</function>"]
    {
        let text = format!("<function=f>\n<parameter=a>\n{value}\n</parameter>\n</function>");
        assert_eq!(read("qwen-xml", &text), answer("", "", &[json!({ "a": value })]));
    }
}

#[test]
fn a_value_that_shows_whole_calls_of_its_own_format_arrives_unchanged() {
    let formats_with_tags = ["qwen-xml", "seed", "glm", "deepseek-dsml", "kimi-k3", "minimax-m2"];

    for (family, model) in MODELS.iter().filter(|(family, _)| formats_with_tags.contains(&family.name)) {
        // The tool has `n` but not `other`, and `a` is the argument with the file itself.
        let shown = [json!({ "other": 1, "n": 2, "a": "x" }), json!({ "n": 3 }), json!({})];
        let file = format!("An example:\n{}\nThe end.", family.write(&answer("", "", &shown)));

        let whole = answer("", "", &[json!({ "a": file, "n": 3 }), json!({ "n": 3, "a": file })]);
        assert_eq!(model.read(model.options(tools()), &family.write(&whole), &[3]), whole, "{}", family.name);
    }
}

#[test]
fn adjacent_or_unbalanced_tags_in_a_value_arrive_unchanged() {
    for file in [
        r#"<run><parameter name="x">1</parameter><parameter name="y">2</parameter></run>"#,
        "<parameter name=\"n\">1</parameter>\n<parameter name=\"l\">2</parameter>",
        r#"<parameter name="x" value="1"/><parameter name="y">2</parameter><parameter name="z">3</parameter>"#,
        "It ends with </parameter>\n</invoke>, and so on.",
        r#"It begins with <parameter name="."#,
    ] {
        for arguments in [json!({ "a": file }), json!({ "a": file, "n": 3 })] {
            let whole = answer("", "", &[arguments]);
            assert_eq!(read("minimax-m2", &Family::named("minimax-m2").write(&whole)), whole);
        }
    }
}

#[test]
fn a_call_that_is_cut_behind_the_closing_tags_of_its_value_is_not_complete() {
    let model = Family::named("qwen-xml").model(true);
    let begun = "<tool_call>\n<function=f>\n<parameter=a>\n";
    let calls = |rest: &str| model.read_cut(model.options(tools()), &format!("{begun}{rest}")).calls.len();

    assert_eq!(calls("x\n</parameter>\n</function>"), 1);
    assert_eq!(calls("x\n</parameter>\n</function>\n</tool_call>And then"), 1);
    assert_eq!(calls("<parameter=b>x</parameter></function></tool_call>"), 0);
}

#[test]
fn a_control_token_in_a_value_arrives_as_its_name() {
    let whole = answer("", "", &[json!({ "a": "<|return|>A turn ends with <|return|>." })]);

    for (family, model) in MODELS.iter() {
        assert_eq!(model.read(model.options(tools()), &family.write(&whole), &[3]), whole, "{}", family.name);
    }
}

#[test]
fn the_source_of_an_announced_call_is_not_streamed_as_text() {
    let model = Family::named("qwen-xml").model(true);
    let broken = "<tool_call>\n<function=f>\n<parameter=a>\nx";
    let deltas = model.stream(model.options(tools()), broken, &[3]).concat();

    assert!(!deltas.iter().any(|delta| matches!(delta, AnswerDelta::Text(_))), "{deltas:?}");
    assert_eq!(deltas.last(), Some(&AnswerDelta::MalformedCall { source: broken.to_owned() }));
}

#[test]
fn only_tokens_that_begin_nothing_but_calls_are_banned() {
    for (name, expected) in [
        ("mistral", "[TOOL_CALLS]"),
        ("kimi-k2", "<|tool_call_begin|> <|tool_calls_section_begin|>"),
        ("minimax-m3", "]<]minimax[>["),
        ("kimi-k3", ""),
    ] {
        let model = Family::named(name).model(true);
        let options = model.options(tools());
        let names = options.format.call_tokens().iter().map(|token| model.tokenizer.text(*token).unwrap());

        assert_eq!(Vec::from_iter(names).join(" "), expected);
    }
}

#[test]
fn the_schema_corrects_types_and_removes_a_wrapper() {
    let expect = |given: &Value, expected: &Value| {
        let call = json!({ "name": "f", "arguments": given });
        assert_eq!(
            read("json", &format!("<tool_call>{call}")),
            answer("", "", std::slice::from_ref(expected))
        );

        let dsml = Family::named("deepseek-dsml").write(&answer("", "", std::slice::from_ref(given)));
        assert_eq!(read("deepseek-dsml", &dsml), answer("", "", std::slice::from_ref(expected)));
    };

    for (given, expected) in [
        (json!({ "n": "3", "l": "[1, 'b']", "a": 7 }), json!({ "n": 3, "l": [1, "b"], "a": "7" })),
        (json!({ "a": { "b": "\"}," }, "o": true }), json!({ "a": r#"{"b":"\"},"}"#, "o": "true" })),
        (json!({ "arguments": { "n": "3" } }), json!({ "n": 3 })),
        (json!({ "input": r#"{"a": "x"}"# }), json!({ "a": "x" })),
    ] {
        expect(&given, &expected);
    }

    for same in [
        json!({ "n": "three", "l": "{}", "a": null, "other": "3" }),
        json!({ "arguments": { "other": 1 } }),
        json!({ "arguments": { "a": "x" }, "n": 3 }),
    ] {
        expect(&same, &same);
    }
}

#[test]
fn python_calls_are_read_with_and_without_markers() {
    let both = [json!({ "a": "x, y)", "l": [true, null] }), json!({ "a": "New York", "n": 3 })];
    let text = "[f(a='x, y)', l=[True, None]),\n f(a=New York, n=\"3\",)]";
    assert_eq!(read("python", text), answer("", "", &both));
    assert_eq!(read("python", &format!("So.<|python_start|>{text}<|python_end|>")), answer("", "So.", &both));
    assert_eq!(read("python", "[f()] See(x)"), answer("", "See(x)", &[json!({})]));
}

#[test]
fn gemmas_stray_markers_are_dropped() {
    let model = Family::named("gemma-4").model(false);
    let read = |text| model.read(model.options(tools()), text, &[2]);
    assert_eq!(read("Yes.<|channel>thought\n<channel|>"), answer("", "Yes.", &[]));
    assert_eq!(read("Yes.<channel|>"), answer("", "Yes.", &[]));
    assert_eq!(read("<|tool_call>:f{n:3}<tool_call|>"), answer("", "", &[json!({ "n": 3 })]));
}
