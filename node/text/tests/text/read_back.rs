//! A format is supported only if the parser reads back what the template writes, and no tool's schema refuses a chat.

use helixflow_text::TemplateSupport::{Full, UnknownReasoning, WithoutTools};
use helixflow_text::{ChatTemplate, Message, ParserOverrides, RenderTime, with_printable_tools};
use serde_json::{Value, json};

use crate::support::smollm;

const THINK: &str = "<think>{{ m.reasoning_content }}</think>";
const JSON: &str = "<tool_call>{{ c | tojson }}</tool_call>";
const KEYWORDS: &str =
    "{{ c.name }}({% for k, v in c.arguments | items %}{{ k }}={{ v | tojson }}{% endfor %})";

/// Returns a template that writes reasoning and a call `c` like this, and ends a new turn's header with `opening`.
fn source(reasoning: &str, call: &str, opening: &str) -> String {
    [
        "{{ tools | tojson }}{% for m in messages %}<|start|>{{ m.role }}\n{% if m.reasoning_content %}",
        reasoning,
        "{% endif %}{{ m.content }}{% for call in m.tool_calls %}{% set c = call.function %}",
        call,
        "{% endfor %}<|end|>{% endfor %}<|start|>assistant\n",
        opening,
    ]
    .concat()
}

#[test]
fn a_template_is_supported_if_its_own_answer_is_read_back() {
    let python = format!("{{# header_ ipython #}}[{KEYWORDS}]");
    for (reasoning, call, opening, expected) in [
        (THINK, JSON, "<think>\n", ("json", Full)),
        ("", "{{ c | tojson }}", "<think></think>", ("json", Full)),
        ("", &python, "", ("python", Full)),
        (THINK, "<run>{{ c | tojson }}</run>", "", ("json", WithoutTools)),
        ("", &format!("{{# header_ ipython #}}@{KEYWORDS}"), "", ("llama", WithoutTools)),
        ("", "", "", ("json", WithoutTools)),
        ("", "{# Write calls in <tool_call> tags. #}", "", ("json", Full)),
        ("<muse>{{ m.reasoning_content }}</muse>", JSON, "", ("json", UnknownReasoning)),
        ("", JSON, "<|START_THINKING|>", ("json", UnknownReasoning)),
    ] {
        let source = source(reasoning, call, opening);
        let template = ChatTemplate::new(&source, &smollm()).unwrap();
        assert_eq!((template.answer_format().name(), template.support()), expected, "{source}");
        let parsers = ParserOverrides { tool_calls: Some("json"), reasoning: Some("none") };
        assert_eq!(ChatTemplate::with_parsers(&source, &smollm(), parsers).unwrap().support(), Full);
    }
}

#[test]
fn a_schema_that_the_template_cannot_print_is_simplified() {
    let source = "{% for t in tools %}{% for k, p in t.function.parameters.properties.items() %}{{ k + ': ' + p.type }}\
                  {% if p.default is defined %}{{ ' = ' + p.default }}{% endif %} {{ p.description }};{% endfor %}\
                  {{ t.function.name }}{% endfor %} {{ messages[0].content }}";
    let template = ChatTemplate::new(source, &smollm()).unwrap();
    let render = |parameters: Value| {
        let mut tools =
            [json!({ "type": "function", "function": { "name": "f", "parameters": parameters } })];
        let render = |tools: &[Value]| template.render(&[Message::new("user", "?")], tools, RenderTime(0));
        with_printable_tools(&mut tools, render).unwrap().text()
    };

    let with = |schema: Value| render(json!({ "properties": { "a": schema } }));
    assert_eq!(render(json!({})), "f ?");
    assert_eq!(with(json!({ "type": "string", "default": "x" })), "a: string = x ;f ?");
    assert_eq!(
        with(json!({ "enum": [1, 2], "default": 1, "description": "Tide." })),
        r#"a: number Tide. JSON schema: {"enum":[1,2],"default":1};f ?"#
    );

    assert_eq!(
        with(json!({ "type": ["null", "integer"] })),
        r#"a: integer JSON schema: {"type":["null","integer"]};f ?"#
    );
    assert_eq!(with(json!(true)), "a: string ;f ?");
}
