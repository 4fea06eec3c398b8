//! A model's answer format, with its markers spelled in the model's vocabulary.
//!
//! Where the vocabulary has a control token for a marker, only that token counts: a model that writes the same characters
//! is writing about the marker.

use std::collections::{BTreeMap, VecDeque};

use helixflow_base::TokenId;

use super::ParserOverrides;
use super::formats::{
    CallFormat, DEEPSEEK_R1, DEEPSEEK_V3, FORMATS, HARMONY, JSON, KIMI_K2, Marker, REASONING,
};
use super::parser::Opening;
use crate::tokenizer::Tokenizer;

/// The smallest part of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symbol {
    Char(char),
    Control(TokenId),
}

/// A symbol, or a whole marker with its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lexeme {
    Char(char),
    Control(TokenId),
    /// A character of a control token's name. It belongs to the argument around it, and is never syntax.
    ControlChar(char),
    Marker(Marker, &'static str),
}

#[derive(Debug)]
struct SpelledMarker {
    marker: Marker,
    text: &'static str,
    symbols: Vec<Symbol>,
}

/// How a model writes reasoning and tool calls.
#[derive(Debug)]
pub struct AnswerFormat {
    pub(super) calls: &'static CallFormat,
    reasoning: Vec<(&'static str, &'static str)>,
    markers: Vec<SpelledMarker>,
    /// The marker with which the template begins calls; `None` if they usually have none.
    pub(crate) call_start: Option<&'static str>,
    /// Whether the template puts line breaks between the reasoning and its markers.
    pub(super) closes_reasoning_on_new_line: bool,
    control_names: BTreeMap<TokenId, String>,
    call_tokens: Vec<TokenId>,
}

impl AnswerFormat {
    /// Chooses the format that the options name, or else the one whose texts a chat template writes.
    pub(crate) fn detect(template_text: &str, tokenizer: &Tokenizer, parsers: ParserOverrides<'_>) -> Self {
        let has = |sign: &&str| template_text.contains(sign);
        let is_chosen = |parser: Option<&str>, name: &str, is_implied: bool| {
            parser.map_or(is_implied, |parser| parser == name)
        };

        let calls = FORMATS
            .iter()
            .find(|format| is_chosen(parsers.tool_calls, format.name, format.signs.iter().all(has)));
        let calls = calls.unwrap_or(&JSON);
        let reasoning = REASONING
            .iter()
            .filter(|(name, open, close)| is_chosen(parsers.reasoning, name, has(open) || has(close)));
        let reasoning: Vec<_> = reasoning.map(|(_, open, close)| (*open, *close)).collect();

        let controls = controls(tokenizer);
        let spell = |(marker, text)| SpelledMarker { marker, text, symbols: spell(text, &controls) };
        let mut markers: Vec<_> = calls.markers.iter().copied().map(spell).collect();
        for (open, close) in &reasoning {
            let late = spell((Marker::LateReasoningOpen, open));
            let is_unmistakable =
                open.starts_with("<|") || matches!(late.symbols.first(), Some(Symbol::Control(_)));
            markers.extend(is_unmistakable.then_some(late));
            markers.extend([(Marker::ReasoningOpen, *open), (Marker::ReasoningClose, *close)].map(spell));

            // Comes last, so that it matches only where no reasoning can end.
            markers.extend(is_unmistakable.then(|| spell((Marker::Ignored, close))));
        }

        let opens = calls
            .markers
            .iter()
            .filter(|(marker, _)| matches!(marker, Marker::SectionOpen | Marker::CallOpen));
        let call_start = opens.map(|(_, text)| *text).find(has).filter(|_| !calls.has_bare_calls);

        let lines = template_text.replace("\\n", "\n");
        let closes_reasoning_on_new_line = reasoning.last().is_some_and(|(open, close)| {
            lines.contains(&format!("{open}\n")) || lines.contains(&format!("\n{close}"))
        });

        let control_names = controls.iter().map(|(token, name)| (*token, (*name).to_owned())).collect();
        let call_tokens = call_tokens(&markers, tokenizer);
        Self {
            calls,
            reasoning,
            markers,
            call_start,
            closes_reasoning_on_new_line,
            control_names,
            call_tokens,
        }
    }

    /// Returns the tokens that begin a call and nothing else. A model that may not generate them answers in text.
    pub fn call_tokens(&self) -> &[TokenId] {
        &self.call_tokens
    }

    /// Returns the name of a control token, such as `<|im_start|>`.
    pub(super) fn control_name(&self, token: TokenId) -> &str {
        self.control_names.get(&token).map_or("", String::as_str)
    }

    /// Returns the name of the format of calls, such as `qwen-xml`.
    pub const fn name(&self) -> &'static str {
        self.calls.name
    }

    /// Whether the model writes a call as `{"name": …, "arguments": …}`.
    pub fn has_json_calls(&self) -> bool {
        self.calls.takes_envelopes()
    }

    pub(super) fn spellings(&self, marker: Marker) -> impl Iterator<Item = &[Symbol]> {
        self.markers
            .iter()
            .filter(move |spelled| spelled.marker == marker)
            .map(|spelled| &spelled.symbols[..])
    }

    /// Whether a text has a marker that begins calls.
    pub(crate) fn is_named_in(&self, text: &str) -> bool {
        let opens =
            |marker: &Marker| matches!(marker, Marker::SectionOpen | Marker::CallOpen | Marker::HeaderEnd);
        self.calls.markers.iter().any(|(marker, spelling)| opens(marker) && text.contains(spelling))
    }

    /// Returns a prompt without the markers of reasoning at its end.
    pub(crate) fn without_reasoning<'a>(&self, mut prompt: &'a str) -> &'a str {
        for (open, close) in &self.reasoning {
            prompt = prompt.trim_end().trim_end_matches(close).trim_end().trim_end_matches(open);
        }
        prompt.trim_end()
    }

    /// Returns the marker that ends reasoning; `None` if the model does not reason.
    pub(super) fn reasoning_end(&self) -> Option<&'static str> {
        if self.is_harmony() { Some("<|end|>") } else { self.reasoning.last().map(|(_, close)| *close) }
    }

    /// Whether an answer consists of messages with headers.
    pub(crate) fn is_harmony(&self) -> bool {
        self.calls.name == HARMONY
    }

    /// Whether the template lacks nothing but a description of the tools, as those of DeepSeek R1 and V3.1 do.
    pub(crate) fn needs_tool_descriptions(&self) -> bool {
        [DEEPSEEK_R1, DEEPSEEK_V3].contains(&self.calls.name)
    }

    /// Whether the id of a call contains the name of its tool.
    pub(crate) fn has_names_in_ids(&self) -> bool {
        self.calls.name == KIMI_K2
    }

    pub(super) fn has(&self, marker: Marker) -> bool {
        self.markers.iter().any(|spelled| spelled.marker == marker)
    }

    /// Returns the marker that would close the reasoning which a prompt has just opened.
    pub(crate) fn missing_close(&self, prompt: &str) -> Option<&'static str> {
        self.reasoning.iter().find(|(open, _)| prompt.trim_end().ends_with(open)).map(|(_, close)| *close)
    }

    /// Returns where the answer to a prompt begins.
    pub(crate) fn opening(&self, prompt: &str) -> Opening {
        if self.missing_close(prompt).is_some() {
            Opening::Reasoning
        } else if self.reasoning.iter().any(|(_, close)| prompt.trim_end().ends_with(close)) {
            Opening::AfterReasoning
        } else {
            Opening::Turn
        }
    }

    /// Returns where the answer begins if it continues this text of the assistant.
    pub(crate) fn opening_after(&self, prefill: &str) -> Opening {
        let is_open =
            |(open, close): &(&str, &str)| prefill.trim_start().starts_with(open) && !prefill.contains(close);
        if self.reasoning.iter().any(is_open) { Opening::Reasoning } else { Opening::Text }
    }

    /// Removes the next lexeme from `pending`. Returns `None` while more symbols could complete one of the `active` markers.
    pub(super) fn next(
        &self,
        pending: &mut VecDeque<Symbol>,
        active: &[Marker],
        at_end: bool,
    ) -> Option<Lexeme> {
        let first = *pending.front()?;
        let mut is_partial = false;
        for spelled in &self.markers {
            let SpelledMarker { marker, text, symbols } = spelled;
            if symbols.first() == Some(&first)
                && active.contains(marker)
                && symbols.iter().zip(&*pending).all(|(expected, found)| expected == found)
            {
                if pending.len() >= symbols.len() {
                    pending.drain(..symbols.len());
                    return Some(Lexeme::Marker(*marker, text));
                }
                is_partial = true;
            }
        }

        if is_partial && !at_end {
            return None;
        }

        pending.pop_front().map(|symbol| match symbol {
            Symbol::Char(character) => Lexeme::Char(character),
            Symbol::Control(token) => Lexeme::Control(token),
        })
    }

    /// Whether these symbols and a marker that opens reasoning agree as far as both go.
    pub(super) fn may_open_reasoning(&self, symbols: &[Symbol]) -> bool {
        let mut opens = self.markers.iter().filter(|spelled| spelled.marker == Marker::ReasoningOpen);
        opens.any(|open| open.symbols.iter().zip(symbols).all(|(expected, found)| expected == found))
    }
}

/// Returns the tokens that are a whole marker for the beginning of calls, and the control tokens with which only such markers begin.
fn call_tokens(markers: &[SpelledMarker], tokenizer: &Tokenizer) -> Vec<TokenId> {
    let openings: Vec<&SpelledMarker> = markers
        .iter()
        .filter(|spelled| matches!(spelled.marker, Marker::SectionOpen | Marker::CallOpen))
        .collect();

    // Kimi K3 begins its reasoning and its text with the same control token as its calls.
    let begins_other_part = |symbol: &Symbol| {
        let mut others = markers
            .iter()
            .filter(|spelled| matches!(spelled.marker, Marker::ReasoningOpen | Marker::Ignored));
        others.any(|spelled| spelled.symbols.first() == Some(symbol))
    };

    let begins_call = |(token, text): &(TokenId, &String)| {
        let symbol = Symbol::Control(*token);
        let opens =
            |opening: &&SpelledMarker| opening.text == *text || opening.symbols.first() == Some(&symbol);
        openings.iter().any(opens) && !begins_other_part(&symbol)
    };
    (0..).map(TokenId).zip(&tokenizer.texts).filter(begins_call).map(|(token, _)| token).collect()
}

/// Returns the control tokens of a vocabulary.
pub(super) fn controls(tokenizer: &Tokenizer) -> Vec<(TokenId, &str)> {
    let is_control = |(id, text): &(TokenId, &str)| {
        text.len() > 1 && tokenizer.token_bytes(*id).is_ok_and(<[u8]>::is_empty)
    };
    (0..).map(TokenId).zip(tokenizer.texts.iter().map(String::as_str)).filter(is_control).collect()
}

pub(super) fn spell(mut text: &str, controls: &[(TokenId, &str)]) -> Vec<Symbol> {
    let controls: Vec<_> = controls.iter().filter(|(_, control)| text.contains(control)).collect();
    let mut symbols = Vec::new();
    while let Some(first) = text.chars().next() {
        let control = controls.iter().filter(|(_, control)| text.starts_with(control));
        let (symbol, length) = match control.max_by_key(|(_, control)| control.len()) {
            Some((id, control)) => (Symbol::Control(*id), control.len()),
            None => (Symbol::Char(first), first.len_utf8()),
        };
        symbols.push(symbol);
        text = &text[length..];
    }

    symbols
}
