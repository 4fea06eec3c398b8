//! Reads one JSON value character by character, and writes it as compact, valid JSON.
//!
//! It also reads what models write instead: Python's quotes and constants, Gemma 4's quotes and bare keys, trailing commas,
//! and line breaks or unknown escapes in strings.

use super::formats::Marker;
use super::markers::Lexeme;

/// Below the depth that JSON libraries accept.
pub(super) const MAX_DEPTH: usize = 100;

/// The effect of a lexeme on a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    More,
    Done,
    Invalid,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Value,
    Key,
    BareKey,
    Colon,
    AfterValue,
    /// A number or a constant.
    Word,
    /// `quote` is `None` for [`Marker::Quote`].
    String {
        quote: Option<char>,
        is_key: bool,
    },
}

#[derive(Clone, Debug, Default)]
pub(super) struct JsonReader {
    state: State,
    /// The brackets that close the open arrays and objects.
    closers: Vec<char>,
    /// The word, bare key or escape sequence so far.
    word: String,
    /// A comma is written only once an item follows it.
    has_comma: bool,
}

impl JsonReader {
    /// Whether the value has not begun.
    pub(super) fn is_empty(&self) -> bool {
        self.state == State::Value && self.closers.is_empty()
    }

    /// Whether the value is a number or a constant, which only the character after it ends.
    pub(super) fn is_word(&self) -> bool {
        self.state == State::Word && self.closers.is_empty()
    }

    pub(super) fn push(&mut self, lexeme: Lexeme, out: &mut String) -> Progress {
        match (lexeme, self.state) {
            (Lexeme::ControlChar(character), State::String { .. }) => self.push_literal(character, out),
            (Lexeme::Control(_) | Lexeme::ControlChar(_), _) => Progress::More,
            (Lexeme::Char(character), _) => self.push_char(character, out),
            (Lexeme::Marker(Marker::Quote, _), State::Value | State::Key) => self.open_string(None, out),
            (Lexeme::Marker(Marker::Quote, _), State::String { quote: None, is_key }) => {
                self.close_string(is_key, out)
            }
            (Lexeme::Marker(_, text), State::String { .. }) => {
                for character in text.chars() {
                    self.push_literal(character, out);
                }
                Progress::More
            }
            (Lexeme::Marker(..), _) => Progress::Invalid,
        }
    }

    /// Adds a character to a string, even if it is a quote or follows a backslash.
    fn push_literal(&mut self, character: char, out: &mut String) -> Progress {
        for held in self.word.drain(..) {
            push_escaped(held, out);
        }

        push_escaped(character, out);
        Progress::More
    }

    fn push_char(&mut self, character: char, out: &mut String) -> Progress {
        let is_closer = self.closers.last() == Some(&character);
        match (self.state, character) {
            (State::String { quote, is_key }, _) => {
                return self.push_in_string(character, quote, is_key, out);
            }
            (State::Word, _) if is_word_character(character) => self.word.push(character),
            (State::Word, _) => {
                let word = std::mem::take(&mut self.word);
                let Some(literal) = literal(&word) else { return Progress::Invalid };
                out.push_str(literal);
                self.state = State::AfterValue;
                return self.push_char(character, out);
            }
            (State::BareKey, ':') => {
                push_string(std::mem::take(&mut self.word).trim_end(), out);
                out.push(':');
                self.state = State::Value;
            }
            (State::BareKey, ',' | '{' | '}' | '"' | '\n') => return Progress::Invalid,
            (State::BareKey, _) => self.word.push(character),
            _ if character.is_whitespace() => {}
            (State::Value, ']') | (State::Key | State::AfterValue, _) if is_closer => {
                self.has_comma = false;
                out.extend(self.closers.pop());
                return self.end_value();
            }
            (State::Value | State::Key, '"' | '\'') => return self.open_string(Some(character), out),
            (State::Value, '{' | '[') if self.closers.len() < MAX_DEPTH => {
                self.begin_item(if character == '{' { State::Key } else { State::Value }, out);
                self.closers.push(if character == '{' { '}' } else { ']' });
                out.push(character);
            }
            (State::Value, _) if is_word_character(character) => {
                self.begin_item(State::Word, out);
                self.word.push(character);
            }
            (State::Key, _) if !",:{[]<".contains(character) => {
                self.begin_item(State::BareKey, out);
                self.word.push(character);
            }
            (State::Colon, ':') => {
                out.push(':');
                self.state = State::Value;
            }
            (State::AfterValue, ',') if !self.closers.is_empty() => {
                self.has_comma = true;
                self.state = if self.closers.last() == Some(&'}') { State::Key } else { State::Value };
            }
            _ => return Progress::Invalid,
        }

        Progress::More
    }

    fn begin_item(&mut self, state: State, out: &mut String) {
        out.extend(std::mem::take(&mut self.has_comma).then_some(','));
        self.state = state;
    }

    fn end_value(&mut self) -> Progress {
        self.state = State::AfterValue;
        if self.closers.is_empty() { Progress::Done } else { Progress::More }
    }

    fn open_string(&mut self, quote: Option<char>, out: &mut String) -> Progress {
        self.begin_item(State::String { quote, is_key: self.state == State::Key }, out);
        out.push('"');
        Progress::More
    }

    fn close_string(&mut self, is_key: bool, out: &mut String) -> Progress {
        out.push('"');
        if is_key {
            self.state = State::Colon;
            return Progress::More;
        }
        self.end_value()
    }

    fn push_in_string(
        &mut self,
        character: char,
        quote: Option<char>,
        is_key: bool,
        out: &mut String,
    ) -> Progress {
        match (self.word.len(), character) {
            (0, _) if quote == Some(character) => return self.close_string(is_key, out),
            (0, '\\') if quote.is_some() => self.word.push(character),
            (0, _) => push_escaped(character, out),
            (1, '\'') => {
                self.word.clear();
                out.push(character);
            }
            (1, 'u') => self.word.push(character),
            (2..=4, _) if character.is_ascii_hexdigit() => self.word.push(character),
            (1, '"' | '\\' | '/' | 'b' | 'f' | 'n' | 'r' | 't') | (5, '0'..='9' | 'a'..='f' | 'A'..='F') => {
                out.extend(self.word.drain(..).chain([character]));
            }
            // The backslash stands for itself, as in a regular expression or a Windows path.
            _ => {
                self.word.drain(..).for_each(|held| push_escaped(held, out));
                return self.push_in_string(character, quote, is_key, out);
            }
        }

        Progress::More
    }
}

pub(super) const fn is_word_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '+' | '-' | '.')
}

/// Returns a number or a constant as JSON writes it.
pub(super) fn literal(word: &str) -> Option<&str> {
    match word {
        "true" | "True" => Some("true"),
        "false" | "False" => Some("false"),
        "null" | "None" => Some("null"),
        _ => word.parse::<serde_json::Number>().is_ok().then_some(word),
    }
}

/// Appends a character of a JSON string.
pub(super) fn push_escaped(character: char, out: &mut String) {
    match character {
        '"' | '\\' => out.extend(['\\', character]),
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        '\0'..='\x1f' => out.push_str(&format!("\\u{:04x}", u32::from(character))),
        _ => out.push(character),
    }
}

pub(super) fn push_string(text: &str, out: &mut String) {
    out.push('"');
    text.chars().for_each(|character| push_escaped(character, out));
    out.push('"');
}

/// Returns a whole array, object or string as compact JSON.
pub(super) fn normalize(text: &str) -> Option<String> {
    let mut reader = JsonReader::default();
    let mut out = String::new();
    let mut progress = Progress::More;
    for character in text.trim().chars() {
        if progress != Progress::More {
            return None;
        }
        progress = reader.push_char(character, &mut out);
    }

    (progress == Progress::Done).then_some(out)
}
