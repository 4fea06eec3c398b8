//! Reads arguments that have one tag each, such as `<parameter=KEY>VALUE</parameter>`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::formats::Marker;
use super::json::{Progress, push_string};
use super::markers::Lexeme;
use super::typed_value::{TypedValue, Types};

/// The longest key, and the longest list of attributes.
pub(super) const MAX_TAG_BYTES: usize = 1024;

#[derive(Clone, Debug)]
enum State {
    Start,
    Key(String),
    Attributes {
        key: String,
        attributes: String,
    },
    Value(ValueText),
    /// Values have no escapes, so a tag ends one only if the right syntax follows. Otherwise the tag and `held` belong to the value.
    AfterTag {
        value: ValueText,
        marker: Marker,
        tag: &'static str,
        held: String,
    },
}

/// A value without the line breaks that separate it from its tags.
#[derive(Clone, Debug, Default)]
struct ValueText {
    value: TypedValue,
    has_own_lines: bool,
    is_begun: bool,
    holds_line_break: bool,
}

impl ValueText {
    fn push(&mut self, character: char, out: &mut String) -> Progress {
        let is_first = !std::mem::replace(&mut self.is_begun, true);
        self.release_line_break(out);
        if character != '\n' {
            return self.value.push(character, out);
        }

        self.holds_line_break = !(is_first && self.has_own_lines);
        Progress::More
    }

    fn release_line_break(&mut self, out: &mut String) {
        if std::mem::take(&mut self.holds_line_break) {
            self.value.push('\n', out);
        }
    }

    fn push_text(&mut self, text: &str, out: &mut String) -> Progress {
        let is_valid = text.chars().all(|character| self.push(character, out) != Progress::Invalid);
        if is_valid { Progress::More } else { Progress::Invalid }
    }
}

#[derive(Clone, Debug)]
pub(super) struct TagReader {
    state: State,
    has_attributes: bool,
    has_own_lines: bool,
    keys: BTreeSet<String>,
}

impl TagReader {
    pub(super) const fn new(has_attributes: bool, has_own_lines: bool) -> Self {
        Self { state: State::Start, has_attributes, has_own_lines, keys: BTreeSet::new() }
    }

    pub(super) const fn markers(&self) -> &'static [Marker] {
        match self.state {
            State::Start => &[Marker::KeyOpen, Marker::CallClose, Marker::SectionClose],
            State::Key(_) => &[Marker::KeyClose],
            State::Attributes { .. } => &[Marker::ValueOpen],
            State::Value(_) => &[Marker::ValueClose, Marker::KeyOpen, Marker::CallClose],
            State::AfterTag { marker: Marker::KeyOpen, .. } => {
                &[Marker::KeyClose, Marker::ValueClose, Marker::KeyOpen, Marker::CallClose]
            }
            State::AfterTag { .. } => &[
                Marker::ValueClose,
                Marker::KeyOpen,
                Marker::CallClose,
                Marker::SectionClose,
                Marker::CallOpen,
            ],
        }
    }

    /// `schema` returns the schema of the tool's arguments.
    pub(super) fn push<'a>(
        &mut self,
        lexeme: Lexeme,
        schema: impl Fn() -> &'a Value,
        out: &mut String,
    ) -> Progress {
        match (&mut self.state, lexeme) {
            (_, Lexeme::Control) => {}
            (State::Start, Lexeme::Char(character)) if character.is_whitespace() => {}
            (State::Start, Lexeme::Marker(Marker::KeyOpen, _)) => self.state = State::Key(String::new()),
            (State::Start, Lexeme::Marker(..)) => return self.close(out),
            (State::AfterTag { .. }, _) => return self.push_after_tag(lexeme, schema, out),
            (State::Key(text) | State::Attributes { attributes: text, .. }, Lexeme::Char(character))
                if text.len() < MAX_TAG_BYTES =>
            {
                text.push(character);
            }
            (State::Key(key), Lexeme::Marker(..)) if self.has_attributes => {
                self.state = State::Attributes { key: std::mem::take(key), attributes: String::new() };
            }
            (State::Key(key), Lexeme::Marker(..)) => {
                let key = std::mem::take(key);
                self.begin_value(key.trim(), Types::at(schema(), [key.trim()]), out);
            }
            (State::Attributes { key, attributes }, Lexeme::Marker(..)) => {
                let key = std::mem::take(key);
                let declared = declared_types(attributes);
                self.begin_value(
                    key.trim(),
                    declared.unwrap_or_else(|| Types::at(schema(), [key.trim()])),
                    out,
                );
            }
            (State::Value(value), Lexeme::Char(character)) => return value.push(character, out),
            (
                State::Value(value),
                Lexeme::Marker(marker @ (Marker::ValueClose | Marker::KeyOpen | Marker::CallClose), tag),
            ) => {
                if marker == Marker::ValueClose && !self.has_own_lines {
                    value.release_line_break(out);
                }
                self.state =
                    State::AfterTag { value: std::mem::take(value), marker, tag, held: String::new() };
            }
            (State::Value(value), Lexeme::Marker(_, text)) => return value.push_text(text, out),
            (State::Start | State::Key(_) | State::Attributes { .. }, Lexeme::Char(_)) => {
                return Progress::Invalid;
            }
        }

        Progress::More
    }

    /// A value whose closing tag is missing ends at another argument of the tool, or where both the call and its section end.
    fn push_after_tag<'a>(
        &mut self,
        lexeme: Lexeme,
        schema: impl Fn() -> &'a Value,
        out: &mut String,
    ) -> Progress {
        let State::AfterTag { value, marker, tag, held } = &mut self.state else { return Progress::Invalid };
        let is_new_key = |key: &str| schema()["properties"].get(key).is_some() && !self.keys.contains(key);
        let key = match (*marker, lexeme) {
            (_, Lexeme::Char(character))
                if held.len() < MAX_TAG_BYTES
                    && (character.is_whitespace() || *marker == Marker::KeyOpen) =>
            {
                held.push(character);
                return Progress::More;
            }
            (Marker::ValueClose, Lexeme::Marker(Marker::CallClose, _))
            | (
                Marker::ValueClose | Marker::CallClose,
                Lexeme::Marker(Marker::SectionClose | Marker::CallOpen, _),
            ) => {
                return self.close(out);
            }
            (Marker::ValueClose, Lexeme::Marker(Marker::KeyOpen, _)) => None,
            (Marker::KeyOpen, Lexeme::Marker(Marker::KeyClose, _)) if is_new_key(held.trim()) => {
                Some(std::mem::take(held))
            }
            _ => {
                if value.push_text(&format!("{tag}{held}"), out) == Progress::Invalid {
                    return Progress::Invalid;
                }
                self.state = State::Value(std::mem::take(value));
                return self.push(lexeme, schema, out);
            }
        };

        if !self.end_value(out) {
            return Progress::Invalid;
        }

        let has_key = key.is_some();
        self.state = State::Key(key.unwrap_or_default());
        if has_key { self.push(lexeme, schema, out) } else { Progress::More }
    }

    /// Ends a call that lacks only the closing tag of its last value, or its own.
    pub(super) fn finish(&self, out: &mut String) -> Progress {
        match self.state {
            State::AfterTag { marker: Marker::ValueClose | Marker::CallClose, .. } => self.close(out),
            _ => Progress::Invalid,
        }
    }

    fn begin_value(&mut self, key: &str, types: Types, out: &mut String) {
        out.push(if self.keys.is_empty() { '{' } else { ',' });
        self.keys.insert(key.to_owned());
        push_string(key, out);
        out.push(':');

        let value = TypedValue::new(types, out);
        let has_own_lines = self.has_own_lines;
        self.state = State::Value(ValueText { value, has_own_lines, ..ValueText::default() });
    }

    fn end_value(&self, out: &mut String) -> bool {
        if let State::AfterTag { value, .. } = &self.state { value.value.finish(out) } else { true }
    }

    fn close(&self, out: &mut String) -> Progress {
        if !self.end_value(out) {
            return Progress::Invalid;
        }
        out.push_str(if self.keys.is_empty() { "{}" } else { "}" });
        Progress::Done
    }
}

/// Reads the type that DeepSeek and Kimi write beside a key.
fn declared_types(attributes: &str) -> Option<Types> {
    match attributes.trim() {
        "" => None,
        r#"string="true""# | r#"type="string""# => Some(Types::STRING),
        _ => Some(Types::NOT_STRING),
    }
}
