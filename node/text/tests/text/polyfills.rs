//! Tests of conversations that a template rejects or leaves out in part, until they are adapted to it.

use helixflow_text::{ChatError, ChatTemplate, Conversation, RenderOptions, RenderTime};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::support::smollm;

/// Writes everything.
const COMPLETE: &str = "{{ tools | tojson }}{% for m in messages %}{{ m | tojson }}{% endfor %}";
/// Writes roles and texts, as SmolLM2's does.
const PLAIN: &str = "{% for m in messages %}[{{ m.role }}] {{ m.content }}{% endfor %}";
/// Knows only user and assistant in turns, as Gemma 2's does.
const ALTERNATING: &str = "{% for m in messages %}\
    {% if m.role not in ['user', 'assistant'] or (not loop.first and loop.previtem.role == m.role) %}{{ raise_exception('turns') }}{% endif %}\
    [{{ m.role }}] {{ m.content }}{% endfor %}";
/// Has the rules of Qwen 3.5, Llama 3.1, gpt-oss and Mistral together.
const STRICT: &str = "{% for t in tools or [] %}{{ t.function.name + t.function.description }}{% endfor %}\
    {% for m in messages %}{% set last = loop.previtem or {} %}\
    {% if m.role == 'system' and not loop.first %}{{ raise_exception('system first') }}{% endif %}\
    {% if (m.tool_calls or []) | length > 1 %}{{ raise_exception('one call') }}{% endif %}\
    {% if m.role == 'tool' and not last.tool_calls and last.role != 'tool' %}{{ raise_exception('no call') }}{% endif %}\
    {% if m.role == 'user' and last.role in ['user', 'tool'] %}{{ raise_exception('turns') }}{% endif %}\
    [{{ m.role }}] {{ m.content }}{% for c in m.tool_calls %}({{ c.function.arguments.a }}){% endfor %}{% endfor %}";

fn template(source: &str) -> ChatTemplate {
    ChatTemplate::new(source, &smollm()).expect("a valid template")
}

fn adapted(template: &ChatTemplate, conversation: &Conversation, has_schema: bool) -> Conversation {
    let messages =
        template.conventions().prepare(conversation.messages.clone(), &mut RenderOptions::default());
    template.adapt(Conversation { messages, tools: conversation.tools.clone() }, has_schema)
}

fn render(
    template: &ChatTemplate,
    conversation: &Conversation,
    has_schema: bool,
) -> Result<String, ChatError> {
    let Conversation { messages, tools } = adapted(template, conversation, has_schema);
    template.render(&messages, &tools, RenderTime(0)).map(|prompt| prompt.text())
}

/// Returns a message for each letter, with the text `<POSITION>`: system, user, assistant, tool result, or two calls.
fn conversation(roles: &str, tools: &[Value]) -> Conversation {
    let message = |(position, role): (usize, char)| {
        let content = format!("<{position}>");
        let call =
            |id| json!({"id": id, "function": {"name": "f", "arguments": {"a": format!("{content}{id}")}}});
        match role {
            's' => json!({"role": "system", "content": content}),
            'u' => json!({"role": "user", "content": content}),
            'a' => json!({"role": "assistant", "content": content}),
            't' => {
                json!({"role": "tool", "content": content, "tool_call_id": if position % 2 == 0 { "x" } else { "y" }})
            }
            _ => json!({"role": "assistant", "content": "", "tool_calls": [call("x"), call("y")]}),
        }
    };
    let messages: Value = roles.chars().enumerate().map(message).collect();
    serde_json::from_value(json!({"messages": messages, "tools": tools})).expect("a conversation")
}

fn tools() -> [Value; 1] {
    [json!({"type": "function", "function": {"name": "weather", "parameters": {}}})]
}

#[test]
fn a_strict_template_gets_each_message_in_its_place() {
    let prompt = render(&template(STRICT), &conversation("suucttsu", &tools()), false).unwrap();
    let expected = "weather[system] <0>[user] <1>\n\n<2>[assistant] (<3>x)[tool] <4>[assistant] (<3>y)[tool] <5>\n\n\
                    <system-reminder>\n<6>\n</system-reminder>[assistant] OK.[user] <7>";
    assert_eq!(prompt, expected);
}

#[test]
fn a_system_message_after_a_result_keeps_the_reasoning_and_the_prefix() {
    const TURN: &str = "[{{ m.role }}] {{ m.reasoning_content if loop.index0 > last.turn }}{{ m.content }}{{ m.tool_calls | tojson if m.tool_calls }}";
    const SYSTEM_ON_TOP: &str = "{% for m in messages if m.role == 'system' %}{{ m.content }}{% endfor %}";

    // The roles that end a task, the text before the messages, the messages that are written, and whether the role stays.
    for (ends, top, filter, stays) in [
        ("['user']", "", "true", true),
        ("['user', 'system']", "", "true", false),
        ("['user']", "", "m.role != 'system' or loop.first", false),
        ("['user']", SYSTEM_ON_TOP, "m.role != 'system'", false),
    ] {
        let template = template(&format!(
            "{{% set last = namespace(turn=0) %}}{{% for m in messages %}}{{% if m.role in {ends} %}}{{% set last.turn = loop.index0 %}}\
             {{% endif %}}{{% endfor %}}{top}{{% for m in messages %}}{{% if {filter} %}}{TURN}{{% endif %}}{{% endfor %}}"
        ));
        let [before, after] = ["suctt", "sucttctts"].map(|roles| {
            let mut conversation = conversation(roles, &[]);
            conversation.messages[2].members.insert("reasoning_content".to_owned(), json!("Plan"));
            render(&template, &conversation, false).unwrap()
        });

        assert!(before.contains("Plan") && after.starts_with(&before) && after.contains("<8>"), "{after}");
        assert_eq!(after.ends_with("[system] <8>"), stays, "{after}");
    }
}

#[test]
fn a_template_without_tools_gets_them_as_text_only_if_a_schema_enforces_the_call() {
    let template = template(PLAIN);
    let conversation = conversation("su", &tools());
    assert!(matches!(render(&template, &conversation, false), Err(ChatError::NoTools)));
    let prompt = render(&template, &conversation, true).unwrap();
    assert!(prompt.starts_with("[system] <0>\n\nTo call a tool"), "{prompt}");
    assert!(prompt.ends_with("\n{\"name\":\"weather\",\"parameters\":{}}[user] <1>"), "{prompt}");
}

#[test]
fn any_history_renders_with_all_its_texts_and_keeps_its_prefix() {
    let complete = template(COMPLETE);
    let others = [PLAIN, ALTERNATING, STRICT].map(template);
    proptest!(|(roles in "[suatc]{1,7}")| {
        let whole = conversation(&roles, &tools());
        let longer = conversation(&format!("{roles}au"), &tools());
        prop_assert_eq!(&adapted(&complete, &whole, true), &whole);
        for template in &others {
            let prompt = render(template, &whole, true).unwrap();
            prop_assert!((0..roles.len()).all(|position| prompt.contains(&format!("<{position}>"))), "{}", prompt);
            prop_assert!(render(template, &longer, true).unwrap().starts_with(&prompt));
        }
    });
}
