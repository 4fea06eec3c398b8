//! Required calls, and the thinking budget.

use std::sync::Arc;

use helixflow_text::{AnswerOptions, ChatTemplate, EncodeOptions, SchemaGuide, SchemaScope};
use serde_json::json;

use crate::answer_formats::{Family, Model};
use crate::answers::{CALL, answer, tools};
use crate::support::encode;

#[test]
fn an_array_under_the_schema_is_calls_only_if_calls_are_required() {
    let model = Family::named("qwen-xml").model(true);
    let list = format!("[{CALL}, {CALL}]");
    let read = |is_call_list| {
        let options = AnswerOptions { schema: SchemaScope::Answer, is_call_list, ..model.options(tools()) };
        model.read(options, &format!("<think>Hm</think>{list}"), &[1])
    };
    assert_eq!(read(true), answer("Hm", "", &[json!({ "a": "x" }), json!({ "a": "x" })]));
    assert_eq!(read(false), answer("Hm", &list, &[]));
}

/// Returns the text of a model that wants to write `text`, with the forced tokens in «».
fn with_forced(model: &Model, options: AnswerOptions, text: &str) -> String {
    assert!(options.needs_guide());

    let mut guide = SchemaGuide::new(&model.tokenizer, Arc::new(options));
    let mut shown = String::new();
    let piece = |token| model.tokenizer.text(token).unwrap().replace('Ġ', " ").replace('Ċ', "\n");
    for token in
        encode(&model.tokenizer, text, EncodeOptions { parse_special: true, add_special: false }).unwrap()
    {
        while let Some(forced) = guide.forced() {
            shown.push_str(&format!("«{}»", piece(forced)));
            guide.push(forced);
        }
        shown.push_str(&piece(token));
        guide.push(token);
    }

    shown.replace("»«", "")
}

#[test]
fn reasoning_is_closed_after_its_budget_but_not_inside_a_call() {
    for (family, budget, expected) in [
        ("json", 3, "<think>ab«\n</think>»def"),
        ("json", 3, "<think>a\n«</think>»def"),
        ("json", 0, "<think>«\n</think>»abc"),
        ("json", 20, "<think>abc</think>a long answer, which does not count"),
        ("json", 20, &format!("<think>a<tool_call>{CALL}</tool_call>")),
        ("mistral", 1, "[THINK]a«[/THINK]»b[THINK]«[/THINK]»c"),
        ("harmony", 2, "<|channel|>analysis<|message|>ab«<|end|>»<|start|>"),
    ] {
        let wanted: String = expected.split(['«', '»']).step_by(2).collect();
        let model = Family::named(family).model(true);
        let options = AnswerOptions { thinking_budget: Some(budget), ..model.options(tools()) };
        assert_eq!(with_forced(&model, options, &wanted), expected);
    }
}

#[test]
fn reasoning_is_closed_on_a_new_line_if_the_template_gives_its_markers_their_own_lines() {
    let on_new_line = "<think>ab«\n</think>»d";
    let on_same_line = "<think>abc«</think>»d";
    for (source, expected) in [
        (r"{% if no_think %}{{ '<think>\n\n</think>' }}{% endif %}", on_new_line),
        (r"{{ '<think>r' ~ '\n' ~ '</think>' }}", on_new_line),
        (r"{{ '<think>' ~ '\n' }}", on_new_line),
        (r"{{ '\n<think>r</think>\n' }}", on_same_line),
    ] {
        let model = Family::named("json").model(true);
        let format = Arc::clone(ChatTemplate::new(source, &model.tokenizer).unwrap().answer_format());
        let options = AnswerOptions { thinking_budget: Some(3), ..AnswerOptions::new(format) };
        let wanted: String = expected.split(['«', '»']).step_by(2).collect();
        assert_eq!(with_forced(&model, options, &wanted), expected, "{source}");
    }
}

#[test]
fn a_required_call_begins_with_the_models_marker() {
    let model = Family::named("json").model(true);
    let options = AnswerOptions { schema: SchemaScope::Calls, requires_call: true, ..model.options(tools()) };
    let expected = format!("<think>Hm</think>«<tool_call>»\n{CALL}\n</tool_call><tool_call>\n{CALL}\n<");
    assert_eq!(
        with_forced(&model, options, &expected.split(['«', '»']).step_by(2).collect::<String>()),
        expected
    );
}
