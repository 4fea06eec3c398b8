//! Reads arguments that have one tag each, such as `<parameter=KEY>VALUE</parameter>`.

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
    /// Values have no escapes, so a closing tag counts only if another argument or the end of the call follows. `held` is
    /// the text from the tag on.
    AfterValue {
        value: ValueText,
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
        let is_break = self.has_own_lines && character == '\n';
        if std::mem::replace(&mut self.holds_line_break, is_break && !is_first) {
            self.value.push('\n', out);
        }
        if is_break { Progress::More } else { self.value.push(character, out) }
    }
}

#[derive(Clone, Debug)]
pub(super) struct TagReader {
    state: State,
    has_attributes: bool,
    has_own_lines: bool,
    has_arguments: bool,
}

impl TagReader {
    pub(super) const fn new(has_attributes: bool, has_own_lines: bool) -> Self {
        Self { state: State::Start, has_attributes, has_own_lines, has_arguments: false }
    }

    pub(super) const fn markers(&self) -> &'static [Marker] {
        match self.state {
            State::Start => &[Marker::KeyOpen, Marker::CallClose, Marker::SectionClose],
            State::Key(_) => &[Marker::KeyClose],
            State::Attributes { .. } => &[Marker::ValueOpen],
            State::Value(_) => &[Marker::ValueClose],
            State::AfterValue { .. } => {
                &[Marker::KeyOpen, Marker::CallClose, Marker::SectionClose, Marker::ValueClose]
            }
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
            (State::AfterValue { held, .. }, Lexeme::Char(character)) if character.is_whitespace() => {
                held.push(character);
            }
            (State::AfterValue { value, held }, Lexeme::Char(_) | Lexeme::Marker(Marker::ValueClose, _)) => {
                if held.chars().any(|character| value.push(character, out) == Progress::Invalid) {
                    return Progress::Invalid;
                }
                self.state = State::Value(std::mem::take(value));
                return self.push(lexeme, schema, out);
            }
            (State::Start | State::AfterValue { .. }, Lexeme::Marker(Marker::KeyOpen, _)) => {
                if !self.end_value(out) {
                    return Progress::Invalid;
                }
                self.state = State::Key(String::new());
            }
            (State::Start | State::AfterValue { .. }, Lexeme::Marker(..)) => return self.close(out),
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
                let (key, declared) = (std::mem::take(key), declared_types(attributes));
                self.begin_value(
                    key.trim(),
                    declared.unwrap_or_else(|| Types::at(schema(), [key.trim()])),
                    out,
                );
            }
            (State::Value(value), Lexeme::Char(character)) => return value.push(character, out),
            (State::Value(value), Lexeme::Marker(_, text)) => {
                self.state = State::AfterValue { value: std::mem::take(value), held: text.to_owned() };
            }
            (State::Start | State::Key(_) | State::Attributes { .. }, Lexeme::Char(_)) => {
                return Progress::Invalid;
            }
        }
        Progress::More
    }

    /// Ends a call that lacks only its last tag.
    pub(super) fn finish(&self, out: &mut String) -> Progress {
        if matches!(self.state, State::AfterValue { .. }) { self.close(out) } else { Progress::Invalid }
    }

    fn begin_value(&mut self, key: &str, types: Types, out: &mut String) {
        out.push(if std::mem::replace(&mut self.has_arguments, true) { ',' } else { '{' });
        push_string(key, out);
        out.push(':');
        let (value, has_own_lines) = (TypedValue::new(types, out), self.has_own_lines);
        self.state = State::Value(ValueText { value, has_own_lines, ..ValueText::default() });
    }

    fn end_value(&self, out: &mut String) -> bool {
        if let State::AfterValue { value, .. } = &self.state { value.value.finish(out) } else { true }
    }

    fn close(&self, out: &mut String) -> Progress {
        if !self.end_value(out) {
            return Progress::Invalid;
        }
        out.push_str(if self.has_arguments { "}" } else { "{}" });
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
