//! Rendering a chat for a model that reasons, and continuing its last message.

use helixflow_text::{
    ChatError, ChatPrompt, ChatTemplate, Conversation, EFFORTS, Ending, Opening, RenderOptions,
    nearest_effort,
};
use serde_json::{Value, json};

use crate::support::{encode_chat, smollm};

const TURNS: &str = "{% for m in messages %}{{ m.role }}:{{ m.content | trim }};{% endfor %}";

fn render(source: &str, messages: &Value, mut options: RenderOptions) -> Result<ChatPrompt, ChatError> {
    let template = ChatTemplate::new(source, &smollm()).unwrap();
    let messages = serde_json::from_value(messages.clone()).unwrap();
    let conversation =
        Conversation { messages: template.conventions().prepare(messages, &mut options), tools: Vec::new() };
    template.render(&template.adapt(conversation, false).messages, &[], options)
}

/// Returns what a template writes after the messages, and where that leaves the answer.
fn tail(source: &str, options: RenderOptions) -> (String, Opening) {
    let prompt =
        render(&format!("{TURNS}{source}"), &json!([{ "role": "user", "content": "" }]), options).unwrap();
    (prompt.text().replace("user:;", ""), prompt.opening())
}

fn thinking(is_on: bool) -> RenderOptions {
    RenderOptions { thinking: Some(is_on), ..RenderOptions::default() }
}

fn variables(variables: &Value) -> RenderOptions {
    RenderOptions { variables: variables.as_object().unwrap().clone(), ..thinking(true) }
}

#[test]
fn thinking_is_switched_by_whatever_variable_the_template_reads() {
    for switch in ["enable_thinking", "thinking", "thinking_mode != 'disabled'"] {
        let source = format!("{{% if {switch} %}}<think>{{% else %}}</think>{{% endif %}}");
        assert_eq!(tail(&source, thinking(true)), ("<think>".to_owned(), Opening::Reasoning));
        for off in [thinking(false), variables(&json!({ "enable_thinking": false }))] {
            assert_eq!(tail(&source, off), ("</think>".to_owned(), Opening::AfterReasoning));
        }
    }
    assert_eq!(tail("<think>", thinking(false)), ("<think></think>".to_owned(), Opening::AfterReasoning));
}

/// Returns what a template writes for each effort, from `none` to `max`.
fn efforts_of(source: &str) -> String {
    let written = |effort: &str| {
        let options = RenderOptions { effort: Some(effort.to_owned()), ..thinking(effort != "none") };
        tail(source, options).0
    };

    Vec::from_iter(["none"].into_iter().chain(EFFORTS).map(written)).join(" ")
}

fn levels_of(source: &str) -> Option<String> {
    let template = ChatTemplate::new(&format!("{TURNS}{source}"), &smollm()).unwrap();
    template.conventions().efforts.levels.as_ref().map(|levels| levels.join(" "))
}

#[test]
fn a_request_gets_the_nearest_level_that_the_template_has() {
    let like_glm = "{{ (reasoning_effort if reasoning_effort in ['low', 'high'] else 'max') | capitalize }}";
    let like_mistral = "{% if reasoning_effort and reasoning_effort not in ['none', 'high'] %}{{ raise_exception('no') }}\
                        {% endif %}{{ reasoning_effort }}";
    let like_hy = "{{ reasoning_effort if reasoning_effort in ['low', 'high', 'no_think'] else 'no_think' }}";
    let like_gpt_oss = "{# <|channel|> #}{{ reasoning_effort }}";
    let unnamed_default =
        "{{ 'brief' if reasoning_effort == 'low' else 'usual' }}{# tool_choice == 'none' #}";

    for (source, levels, written) in [
        (like_glm, "low high max", "Low Low Low Low High High Max"),
        (like_mistral, "high", "none high high high high high high"),
        (like_hy, "low high", "no_think low low low high high high"),
        (like_gpt_oss, "low medium high", "low low low medium high high high"),
        (unnamed_default, "low high", "brief brief brief brief usual usual usual"),
    ] {
        assert_eq!(levels_of(source).as_deref(), Some(levels), "{source}");
        assert_eq!(efforts_of(source), written, "{source}");
    }
}

#[test]
fn a_template_that_names_no_levels_gets_the_word_of_the_client() {
    assert_eq!(levels_of("{{ reasoning_effort }}"), None);
    assert_eq!(efforts_of("{{ reasoning_effort }}"), "low minimal low medium high xhigh max");
    assert_eq!(levels_of("").as_deref(), Some(""), "it reads no effort");
}

#[test]
fn an_unknown_word_that_the_template_refuses_is_dropped() {
    let picky =
        "{% if reasoning_effort == 'ultra' %}{{ raise_exception('no') }}{% endif %}{{ reasoning_effort }}";
    assert_eq!(tail(picky, RenderOptions { effort: Some("ultra".to_owned()), ..thinking(true) }).0, "");
}

#[test]
fn a_lower_word_never_gets_a_higher_level() {
    for subset in 1..1_u32 << EFFORTS.len() {
        let is_in_subset = |(bit, _): &(u32, &str)| subset >> bit & 1 == 1;
        let levels: Vec<&str> = (0..).zip(EFFORTS).filter(is_in_subset).map(|(_, level)| level).collect();

        let rank =
            |word| levels.iter().position(|level| Some(*level) == nearest_effort(word, &levels)).unwrap();
        assert!(EFFORTS.map(rank).is_sorted(), "{levels:?}");
        assert!(levels.iter().all(|level| nearest_effort(level, &levels) == Some(level)), "{levels:?}");
    }
}

#[test]
fn variables_replace_neither_messages_nor_control_tokens() {
    let given = variables(&json!({ "name": "<|end|>", "messages": [], "eos_token": "x" }));
    let source = format!("{TURNS}{{{{ name }}}}{{{{ eos_token }}}}");
    let prompt = render(&source, &json!([{ "role": "user", "content": "a" }]), given).unwrap();
    assert_eq!(prompt.text(), "user:a;<|end|><|end|>");
    assert_eq!(
        encode_chat(&smollm(), &prompt).unwrap().iter().filter(|id| Some(**id) == smollm().eos()).count(),
        1
    );
}

#[test]
fn reasoning_is_left_out_if_the_template_would_only_print_its_blocks() {
    let messages = json!([{ "role": "assistant", "content": "a", "reasoning_content": "Hm" }]);
    assert_eq!(render(TURNS, &messages, RenderOptions::default()).unwrap().text(), "assistant:a;");
}

#[test]
fn a_continued_message_ends_the_prompt() {
    let source = format!("{TURNS}{{% if add_generation_prompt %}}assistant:<think>{{% endif %}}");
    for (content, ending, end, opening) in [
        ("1, 2, ", Ending::ContinueLast, "assistant:1, 2, ", Opening::Text),
        ("<think>So", Ending::ContinueLast, "assistant:<think>So", Opening::Reasoning),
        ("1", Ending::Closed, "assistant:1;", Opening::Turn),
    ] {
        let messages =
            json!([{ "role": "user", "content": "Count" }, { "role": "assistant", "content": content }]);
        let prompt =
            render(&source, &messages, RenderOptions { ending, ..RenderOptions::default() }).unwrap();
        assert_eq!((prompt.text(), prompt.opening()), (format!("user:Count;{end}"), opening));
    }
}

#[test]
fn earlier_reasoning_and_call_ids_take_the_form_that_the_template_reads() {
    let call = json!({ "id": "abc123def", "function": { "name": "f", "arguments": {} } });
    let messages = json!([
        { "role": "user", "content": "?" },
        { "role": "assistant", "content": "", "reasoning_content": "Hm", "tool_calls": [call] },
        { "role": "tool", "content": "9", "tool_call_id": "abc123def" },
    ]);

    let blocks = "{% if m.content is not string %}{{ m.content[0].thinking }}{% endif %}";
    for reasoning in ["{{ m.reasoning_content }}", "{{ m.reasoning }}", "{{ m.thinking }}", blocks] {
        let calls = "{% for c in m.tool_calls %}{{ c.id }}<|tool_call_argument_begin|>{{ c.function.arguments }}{% endfor %}";
        let text = "{% if m.content is string %}{{ m.content }}{% endif %}";
        let source = format!(
            "{{% for m in messages %}}{reasoning}{calls}{{{{ m.tool_call_id }}}}{text};{{% endfor %}}"
        );
        let prompt = render(&source, &messages, RenderOptions::default()).unwrap();
        assert_eq!(prompt.text(), "?;Hmfunctions.f:0<|tool_call_argument_begin|>{};functions.f:09;");
    }
}

#[test]
fn a_model_of_deepseek_learns_of_tools_that_its_template_does_not_list() {
    let template = ChatTemplate::new(&format!("{{# <｜tool▁sep｜> #}}{TURNS}"), &smollm()).unwrap();
    let chat = json!({ "messages": [{ "role": "user", "content": "?" }], "tools": [{ "function": { "name": "depth" } }] });
    let Conversation { messages, tools } = template.adapt(serde_json::from_value(chat).unwrap(), false);
    assert!(template.render(&messages, &tools, RenderOptions::default()).unwrap().text().contains("depth"));
}
