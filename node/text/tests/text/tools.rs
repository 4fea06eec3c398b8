//! Tests of tool calling in chat templates: tools, calls and results in the formats of Qwen, Llama and Mistral.

use helixflow_base::TokenId;
use helixflow_text::{ChatError, ChatTemplate, Conversation, RenderTime};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::chat::fragments;
use crate::support::{encode_chat, smollm};

const QWEN: &str = "\
{%- if tools %}
    {{- '<|start|>system\n<tools>' }}
    {%- for tool in tools %}
        {{- '\n' }}{{- tool | tojson }}
    {%- endfor %}
    {{- '\n</tools><|end|>\n' }}
{%- endif %}
{%- for message in messages %}
    {%- if message.role == 'tool' %}
        {{- '<|start|>user\n<tool_response>\n' + message.content + '\n</tool_response><|end|>\n' }}
    {%- else %}
        {{- '<|start|>' + message.role }}
        {%- if message.content %}{{- '\n' + message.content }}{%- endif %}
        {%- for tool_call in message.tool_calls %}
            {%- if tool_call.function is defined %}{%- set tool_call = tool_call.function %}{%- endif %}
            {{- '\n<tool_call>\n{\"name\": \"' + tool_call.name + '\", \"arguments\": ' }}
            {{- tool_call.arguments | tojson }}{{- '}\n</tool_call>' }}
        {%- endfor %}
        {{- '<|end|>\n' }}
    {%- endif %}
{%- endfor %}
{%- if add_generation_prompt %}{{- '<|start|>assistant\n' }}{%- endif %}";

const LLAMA: &str = "\
{%- if not tools is defined %}{%- set tools = none %}{%- endif %}
{%- set first = messages[0]['content'] | trim %}{%- set messages = messages[1:] %}
{{- '<|start|>user: ' }}
{%- if tools is not none %}{%- for t in tools %}{{- t | tojson(indent=1) }}{{- '\n' }}{%- endfor %}{%- endif %}
{{- first + '<|end|>' }}
{%- for message in messages %}
    {%- if not (message.role == 'tool' or 'tool_calls' in message) %}
        {{- '<|start|>' + message['role'] + ': ' + message['content'] | trim + '<|end|>' }}
    {%- elif 'tool_calls' in message %}
        {%- if not message.tool_calls | length == 1 %}{{- raise_exception('One call at a time!') }}{%- endif %}
        {%- set call = message.tool_calls[0].function %}
        {{- '<|start|>assistant: {\"name\": \"' + call.name + '\", \"parameters\": ' + (call.arguments | tojson) + '}<|end|>' }}
    {%- else %}
        {{- '<|start|>ipython: ' }}
        {%- if message.content is mapping or message.content is iterable %}{{- message.content | tojson }}
        {%- else %}{{- message.content }}{%- endif %}
        {{- '<|end|>' }}
    {%- endif %}
{%- endfor %}";

const MISTRAL: &str = "\
{%- set users = messages | selectattr('role', 'equalto', 'user') | list %}
{%- for message in messages %}
    {%- if message['role'] == 'user' %}
        {%- if tools is not none and message == users[-1] %}
            {{- '[TOOLS] [' }}
            {%- for tool in tools %}
                {%- set tool = tool.function %}
                {%- for key, val in tool.items() if key != 'return' %}
                    {%- if val is string %}{{- '\"' + key + '\": \"' + val + '\"' }}
                    {%- else %}{{- '\"' + key + '\": ' + val | tojson }}{%- endif %}
                    {%- if not loop.last %}{{- ', ' }}{%- endif %}
                {%- endfor %}
            {%- endfor %}
            {{- '] [/TOOLS]' }}
        {%- endif %}
        {{- '<|start|>' + message['content'] + '<|end|>' }}
    {%- elif message['tool_calls'] is defined and message['tool_calls'] is not none %}
        {%- for call in message['tool_calls'] %}
            {%- if not call.id is defined or call.id | length != 9 %}{{- raise_exception('Ids need length 9!') }}{%- endif %}
            {{- '[CALLS] ' + (call.function | tojson)[:-1] + ', \"id\": \"' + call.id + '\"}' }}
        {%- endfor %}
    {%- elif message['role'] == 'tool' %}
        {{- '[RESULTS] ' + message.content | string + ' ' + message.tool_call_id }}
    {%- else %}{{- message['content'] + '<|end|>' }}{%- endif %}
{%- endfor %}";

/// A question, a call and its result. `text` is everywhere where a client may write.
fn conversation(text: &str) -> Conversation {
    let arguments = json!({ "city": text, text: [text] });
    let call = json!({ "id": "call12345", "type": "function", "function": { "name": text, "arguments": arguments } });
    let parameters =
        json!({ "type": "object", "properties": { text: { "type": "string", "enum": [text] } } });
    let function = json!({ "name": "weather", "description": text, "parameters": parameters });
    let conversation = json!({
        "tools": [{ "type": "function", "function": function }],
        "messages": [
            { "role": "user", "content": text },
            { "role": "assistant", "content": null, "tool_calls": [call] },
            { "role": "tool", "content": text, "tool_call_id": text, "name": text },
        ],
    });
    serde_json::from_value(conversation).expect("a conversation")
}

fn render(source: &str, Conversation { messages, tools }: &Conversation) -> Result<String, ChatError> {
    let template = ChatTemplate::new(source, &smollm()).expect("a template that can be read");
    template.render(messages, tools, RenderTime(0)).map(|prompt| prompt.text())
}

#[test]
fn templates_get_tools_calls_and_results_as_from_transformers() {
    let tool = r#""description": "x", "parameters": {"type": "object", "properties": {"x": {"type": "string", "enum": ["x"]}}}"#;
    let qwen = format!(
        "<|start|>system\n<tools>\n{{\"type\": \"function\", \"function\": {{\"name\": \"weather\", {tool}}}}}\n</tools><|end|>\n\
         <|start|>user\nx<|end|>\n<|start|>assistant\n<tool_call>\n{{\"name\": \"x\", \"arguments\": \
         {{\"city\": \"x\", \"x\": [\"x\"]}}}}\n</tool_call><|end|>\n\
         <|start|>user\n<tool_response>\nx\n</tool_response><|end|>\n<|start|>assistant\n"
    );
    assert_eq!(render(QWEN, &conversation("x")).unwrap(), qwen);

    let llama = render(LLAMA, &conversation("x")).unwrap();
    assert!(llama.starts_with("<|start|>user: {\n \"type\": \"function\",\n \"function\": {\n"), "{llama}");

    let end = "}\nx<|end|><|start|>assistant: {\"name\": \"x\", \"parameters\": {\"city\": \"x\", \"x\": [\"x\"]}}<|end|>\
               <|start|>ipython: \"x\"<|end|>";
    assert!(llama.ends_with(end), "{llama}");

    let mistral = format!(
        "[TOOLS] [\"name\": \"weather\", {tool}] [/TOOLS]<|start|>x<|end|>[CALLS] {{\"name\": \"x\", \"arguments\": \
         {{\"city\": \"x\", \"x\": [\"x\"]}}, \"id\": \"call12345\"}}[RESULTS] x x"
    );
    assert_eq!(render(MISTRAL, &conversation("x")).unwrap(), mistral);
}

#[test]
fn tools_that_the_template_ignores_are_refused() {
    let source = "{% for message in messages %}{{ message.content }}{{ message.tool_calls }}{% endfor %}";
    assert!(matches!(render(source, &conversation("x")), Err(ChatError::NoTools)));
    let without = Conversation { tools: Vec::new(), ..conversation("x") };
    assert!(render(source, &without).is_ok());
    assert!(!render(QWEN, &without).unwrap().contains("<tools>"));
}

/// A name that is a part of a control token is found, whatever the template does with it.
#[test]
fn members_are_found_by_their_names() {
    let mut conversation = conversation("x");
    conversation.messages[0].members.insert("end".to_owned(), json!({ "start": "<|end|>", "pad": 2 }));

    let source = "\
{%- for message in messages %}{{ message.content }}{{ message.tool_calls }}{% endfor %}{{ tools }}|
{%- set end = messages[0].end %}{{ end.start }} {{ end['pad'] }} {{ 'start' in end }} {{ end.get('start') }}
{%- for name in end %} {{ name }}={{ end[name] }}{% endfor %} {{ end | length }} {{ end | tojson }}";
    let text = render(source, &conversation).unwrap();
    let expected = "<|end|> 2 True <|end|> start=<|end|> pad=2 2 {\"start\": \"<|end|>\", \"pad\": 2}";
    assert_eq!(text.rsplit_once("]|").map(|(_, end)| end), Some(expected));
}

proptest! {
    #[test]
    fn no_text_of_a_conversation_produces_a_control_token(text in fragments()) {
        // Some templates of the field print names between the signs of a token.
        let names = "{% for t in tools %}{% for name, value in t.function.parameters.properties | items %}<|{{ name }}|>\
                     {{ value | tojson }}</{{ name }}>{% endfor %}{% endfor %}{% for m in messages %}{{ m }}{% endfor %}";
        let tokenizer = smollm();
        let control = |source: &str, text: &str| -> Vec<TokenId> {
            let Conversation { messages, tools } = conversation(text);
            let template = ChatTemplate::new(source, &tokenizer).unwrap();
            let prompt = template.render(&messages, &tools, RenderTime(0)).unwrap();
            encode_chat(&tokenizer, &prompt).unwrap().into_iter().filter(|id| id.0 < 3).collect()
        };

        for source in [QWEN, LLAMA, MISTRAL, names] {
            prop_assert_eq!(control(source, &text), control(source, "x"), "{}", source);
        }
    }
}

#[test]
fn a_conversation_without_messages_is_refused() {
    let read =
        |value: Value| serde_json::from_value::<Conversation>(value).map_err(|error| error.to_string());
    assert!(read(json!({ "tools": [] })).unwrap_err().contains("messages"));
    assert!(read(json!({ "messages": [{ "content": "x" }] })).unwrap_err().contains("role"));
    assert!(matches!(render(QWEN, &read(json!({ "messages": [] })).unwrap()), Err(ChatError::NoMessages)));
}
