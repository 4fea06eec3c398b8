//! How each model family writes an answer, and a model that writes it.

use std::sync::Arc;

use helixflow_base::TokenId;
use helixflow_text::{
    AnswerDelta, AnswerOptions, AnswerParser, ChatTemplate, TextDelta, TokenType, Tokenizer,
};
use serde_json::{Map, Value, json};

use crate::support::{byte_level, tokenizer};

/// The markers that published vocabularies have as control tokens.
#[rustfmt::skip]
const CONTROL: [&str; 30] = [
    "[TOOL_CALLS]", "[ARGS]", "[CALL_ID]", "[THINK]", "[/THINK]", "<|python_tag|>", "<|channel|>", "<|message|>", "<|constrain|>",
    "<|end|>", "<|start|>", "<|tool_call>", "<tool_call|>", "<|\"|>", "<|channel>", "<channel|>", "<|open|>", "<|close|>", "<|sep|>",
    "<|tool_call_begin|>", "<|tool_call_argument_begin|>", "<|tool_call_end|>", "<|tool_calls_section_begin|>",
    "<|tool_calls_section_end|>", "｜DSML｜", "<｜tool▁sep｜>", "<｜tool▁call▁begin｜>", "<｜tool▁call▁end｜>", "]<]minimax[>[",
    "<|return|>",
];

/// Tokens that span the beginning or the end of a call. No merge leads to them, so only sampling does.
const SPANNING: [&str; 9] = ["=plan", "=other", ">Ċ", ">x", "\"plan", "{\"", "{'", "}}Ċ", "(x"];

type Arguments = Map<String, Value>;

pub(crate) struct Family {
    pub(crate) name: &'static str,
    /// The texts around reasoning, around text, and around all calls.
    frames: [(&'static str, &'static str); 3],
    between_calls: &'static str,
    call: fn(&str, &Arguments) -> String,
}

fn unquoted(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn each(arguments: &Arguments, write: fn(&str, &Value, String) -> String) -> String {
    arguments.iter().map(|(key, value)| write(key, value, unquoted(value))).collect()
}

fn gemma(value: &Value) -> String {
    match value {
        Value::String(text) => format!("<|\"|>{text}<|\"|>"),
        Value::Array(items) => format!("[{}]", items.iter().map(gemma).collect::<Vec<_>>().join(",")),
        Value::Object(members) => {
            let members: Vec<_> =
                members.iter().map(|(key, value)| format!("{key}:{}", gemma(value))).collect();
            format!("{{{}}}", members.join(","))
        }
        other => other.to_string(),
    }
}

fn elements(value: &Value) -> String {
    let element =
        |name: &str, value| format!("]<]minimax[>[<{name}>{}]<]minimax[>[</{name}>", elements(value));
    match value {
        Value::Array(items) => items.iter().map(|item| element("item", item)).collect(),
        Value::Object(members) => members.iter().map(|(key, value)| element(key, value)).collect(),
        other => unquoted(other),
    }
}

const THINK: (&str, &str) = ("<think>\n", "\n</think>\n\n");
const NOTHING: (&str, &str) = ("", "");

const fn family(
    name: &'static str,
    calls: (&'static str, &'static str),
    between_calls: &'static str,
    call: fn(&str, &Arguments) -> String,
) -> Family {
    Family { name, frames: [THINK, NOTHING, calls], between_calls, call }
}

#[rustfmt::skip]
pub(crate) const FAMILIES: [Family; 19] = [
    family("json", ("\n", ""), "\n", |name, arguments| format!("<tool_call>\n{:#}\n</tool_call>", json!({ "name": name, "arguments": arguments }))),
    family("json", ("[TOOL_CALLS][", "]"), ", ", |name, arguments| json!({ "arguments": arguments, "name": name, "id": 7 }).to_string()),
    family("llama", ("<|python_tag|>", ""), "; ", |name, arguments| json!({ "type": "function", "name": name, "parameters": arguments }).to_string()),
    family("qwen-xml", ("\n\n", ""), "\n", |name, arguments| {
        let arguments = each(arguments, |key, _, text| format!("<parameter={key}>\n{text}\n</parameter>\n"));
        format!("<tool_call>\n<function={name}>\n{arguments}</function>\n</tool_call>")
    }),
    family("seed", ("<seed:tool_call>\n", "\n</seed:tool_call>"), "\n", |name, arguments| {
        format!("<function={name}>\n{}</function>", each(arguments, |key, _, text| format!("<parameter={key}>{text}</parameter>\n")))
    }),
    family("glm", NOTHING, "\n", |name, arguments| {
        let arguments = each(arguments, |key, _, text| format!("<arg_key>{key}</arg_key>\n<arg_value>{text}</arg_value>\n"));
        format!("<tool_call>{name}\n{arguments}</tool_call>")
    }),
    Family { frames: [("[THINK]", "[/THINK]"), NOTHING, NOTHING], ..family("mistral", NOTHING, "", |name, arguments| format!("[TOOL_CALLS]{name}[ARGS]{}", json!(arguments))) },
    family("mistral", NOTHING, "", |name, arguments| format!("[TOOL_CALLS]{name}[CALL_ID]abc123def[ARGS]{}", json!(arguments))),
    family("deepseek-r1", ("<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>"), "\n", |name, arguments| {
        format!("<｜tool▁call▁begin｜>function<｜tool▁sep｜>{name}\n```json\n{}\n```<｜tool▁call▁end｜>", json!(arguments))
    }),
    family("deepseek-v3.1", ("<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>"), "", |name, arguments| {
        format!("<｜tool▁call▁begin｜>{name}<｜tool▁sep｜>{}<｜tool▁call▁end｜>", json!(arguments))
    }),
    family("deepseek-dsml", ("\n\n<｜DSML｜tool_calls>\n", "\n</｜DSML｜tool_calls>"), "\n", |name, arguments| {
        let arguments = each(arguments, |key, value, text| {
            format!("<｜DSML｜parameter name=\"{key}\" string=\"{}\">{text}</｜DSML｜parameter>\n", value.is_string())
        });
        format!("<｜DSML｜invoke name=\"{name}\">\n{arguments}</｜DSML｜invoke>")
    }),
    family("deepseek-dsml", ("\n\n<｜DSML｜ calls>\n", "\n</｜DSML｜ calls>"), "\n", |name, arguments| {
        let arguments = each(arguments, |key, value, text| {
            format!("<｜DSML｜ parameter name=\"{key}\" string=\"{}\">{text}</｜DSML｜ parameter>\n", value.is_string())
        });
        format!("<｜DSML｜ invoke name=\"{name}\">\n{arguments}</｜DSML｜ invoke>")
    }),
    family("python", ("<|tool_call_start|>[", "]<|tool_call_end|>"), ", ", |name, arguments| {
        format!("{name}({})", each(arguments, |key, value, _| format!("{key}={value}, ")).trim_end_matches(", "))
    }),
    family("kimi-k2", ("<|tool_calls_section_begin|>", "<|tool_calls_section_end|>"), "", |name, arguments| {
        format!("<|tool_call_begin|>functions.{name}:0<|tool_call_argument_begin|>{}<|tool_call_end|>", json!(arguments))
    }),
    Family {
        frames: [
            ("<|open|>think<|sep|>", "<|close|>think<|sep|>"), ("<|open|>response<|sep|>", "<|close|>response<|sep|>"),
            ("<|open|>tools<|sep|>", "<|close|>tools<|sep|><|close|>message<|sep|>"),
        ],
        ..family("kimi-k3", NOTHING, "", |name, arguments| {
            let arguments = each(arguments, |key, value, text| {
                let kind = if value.is_string() { "string" } else { "object" };
                format!("<|open|>argument key=\"{key}\" type=\"{kind}\"<|sep|>{text}<|close|>argument<|sep|>")
            });
            format!("<|open|>call tool=\"{name}\" index=\"1\"<|sep|>{arguments}<|close|>call<|sep|>")
        })
    },
    family("minimax-m2", ("\n<minimax:tool_call>\n", "\n</minimax:tool_call>"), "\n", |name, arguments| {
        format!("<invoke name=\"{name}\">\n{}</invoke>", each(arguments, |key, _, text| format!("<parameter name=\"{key}\">{text}</parameter>\n")))
    }),
    family("minimax-m3", ("]<]minimax[>[<tool_call>\n", "\n]<]minimax[>[</tool_call>"), "\n", |name, arguments| {
        format!("]<]minimax[>[<invoke name=\"{name}\">{}]<]minimax[>[</invoke>", elements(&json!(arguments)))
    }),
    Family {
        frames: [("<|channel>thought\n", "\n<channel|>"), NOTHING, NOTHING],
        ..family("gemma-4", NOTHING, "", |name, arguments| format!("<|tool_call>call:{name}{}<tool_call|>", gemma(&json!(arguments))))
    },
    Family {
        frames: [("<|channel|>analysis<|message|>", "<|end|><|start|>assistant"), ("<|channel|>final<|message|>", "<|end|><|start|>assistant"), NOTHING],
        ..family("harmony", NOTHING, "<|end|><|start|>assistant", |name, arguments| {
            format!("<|channel|>commentary to=functions.{name} <|constrain|>json<|message|>{}", json!(arguments))
        })
    },
];

/// The content of an answer.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Answer {
    pub(crate) reasoning: String,
    pub(crate) text: String,
    pub(crate) calls: Vec<(String, Value)>,
}

impl Answer {
    /// Adds deltas up as a whole response does. Panics if the arguments of a call that counts are not JSON.
    pub(crate) fn of(deltas: Vec<AnswerDelta>) -> Self {
        let mut answer = Self::default();
        let mut calls = Vec::<(String, String)>::new();
        for delta in deltas {
            match delta {
                AnswerDelta::Text(text) => answer.text.push_str(&text),
                AnswerDelta::Reasoning(text) => answer.reasoning.push_str(&text),
                AnswerDelta::Call { name, .. } => calls.push((name, String::new())),
                AnswerDelta::Arguments(text) => calls.last_mut().unwrap().1.push_str(&text),
                AnswerDelta::MalformedCall { source } => {
                    calls.pop().unwrap();
                    answer.text.push_str(&source);
                }
            }
        }

        answer.calls = calls.into_iter().map(|(name, json)| (name, json.parse().expect(&json))).collect();
        answer
    }
}

impl Family {
    pub(crate) fn named(name: &str) -> &'static Self {
        FAMILIES.iter().find(|family| family.name == name).unwrap()
    }

    pub(crate) fn write(&self, answer: &Answer) -> String {
        let calls: Vec<_> =
            answer.calls.iter().map(|(name, json)| (self.call)(name, json.as_object().unwrap())).collect();
        let parts = [answer.reasoning.clone(), answer.text.clone(), calls.join(self.between_calls)];
        let parts = parts.iter().zip(self.frames).filter(|(part, _)| !part.is_empty());
        parts.map(|(part, (open, close))| format!("{open}{part}{close}")).collect()
    }

    /// Returns a model whose chat template writes this family's markers.
    pub(crate) fn model(&self, has_control_tokens: bool) -> Model {
        let mut vocabulary = byte_level("smollm");
        vocabulary.tokens[..3].clone_from_slice(&["<bos>", "<eos>", "<pad>"].map(str::to_owned));
        vocabulary
            .tokens
            .extend(CONTROL.iter().filter(|_| has_control_tokens).map(|text| (*text).to_owned()));

        vocabulary.token_types.resize(vocabulary.tokens.len(), TokenType::Control);
        vocabulary.tokens.extend(SPANNING.map(str::to_owned));
        vocabulary.token_types.resize(vocabulary.tokens.len(), TokenType::Normal);

        let tokenizer = tokenizer(&vocabulary);
        let calls = vec![("f".to_owned(), json!({ "a": 1 }))];
        let sample = self.write(&Answer { reasoning: "r".to_owned(), text: "t".to_owned(), calls });
        let role = if self.name == "llama" { "<|start_header_id|>ipython" } else { "tool" };
        let template =
            ChatTemplate::new(&format!("{{% raw %}}{sample}{role}{{% endraw %}}"), &tokenizer).unwrap();
        assert_eq!(template.answer_format().name(), self.name);

        let is_control = |(_, text): &(u32, String)| CONTROL.contains(&text.as_str());
        let controls = (0..).zip(vocabulary.tokens).filter(is_control).map(|(id, text)| (TokenId(id), text));
        Model { tokenizer, template, controls: controls.collect() }
    }
}

pub(crate) struct Model {
    pub(crate) tokenizer: Arc<Tokenizer>,
    template: ChatTemplate,
    controls: Vec<(TokenId, String)>,
}

impl Model {
    /// Returns the model with these parsers in place of those that its template implies.
    pub(crate) fn with_parsers(self, tool_calls: &str, reasoning: &str) -> Self {
        let parsers =
            helixflow_text::ParserOverrides { tool_calls: Some(tool_calls), reasoning: Some(reasoning) };
        let source = "<think></think><tool_call><arg_key>";
        Self { template: ChatTemplate::with_parsers(source, &self.tokenizer, parsers).unwrap(), ..self }
    }

    pub(crate) fn options(&self, tools: impl IntoIterator<Item = (String, Value)>) -> AnswerOptions {
        AnswerOptions {
            tools: tools.into_iter().collect(),
            ..AnswerOptions::new(Arc::clone(self.template.answer_format()))
        }
    }

    /// Returns the deltas of each token, and those of the end. The tokens that are not control tokens have these lengths, in turns.
    pub(crate) fn stream(
        &self,
        options: AnswerOptions,
        text: &str,
        lengths: &[usize],
    ) -> Vec<Vec<AnswerDelta>> {
        self.stream_until(options, text, lengths, false)
    }

    /// Reads an answer that a limit has ended.
    pub(crate) fn read_cut(&self, options: AnswerOptions, text: &str) -> Answer {
        Answer::of(self.stream_until(options, text, &[3], true).concat())
    }

    fn stream_until(
        &self,
        options: AnswerOptions,
        mut text: &str,
        lengths: &[usize],
        is_cut: bool,
    ) -> Vec<Vec<AnswerDelta>> {
        const ORDINARY: TokenId = TokenId(100);

        let mut parser = AnswerParser::new(Arc::clone(&self.tokenizer), Arc::new(options));
        let control = |text: &str| self.controls.iter().find(|(_, control)| text.starts_with(control));
        let mut deltas = Vec::new();
        let mut offset = 0;
        let mut lengths = lengths.iter().cycle();
        while !text.is_empty() {
            let (token, piece, length) = control(text).map_or_else(
                || {
                    let limit = *lengths.next().unwrap();
                    let mut ends = text.char_indices().map(|(end, _)| end).skip(1);
                    let end = ends
                        .find(|end| *end >= limit || control(&text[*end..]).is_some())
                        .unwrap_or(text.len());
                    (ORDINARY, &text[..end], end)
                },
                |(token, control)| (*token, "", control.len()),
            );

            deltas.push(
                parser.push(token, &TextDelta { text: piece.to_owned(), offset, ..TextDelta::default() }),
            );
            text = &text[length..];
            offset += piece.len();
        }

        deltas.push(parser.finish(&TextDelta { offset, ..TextDelta::default() }, is_cut));
        deltas
    }

    pub(crate) fn read(&self, options: AnswerOptions, text: &str, lengths: &[usize]) -> Answer {
        Answer::of(self.stream(options, text, lengths).concat())
    }
}
