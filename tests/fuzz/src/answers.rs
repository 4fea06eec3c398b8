//! Fuzzes the parsers of answers. An input is a byte that chooses the format, a byte of options, and the model's text.

use std::sync::{Arc, LazyLock};

use helixflow_text::{
    AnswerDelta, AnswerFormat, AnswerOptions, AnswerParser, ChatTemplate, Detokenizer, EncodeOptions,
    Opening, ParserOverrides, SchemaScope, TokenType, Tokenizer, Vocabulary,
};
use serde::de::IgnoredAny;
use serde_json::json;

const CONTROL: [&str; 8] =
    ["[TOOL_CALLS]", "[ARGS]", "<|open|>", "<|close|>", "<|sep|>", "｜DSML｜", "<|message|>", "<|end|>"];

/// A call in each format.
#[rustfmt::skip]
const CALLS: [(&str, &str); 16] = [
    ("json", r#"<tool_call>[{"name": "f", "arguments": {"a": "\u00e9", "n": "3", "l": [1.5, {"b": null}]}}]</tool_call>"#),
    ("llama", r#"{"name": "f", "parameters": "{'arguments': {'a': True}}"}; <|python_tag|><function=f>{}</function>"#),
    ("python", "<|tool_call_start|>[f(a='x', n=3), g(l=[None])]<|tool_call_end|>"),
    ("mistral", r#"[TOOL_CALLS]f[ARGS]{"input": "{\"n\": 3}"}"#),
    ("qwen-xml", "<tool_call>\n<function=f>\n<parameter=a>\nx\n<parameter=l>\n[1]\n</parameter>\n</function>\n</tool_call>"),
    ("seed", "<seed:tool_call><function=f><parameter=n>3</parameter></function></seed:tool_call>"),
    ("glm", "<tool_call>f<arg_key>a</arg_key><arg_value>x</arg_value></tool_call>"),
    ("minimax-m2", r#"<minimax:tool_call><invoke name="f"><parameter name="o">{}</parameter></invoke></minimax:tool_call>"#),
    ("minimax-m3", r#"]<]minimax[>[<invoke name="f">]<]minimax[>[<l>]<]minimax[>[<item>1]<]minimax[>[</item>]<]minimax[>[</l>]<]minimax[>[</invoke>"#),
    ("deepseek-dsml", r#"<｜DSML｜ calls><｜DSML｜invoke name="f"><｜DSML｜parameter name="n" string="true">3</｜DSML｜parameter></｜DSML｜invoke>"#),
    ("deepseek-r1", "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>f\n```json\n{}\n```<｜tool▁call▁end｜><｜tool▁calls▁end｜>"),
    ("deepseek-v3.1", "<｜tool▁call▁begin｜>f<｜tool▁sep｜>{}<｜tool▁call▁end｜>"),
    ("kimi-k2", "<|tool_calls_section_begin|><|tool_call_begin|>functions.f:0<|tool_call_argument_begin|>{}<|tool_call_end|>"),
    ("kimi-k3", r#"<|open|>call tool="f"<|sep|><|open|>argument key="a" type="string"<|sep|>x<|close|>argument<|sep|><|close|>call<|sep|>"#),
    ("gemma-4", r#"<|channel>thought<channel|><|tool_call>call:f{a:<|"|>x<|"|>,n:3}<tool_call|>"#),
    ("harmony", "analysis<|message|>Hm<|end|>commentary to=functions.f<|message|>{}"),
];

struct Model {
    tokenizer: Arc<Tokenizer>,
    formats: Vec<Arc<AnswerFormat>>,
}

static MODEL: LazyLock<Option<Model>> = LazyLock::new(|| {
    // GPT-2's alphabet: printable bytes stand for themselves, and the others follow from U+0100 on.
    let mut others = '\u{100}'..;
    let letter = |byte: u8| match byte {
        b'!'..=b'~' | 0xA1..=0xAC | 0xAE..=0xFF => Some(char::from(byte)),
        _ => others.next(),
    };
    let ordinary = (0..=u8::MAX).filter_map(letter).map(String::from).chain(["th".to_owned()]);

    let controls = CONTROL.map(|text| (text.to_owned(), TokenType::Control));
    let (tokens, token_types) = ordinary.map(|text| (text, TokenType::Normal)).chain(controls).unzip();
    let model = "gpt2".to_owned();
    let pre = "smollm".to_owned();
    let merges = vec!["t h".to_owned()];
    let tokenizer =
        Tokenizer::new(&Vocabulary { model, pre, tokens, token_types, merges, ..Vocabulary::default() })
            .ok()?;

    let format = |(name, _): &(&str, &str)| {
        let parsers = ParserOverrides { tool_calls: Some(name), reasoning: None };
        Some(Arc::clone(
            ChatTemplate::with_parsers("<think> <channel|>", &tokenizer, parsers).ok()?.answer_format(),
        ))
    };
    Some(Model { formats: CALLS.iter().map(format).collect::<Option<_>>()?, tokenizer: Arc::new(tokenizer) })
});

/// Parses an input, and returns the number of calls that a client would run.
///
/// # Panics
/// If the deltas are out of order, or such a call's arguments are not a JSON object.
pub fn exercise(input: &[u8]) -> Option<usize> {
    let Model { tokenizer, formats } = MODEL.as_ref()?;
    let ([format, flags], text) = input.split_first_chunk()?;
    let has = |bit: u8| flags >> bit & 1 == 1;
    let optional = json!({ "type": ["object", "string", "null"] });
    let properties = json!({ "a": { "type": "string" }, "n": { "type": "integer" }, "l": { "type": "array" }, "o": optional });
    let options = AnswerOptions {
        opening: [Opening::Turn, Opening::Reasoning, Opening::AfterReasoning, Opening::Text]
            [usize::from(flags & 3)],
        tools: [("f".to_owned(), json!({ "properties": properties }))].into(),
        parallel_calls: !has(2),
        schema: if has(3) {
            SchemaScope::Answer
        } else if has(4) {
            SchemaScope::Calls
        } else {
            SchemaScope::Nothing
        },
        is_call_list: has(3) && has(4),
        ..AnswerOptions::new(Arc::clone(&formats[usize::from(*format) % formats.len()]))
    };

    let encoding = EncodeOptions { add_special: false, parse_special: !has(5) };
    let tokens = tokenizer.encode(&String::from_utf8_lossy(text), encoding, &|_| true).ok()?;
    let mut text = Detokenizer::new(Arc::clone(tokenizer), &[], 0);
    let mut parser = AnswerParser::new(Arc::clone(tokenizer), Arc::new(options));
    let mut deltas = Vec::new();
    for token in tokens {
        deltas.extend(parser.push(token, &text.push(token).ok()?));
    }

    deltas.extend(parser.finish(&text.finish(), has(6)));
    let calls = calls_to_run(deltas);
    assert!(calls.len() <= 1 || !has(2), "several calls: {calls:?}");

    for json in &calls {
        assert!(
            json.starts_with('{') && serde_json::from_str::<IgnoredAny>(json).is_ok(),
            "invalid arguments: {json}"
        );
    }

    Some(calls.len())
}

fn calls_to_run(deltas: Vec<AnswerDelta>) -> Vec<String> {
    let mut calls = Vec::<String>::new();
    let mut is_open = false;
    for delta in deltas {
        let continues_call = matches!(delta, AnswerDelta::Arguments(_) | AnswerDelta::MalformedCall { .. });
        assert!(is_open || !continues_call, "{delta:?} outside a call");

        is_open = matches!(delta, AnswerDelta::Call { .. } | AnswerDelta::Arguments(_));
        match delta {
            AnswerDelta::Call { .. } => calls.push(String::new()),
            AnswerDelta::Arguments(json) => calls.last_mut().into_iter().for_each(|all| all.push_str(&json)),
            AnswerDelta::MalformedCall { .. } => drop(calls.pop()),
            AnswerDelta::Text(_) | AnswerDelta::Reasoning(_) => {}
        }
    }

    calls
}

/// Returns an answer with a call in each format.
pub fn seeds() -> Vec<Vec<u8>> {
    let seed = |(format, (name, call)): (u8, (&str, &str))| {
        let reasoning = if name == "harmony" { "" } else { "<think>Hm</think>" };
        [&[format, 0], reasoning.as_bytes(), call.as_bytes()].concat()
    };
    (0..).zip(CALLS).map(seed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_has_a_seed_with_a_call() {
        assert_eq!(ParserOverrides::tool_call_parsers().count(), CALLS.len());
        for seed in seeds() {
            assert!(exercise(&seed) > Some(0), "{}", String::from_utf8_lossy(&seed));
        }
    }
}
