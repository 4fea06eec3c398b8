//! Required calls, and the thinking budget.

use std::sync::Arc;

use helixflow_text::{AnswerOptions, EncodeOptions, SchemaGuide, SchemaScope};
use serde_json::json;

use crate::answer_formats::{Family, Model};
use crate::answers::{CALL, answer, tools};
use crate::support::encode;

#[test]
fn an_array_under_the_schema_is_calls_only_if_calls_are_required() {
    let (model, list) = (Family::named("qwen-xml").model(true), format!("[{CALL}, {CALL}]"));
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
    let (mut guide, mut shown) = (SchemaGuide::new(&model.tokenizer, Arc::new(options)), String::new());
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
        ("json", 3, "<think>abc«</think>»def"),
        ("json", 0, "<think>«</think>»abc"),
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
fn a_required_call_begins_with_the_models_marker() {
    let model = Family::named("json").model(true);
    let options = AnswerOptions { schema: SchemaScope::Calls, requires_call: true, ..model.options(tools()) };
    let expected = format!("<think>Hm</think>«<tool_call>»\n{CALL}\n</tool_call><tool_call>\n{CALL}\n<");
    assert_eq!(
        with_forced(&model, options, &expected.split(['«', '»']).step_by(2).collect::<String>()),
        expected
    );
}
