//! Reads the keyword arguments of a Python call, such as `city="Oslo", days=3)`, and writes them as a JSON object.

use super::json::{JsonReader, Progress, literal, push_string};
use super::markers::Lexeme;
use super::tags::MAX_TAG_BYTES;

#[derive(Clone, Debug)]
enum State {
    Key(String),
    BeforeValue,
    /// A string, a list or a dictionary.
    Json(JsonReader),
    /// A number, a constant, or a string without its quotes.
    Word(String),
    AfterValue,
}

/// Begins after the opening parenthesis.
#[derive(Clone, Debug)]
pub(super) struct KeywordReader {
    state: State,
    has_arguments: bool,
}

impl KeywordReader {
    pub(super) const fn new() -> Self {
        Self { state: State::Key(String::new()), has_arguments: false }
    }

    pub(super) fn push(&mut self, lexeme: Lexeme, out: &mut String) -> Progress {
        let Lexeme::Char(character) = lexeme else {
            return if let State::Json(reader) = &mut self.state {
                reader.push(lexeme, out)
            } else {
                Progress::More
            };
        };

        match (&mut self.state, character) {
            (State::Json(reader), _) => match reader.push(lexeme, out) {
                Progress::Done => self.state = State::AfterValue,
                other => return other,
            },
            (State::Word(word), ',' | ')') => {
                match literal(word.trim_end()) {
                    Some(json) => out.push_str(json),
                    None => push_string(word.trim_end(), out),
                }
                self.state = State::AfterValue;
                return self.push(lexeme, out);
            }
            (State::Word(word), _) if word.len() < MAX_TAG_BYTES && character != '(' => word.push(character),
            (State::Key(_) | State::BeforeValue | State::AfterValue, _) if character.is_whitespace() => {}
            (State::Key(key), ')') if key.is_empty() => return self.close(out),
            (State::AfterValue, ')') => return self.close(out),
            (State::AfterValue, ',') => self.state = State::Key(String::new()),
            (State::Key(key), '=') if !key.is_empty() => {
                out.push(if std::mem::replace(&mut self.has_arguments, true) { ',' } else { '{' });
                push_string(key, out);
                out.push(':');
                self.state = State::BeforeValue;
            }
            (State::Key(key), _) if key.len() < MAX_TAG_BYTES && is_name_character(character) => {
                key.push(character);
            }
            (State::BeforeValue, '"' | '\'' | '[' | '{') => {
                self.state = State::Json(JsonReader::default());
                return self.push(lexeme, out);
            }
            (State::BeforeValue, _) if !",()".contains(character) => {
                self.state = State::Word(character.into());
            }
            _ => return Progress::Invalid,
        }

        Progress::More
    }

    fn close(&self, out: &mut String) -> Progress {
        out.push_str(if self.has_arguments { "}" } else { "{}" });
        Progress::Done
    }
}

/// Whether the unquoted name of a tool or an argument can have this character.
pub(super) fn is_name_character(character: char) -> bool {
    character.is_alphanumeric() || "_-./".contains(character)
}
