//! How each model family writes reasoning and tool calls.

use Marker::{
    CallClose, CallOpen, Element, HeaderEnd, Ignored, KeyClose, KeyOpen, MessageEnd, NameEnd, Quote,
    SectionClose, SectionOpen, ValueClose, ValueOpen,
};

/// The meaning of a piece of syntax.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Marker {
    ReasoningOpen,
    /// A `ReasoningOpen` with a control token, or that looks like one. No text is mistaken for it, so it also counts in the middle of an answer.
    LateReasoningOpen,
    ReasoningClose,
    /// Surrounds calls. Models sometimes leave it out.
    SectionOpen,
    SectionClose,
    CallOpen,
    NameEnd,
    CallClose,
    KeyOpen,
    KeyClose,
    /// Ends the attributes that follow a key.
    ValueOpen,
    ValueClose,
    /// Surrounds a string that has no escapes.
    Quote,
    /// Begins the tag of an XML element.
    Element,
    /// Ends the header of a Harmony message.
    HeaderEnd,
    MessageEnd,
    Ignored,
}

/// The syntax of the arguments that follow a tool's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ArgumentSyntax {
    /// Name and arguments are members of one JSON object.
    Envelope,
    Json,
    Tags,
    /// Tags with each value on lines of its own.
    TagLines,
    Elements,
    /// Keyword arguments in parentheses, in a list of calls.
    Python,
}

/// The format of tool calls.
#[derive(Debug)]
pub(super) struct CallFormat {
    pub(super) name: &'static str,
    /// A chat template has this format if it writes all of these texts.
    pub(super) signs: &'static [&'static str],
    pub(super) markers: &'static [(Marker, &'static str)],
    /// May stand before a tool's name.
    pub(super) name_prefix: &'static str,
    /// Regular expression for the text between a tool's name and the marker that ends it. NULs surround a control token.
    pub(super) name_suffix: &'static str,
    /// Regular expressions for the attribute that declares a string, and for those of other values.
    pub(super) type_attributes: Option<[&'static str; 2]>,
    pub(super) arguments: ArgumentSyntax,
    /// Whether calls usually have no marker. The other formats accept such calls too, because small models forget their markers.
    pub(super) has_bare_calls: bool,
}

impl CallFormat {
    /// Whether `{"name": …, "arguments": …}` is the family's own format.
    pub(super) fn takes_envelopes(&self) -> bool {
        self.arguments == ArgumentSyntax::Envelope
            || (self.arguments == ArgumentSyntax::Json && self.has_bare_calls)
    }

    const fn after_name(self, name_suffix: &'static str) -> Self {
        Self { name_suffix, ..self }
    }

    const fn with_types(self, string: &'static str, others: &'static str) -> Self {
        Self { type_attributes: Some([string, others]), ..self }
    }
}

const fn format(
    name: &'static str,
    signs: &'static [&'static str],
    arguments: ArgumentSyntax,
    markers: &'static [(Marker, &'static str)],
) -> CallFormat {
    CallFormat {
        name,
        signs,
        markers,
        name_prefix: "",
        name_suffix: "",
        type_attributes: None,
        arguments,
        has_bare_calls: false,
    }
}

pub(super) const HARMONY: &str = "harmony";
pub(super) const DEEPSEEK_R1: &str = "deepseek-r1";
pub(super) const DEEPSEEK_V3: &str = "deepseek-v3.1";
pub(super) const KIMI_K2: &str = "kimi-k2";

/// Recipients of a Harmony message that are not tools.
pub(super) const PERSONS: [&str; 4] = ["all", "assistant", "self", "user"];
/// Prefix of the recipient in a Harmony header.
pub(super) const RECIPIENT: &str = "to=";

/// The name of each reasoning parser, and its markers. A template has each pair of which it writes one.
pub(super) const REASONING: [(&str, &str, &str); 6] = [
    ("think", "<think>", "</think>"),
    ("mistral", "[THINK]", "[/THINK]"),
    ("gemma-4", "<|channel>thought", "<channel|>"),
    ("kimi-k3", "<|open|>think<|sep|>", "<|close|>think<|sep|>"),
    ("minimax-m3", "<mm:think>", "</mm:think>"),
    ("seed", "<seed:think>", "</seed:think>"),
];

/// Qwen 2.5 and 3, Hermes, Mistral Nemo, Granite, Nemotron Nano 2, MiniMax M1, and the first guess for any other template.
#[rustfmt::skip]
pub(super) static JSON: CallFormat = format("json", &[], ArgumentSyntax::Envelope, &[
    (CallOpen, "<tool_call>"), (CallClose, "</tool_call>"), (CallOpen, "<tool_calls>"), (CallClose, "</tool_calls>"),
    (CallOpen, "<TOOLCALL>"), (CallClose, "</TOOLCALL>"),
    (CallOpen, "[TOOL_CALLS]"), (CallOpen, "<|python_tag|>"), (CallOpen, "<|tool_call|>"), (CallOpen, "<|function_call|>"),
]);

/// The first format whose signs match applies.
#[rustfmt::skip]
pub(super) static FORMATS: [CallFormat; 15] = [
    CallFormat { name_prefix: "functions.", ..format(HARMONY, &["<|channel|>", "<|message|>"], ArgumentSyntax::Json, &[
        (HeaderEnd, "<|message|>"), (MessageEnd, "<|end|>"), (MessageEnd, "<|call|>"), (MessageEnd, "<|return|>"),
    ])}.after_name(r"( ?\x00?<\|channel\|>\x00?(commentary|analysis))?(( ?\x00?<\|constrain\|>\x00? ?| )(json|code))? ?"),
    CallFormat { name_prefix: "call:", ..format("gemma-4", &["<|tool_call>"], ArgumentSyntax::Json, &[
        (CallOpen, "<|tool_call>"), (NameEnd, "{"), (Quote, "<|\"|>"), (CallClose, "<tool_call|>"),
    ])},
    format("kimi-k3", &["<|open|>call tool="], ArgumentSyntax::Tags, &[
        (SectionOpen, "<|open|>tools<|sep|>"), (SectionClose, "<|close|>tools<|sep|>"),
        (CallOpen, "<|open|>call tool=\""), (NameEnd, "<|sep|>"), (CallClose, "<|close|>call<|sep|>"),
        (KeyOpen, "<|open|>argument key=\""), (KeyClose, "\""), (ValueOpen, "<|sep|>"), (ValueClose, "<|close|>argument<|sep|>"),
        (Ignored, "<|open|>response<|sep|>"), (Ignored, "<|close|>response<|sep|>"), (Ignored, "<|close|>message<|sep|>"),
    ]).after_name(r#""( index="[0-9]{1,4}")?"#).with_types(r#" type="string""#, r#" type="(number|integer|boolean|null|array|object)""#),
    CallFormat { name_prefix: "functions.", ..format(KIMI_K2, &["<|tool_call_argument_begin|>"], ArgumentSyntax::Json, &[
        (SectionOpen, "<|tool_calls_section_begin|>"), (SectionClose, "<|tool_calls_section_end|>"),
        (CallOpen, "<|tool_call_begin|>"), (NameEnd, "<|tool_call_argument_begin|>"), (CallClose, "<|tool_call_end|>"),
    ])}.after_name("(:[0-9]{1,6})? ?"),
    format("deepseek-dsml", &["｜DSML｜"], ArgumentSyntax::Tags, &[
        (SectionOpen, "<｜DSML｜function_calls>"), (SectionClose, "</｜DSML｜function_calls>"),
        (SectionOpen, "<｜DSML｜tool_calls>"), (SectionClose, "</｜DSML｜tool_calls>"),
        (CallOpen, "<｜DSML｜invoke name=\""), (NameEnd, ">"), (CallClose, "</｜DSML｜invoke>"),
        (KeyOpen, "<｜DSML｜parameter name=\""), (KeyClose, "\""), (ValueOpen, ">"), (ValueClose, "</｜DSML｜parameter>"),
        // V4.1 writes a space in each tag.
        (SectionOpen, "<｜DSML｜ calls>"), (SectionClose, "</｜DSML｜ calls>"),
        (SectionOpen, "<｜DSML｜ tool_calls>"), (SectionClose, "</｜DSML｜ tool_calls>"),
        (CallOpen, "<｜DSML｜ invoke name=\""), (CallClose, "</｜DSML｜ invoke>"),
        (KeyOpen, "<｜DSML｜ parameter name=\""), (ValueClose, "</｜DSML｜ parameter>"),
    ]).after_name("\"").with_types(r#" string="true""#, r#" string="false""#),
    format(DEEPSEEK_R1, &["<｜tool▁sep｜>", "```json"], ArgumentSyntax::Json, &[
        (SectionOpen, "<｜tool▁calls▁begin｜>"), (SectionClose, "<｜tool▁calls▁end｜>"),
        (CallOpen, "<｜tool▁call▁begin｜>function<｜tool▁sep｜>"), (NameEnd, "```json"), (CallClose, "```<｜tool▁call▁end｜>"),
    ]).after_name(r"\n?"),
    format(DEEPSEEK_V3, &["<｜tool▁sep｜>"], ArgumentSyntax::Json, &[
        (SectionOpen, "<｜tool▁calls▁begin｜>"), (SectionClose, "<｜tool▁calls▁end｜>"),
        (CallOpen, "<｜tool▁call▁begin｜>"), (NameEnd, "<｜tool▁sep｜>"), (CallClose, "<｜tool▁call▁end｜>"),
    ]),
    format("minimax-m3", &["]<]minimax[>["], ArgumentSyntax::Elements, &[
        (SectionOpen, "]<]minimax[>[<tool_call>"), (SectionClose, "]<]minimax[>[</tool_call>"),
        (CallOpen, "]<]minimax[>[<invoke name=\""), (NameEnd, ">"), (Element, "]<]minimax[>[<"),
    ]).after_name("\""),
    format("minimax-m2", &["<minimax:tool_call>"], ArgumentSyntax::Tags, &[
        (SectionOpen, "<minimax:tool_call>"), (SectionClose, "</minimax:tool_call>"),
        (CallOpen, "<invoke name=\""), (NameEnd, ">"), (CallClose, "</invoke>"),
        (KeyOpen, "<parameter name=\""), (KeyClose, "\">"), (ValueClose, "</parameter>"),
    ]).after_name("\""),
    format("seed", &["<seed:tool_call>"], ArgumentSyntax::Tags, &[
        (SectionOpen, "<seed:tool_call>"), (SectionClose, "</seed:tool_call>"),
        (CallOpen, "<function="), (NameEnd, ">"), (CallClose, "</function>"),
        (KeyOpen, "<parameter="), (KeyClose, ">"), (ValueClose, "</parameter>"),
    ]),
    format("qwen-xml", &["<function=", "<parameter="], ArgumentSyntax::TagLines, &[
        (SectionOpen, "<tool_call>"), (SectionClose, "</tool_call>"),
        (CallOpen, "<function="), (NameEnd, ">"), (CallClose, "</function>"),
        (KeyOpen, "<parameter="), (KeyClose, ">"), (ValueClose, "</parameter>"),
    ]),
    format("glm", &["<arg_key>"], ArgumentSyntax::Tags, &[
        (CallOpen, "<tool_call>"), (CallClose, "</tool_call>"),
        (KeyOpen, "<arg_key>"), (KeyClose, "</arg_key>"), (ValueOpen, "<arg_value>"), (ValueClose, "</arg_value>"),
    ]),
    format("mistral", &["[TOOL_CALLS]", "[ARGS]"], ArgumentSyntax::Json, &[(CallOpen, "[TOOL_CALLS]"), (NameEnd, "[ARGS]")])
        .after_name(r"(\x00?\[CALL_ID\]\x00?[a-zA-Z0-9]{1,32})?"),
    CallFormat { has_bare_calls: true, ..format("python", &["<|tool_call_start|>"], ArgumentSyntax::Python, &[
        (SectionOpen, "<|tool_call_start|>"), (SectionClose, "<|tool_call_end|>"), (NameEnd, "("),
        (SectionOpen, "<|python_start|>"), (SectionClose, "<|python_end|>"), (SectionOpen, "<|python_tag|>"),
    ])},
    CallFormat { has_bare_calls: true, ..format("llama", &["ipython", "header_"], ArgumentSyntax::Json, &[
        (CallOpen, "<|python_tag|>"), (CallOpen, "<function="), (NameEnd, ">"), (CallClose, "</function>"),
        (CallOpen, "<tool_call>"), (CallClose, "</tool_call>"),
    ])},
];

/// The parsers that replace those which a chat template implies.
#[derive(Clone, Copy, Debug, Default)]
pub struct ParserOverrides<'a> {
    /// The format of tool calls: one of [`Self::tool_call_parsers`].
    pub tool_calls: Option<&'a str>,
    /// The markers around reasoning: one of [`Self::reasoning_parsers`].
    pub reasoning: Option<&'a str>,
}

impl ParserOverrides<'_> {
    /// Returns the names of the formats of tool calls.
    pub fn tool_call_parsers() -> impl Iterator<Item = &'static str> {
        FORMATS.iter().map(|format| format.name).chain([JSON.name])
    }

    /// Returns the names of the markers around reasoning.
    pub fn reasoning_parsers() -> impl Iterator<Item = &'static str> {
        REASONING.iter().map(|(name, ..)| *name).chain(["none"])
    }
}
