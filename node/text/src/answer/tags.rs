//! Reads arguments that have one tag each, such as `<parameter=KEY>VALUE</parameter>`.
//!
//! Values have no escapes, so a tag inside a value looks like the end of that value. For example, a model that writes an XML file may
//! write this as the argument `content`:
//!
//! ```text
//! <parameter name="content"><parameter name="a">1</parameter><parameter name="b">2</parameter></parameter>
//! ```
//!
//! Models also forget closing tags. So there are two [readings](Reading), and where they differ, the state machine follows both.

use std::collections::BTreeSet;

use serde_json::Value;

use super::formats::Marker::{
    self, CallClose, CallOpen, KeyClose, KeyOpen, SectionClose, ValueClose, ValueOpen,
};
use super::json::{Progress, push_string};
use super::markers::Lexeme;
use super::typed_value::{TypedValue, Types};

/// The longest key, and the longest list of attributes.
pub(super) const MAX_TAG_BYTES: usize = 1024;

/// A way to tell the tags that end a value from those inside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    /// A value ends at the first tag that the syntax of a call follows, even if a closing tag is missing.
    Lenient,
    /// Each tag that a value opens is closed inside it, and a call ends only with all of its closing tags.
    Literal,
}

#[derive(Clone, Debug)]
enum State {
    Start,
    Key(String),
    Attributes { key: String, attributes: String },
    Value(ValueText),
    AfterTag(HeldTags),
}

/// A value without the line breaks that separate it from its tags.
#[derive(Clone, Debug, Default)]
struct ValueText {
    value: TypedValue,
    has_own_lines: bool,
    is_begun: bool,
    holds_line_break: bool,
    /// The number of tags that the value has opened and not closed.
    open_tags: usize,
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

/// One or two tags after a value, while it is open whether they end the value or belong to it.
#[derive(Clone, Debug)]
struct HeldTags {
    value: ValueText,
    /// Whether a [`ValueClose`] stands before the last tag.
    follows_close: bool,
    last: Marker,
    /// The text up to the end of the last tag.
    text: String,
    /// The text since then: white space, or a key.
    rest: String,
}

/// The meaning of the held tags, which the next lexeme decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meaning {
    /// The lexeme is held too.
    Undecided,
    /// They belong to the value.
    Text,
    /// The value has ended, and the lexeme begins the next key.
    KeyBegins,
    /// The value has ended, and the lexeme ends the next key.
    KeyEnds,
    CallEnds,
}

impl HeldTags {
    fn hold(&mut self, lexeme: Lexeme) {
        match lexeme {
            Lexeme::Char(character) | Lexeme::ControlChar(character) => self.rest.push(character),
            Lexeme::Marker(marker, tag) => {
                self.text.push_str(&std::mem::take(&mut self.rest));
                self.text.push_str(tag);
                self.follows_close = true;
                self.last = marker;
            }
            Lexeme::Control(_) => {}
        }
    }

    /// Adds the tags to the value.
    fn release(&mut self, out: &mut String) -> Progress {
        if self.follows_close || self.last == ValueClose {
            self.value.open_tags = self.value.open_tags.saturating_sub(1);
        }
        if self.last == KeyOpen {
            self.value.open_tags += 1;
        }

        self.value.push_text(&format!("{}{}", self.text, self.rest), out)
    }

    /// Whether the held tags are the closing tags of both the value and the call.
    fn close_call(&self) -> bool {
        self.follows_close && self.last == CallClose && self.value.open_tags == 0
    }
}

#[derive(Clone, Debug)]
pub(super) struct TagReader {
    state: State,
    has_attributes: bool,
    has_own_lines: bool,
    keys: BTreeSet<String>,
    /// `None` while both readings agree.
    pub(super) reading: Option<Reading>,
}

impl TagReader {
    pub(super) const fn new(has_attributes: bool, has_own_lines: bool) -> Self {
        Self { state: State::Start, has_attributes, has_own_lines, keys: BTreeSet::new(), reading: None }
    }

    pub(super) const fn markers(&self) -> &'static [Marker] {
        match self.state {
            State::Start => &[KeyOpen, CallClose, SectionClose],
            State::Key(_) => &[KeyClose],
            State::Attributes { .. } => &[ValueOpen],
            State::Value(_) => &[ValueClose, KeyOpen, CallClose],
            State::AfterTag(HeldTags { last: KeyOpen, .. }) => &[KeyClose, ValueClose, KeyOpen, CallClose],
            State::AfterTag(_) => &[ValueClose, KeyOpen, CallClose, SectionClose, CallOpen],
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
            (State::AfterTag(_), _) => return self.push_after_tag(lexeme, schema, out),
            (State::Value(value), Lexeme::Char(character) | Lexeme::ControlChar(character)) => {
                return value.push(character, out);
            }
            (_, Lexeme::Control(_) | Lexeme::ControlChar(_)) => {}
            (State::Start, Lexeme::Char(character)) if character.is_whitespace() => {}
            (State::Start, Lexeme::Marker(KeyOpen, _)) => self.state = State::Key(String::new()),
            (State::Start, Lexeme::Marker(..)) => return self.close(out),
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
                let types = declared_types(attributes).unwrap_or_else(|| Types::at(schema(), [key.trim()]));
                self.begin_value(key.trim(), types, out);
            }
            (State::Value(value), Lexeme::Marker(marker @ (ValueClose | KeyOpen | CallClose), tag)) => {
                if marker == ValueClose && !self.has_own_lines {
                    value.release_line_break(out);
                }

                self.state = State::AfterTag(HeldTags {
                    value: std::mem::take(value),
                    follows_close: false,
                    last: marker,
                    text: tag.to_owned(),
                    rest: String::new(),
                });
            }
            (State::Value(value), Lexeme::Marker(_, text)) => return value.push_text(text, out),
            (State::Start | State::Key(_) | State::Attributes { .. }, Lexeme::Char(_)) => {
                return Progress::Invalid;
            }
        }

        Progress::More
    }

    fn push_after_tag<'a>(
        &mut self,
        lexeme: Lexeme,
        schema: impl Fn() -> &'a Value,
        out: &mut String,
    ) -> Progress {
        let meaning = self.meaning(self.reading.unwrap_or(Reading::Lenient), lexeme, schema());
        let State::AfterTag(held) = &mut self.state else { return Progress::Invalid };

        match meaning {
            Meaning::Undecided => {
                held.hold(lexeme);
                Progress::More
            }
            Meaning::Text => {
                if held.release(out) == Progress::Invalid {
                    return Progress::Invalid;
                }

                self.state = State::Value(std::mem::take(&mut held.value));
                self.push(lexeme, schema, out)
            }
            Meaning::KeyBegins | Meaning::KeyEnds if !held.value.value.finish(out) => Progress::Invalid,
            Meaning::KeyBegins => {
                self.state = State::Key(String::new());
                Progress::More
            }
            Meaning::KeyEnds => {
                self.state = State::Key(std::mem::take(&mut held.rest));
                self.push(lexeme, schema, out)
            }
            Meaning::CallEnds => self.close(out),
        }
    }

    /// Returns what the next lexeme makes of the held tags in one reading.
    fn meaning(&self, reading: Reading, lexeme: Lexeme, schema: &Value) -> Meaning {
        let State::AfterTag(held) = &self.state else { return Meaning::Text };

        let next = match lexeme {
            Lexeme::Marker(marker, _) => marker,
            Lexeme::Char(character) if !character.is_whitespace() && held.last != KeyOpen => {
                return Meaning::Text;
            }
            _ if held.rest.len() < MAX_TAG_BYTES => return Meaning::Undecided,
            _ => return Meaning::Text,
        };

        let is_nested = held.value.open_tags > 0;
        match reading {
            Reading::Literal => match (held.last, next) {
                _ if is_nested => Meaning::Text,
                (ValueClose, KeyOpen) => Meaning::KeyBegins,
                (ValueClose, CallClose) => Meaning::Undecided,
                (CallClose, SectionClose | CallOpen) if held.close_call() => Meaning::CallEnds,
                _ => Meaning::Text,
            },
            Reading::Lenient => match (held.last, next) {
                // After a tag that may close an inner one, only an argument of the tool ends the value.
                (ValueClose, KeyOpen) if is_nested && schema["properties"].is_object() => Meaning::Undecided,
                (ValueClose, KeyOpen) => Meaning::KeyBegins,
                (ValueClose, CallClose) | (ValueClose | CallClose, SectionClose | CallOpen) => {
                    Meaning::CallEnds
                }
                (KeyOpen, KeyClose) if self.is_new_key(held.rest.trim(), schema) => Meaning::KeyEnds,
                _ => Meaning::Text,
            },
        }
    }

    fn is_new_key(&self, key: &str, schema: &Value) -> bool {
        schema["properties"].get(key).is_some() && !self.keys.contains(key)
    }

    /// Whether the next lexeme ends a value in the lenient reading, but not in the literal one.
    pub(super) fn is_ambiguous(&self, lexeme: Lexeme, schema: &Value) -> bool {
        let lenient = self.meaning(Reading::Lenient, lexeme, schema);
        let ends_value = !matches!(lenient, Meaning::Undecided | Meaning::Text);

        self.reading.is_none() && ends_value && lenient != self.meaning(Reading::Literal, lexeme, schema)
    }

    pub(super) const fn has_open_tag(&self) -> bool {
        matches!(&self.state, State::AfterTag(held) if held.value.open_tags > 0)
    }

    pub(super) fn has_all_tags(&self) -> bool {
        matches!(&self.state, State::AfterTag(held) if held.close_call())
    }

    /// Ends a call that lacks at most the closing tag of its last value, or its own.
    pub(super) fn finish(&self, out: &mut String) -> Progress {
        match self.state {
            State::AfterTag(HeldTags { last: ValueClose | CallClose, .. }) => self.close(out),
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

    fn close(&self, out: &mut String) -> Progress {
        if let State::AfterTag(held) = &self.state
            && !held.value.value.finish(out)
        {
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
