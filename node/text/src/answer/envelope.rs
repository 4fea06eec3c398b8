//! Reads a call of the form `{"name": …, "arguments": …}`, with its members in any order.

use super::call::{CallParts, MAX_NAME_BYTES, Tools};
use super::json::{JsonReader, Progress, normalize};
use super::markers::Lexeme;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Member {
    Name,
    Arguments,
    /// The arguments as a JSON text in a string.
    QuotedArguments,
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Key,
    Colon(Member),
    Value(Member),
    AfterValue,
}

/// Begins after the opening brace.
#[derive(Clone, Debug)]
pub(super) struct EnvelopeReader {
    state: State,
    reader: JsonReader,
    /// The key or value so far, unless it is the arguments.
    json: String,
    /// Whether a marker has announced a call. Without one, any doubt makes the object text.
    is_marked: bool,
}

impl EnvelopeReader {
    pub(super) fn new(is_marked: bool) -> Self {
        Self { state: State::Key, reader: JsonReader::default(), json: String::new(), is_marked }
    }

    pub(super) fn push(&mut self, lexeme: Lexeme, call: &mut CallParts, tools: &Tools) -> Progress {
        let Lexeme::Char(character) = lexeme else {
            return match self.state {
                State::Value(Member::Arguments) => self.reader.push(lexeme, &mut call.arguments),
                State::Value(Member::QuotedArguments) => self.reader.push(lexeme, &mut self.json),
                _ => Progress::More,
            };
        };

        let is_new = self.reader.is_empty();
        match (self.state, character) {
            _ if is_new && character.is_whitespace() => {}
            (State::Key | State::AfterValue, '}') if is_new => return self.close(call),
            (State::Key, _) if is_new && !"\"'".contains(character) => return Progress::Invalid,
            (State::Colon(member), ':') => self.state = State::Value(member),
            (State::AfterValue, ',') => self.state = State::Key,
            (State::Colon(_) | State::AfterValue, _) => return Progress::Invalid,
            (State::Value(Member::Other), ',' | '}') if self.reader.is_word() => {
                self.take_json();
                self.state = State::AfterValue;
                return self.push(lexeme, call, tools);
            }
            (State::Value(Member::Arguments), _) if is_new && character != '{' => {
                self.state =
                    State::Value(if character == '"' { Member::QuotedArguments } else { Member::Other });
                return self.push(lexeme, call, tools);
            }
            (State::Key | State::Value(_), _) => {
                let is_arguments = self.state == State::Value(Member::Arguments);
                return match self
                    .reader
                    .push(lexeme, if is_arguments { &mut call.arguments } else { &mut self.json })
                {
                    Progress::Done => {
                        self.end_part(call, tools).map_or(Progress::Invalid, |()| Progress::More)
                    }
                    other => other,
                };
            }
        }

        Progress::More
    }

    fn take_json(&mut self) -> String {
        self.reader = JsonReader::default();
        std::mem::take(&mut self.json)
    }

    /// Handles a complete key or value. Returns `None` if the object is not a call.
    fn end_part(&mut self, call: &mut CallParts, tools: &Tools) -> Option<()> {
        let text = serde_json::from_str::<String>(&self.take_json()).ok();
        let State::Value(member) = self.state else {
            self.state = State::Colon(match text?.as_str() {
                "name" if call.name.is_none() => Member::Name,
                "arguments" | "parameters" if !call.has_all_arguments => Member::Arguments,
                "id" | "type" => Member::Other,
                _ if call.is_complete() => Member::Other,
                _ => return None,
            });
            return Some(());
        };

        match member {
            Member::Name => {
                let may_be_unknown =
                    |name: &str| self.is_marked && (1..=MAX_NAME_BYTES).contains(&name.len());
                call.name = Some(text.filter(|name| tools.contains_key(name) || may_be_unknown(name))?);
            }
            Member::QuotedArguments => {
                call.arguments = normalize(&text?).filter(|json| json.starts_with('{'))?;
            }
            Member::Arguments | Member::Other => {}
        }

        call.has_all_arguments |= matches!(member, Member::Arguments | Member::QuotedArguments);
        self.state = State::AfterValue;
        Some(())
    }

    fn close(&self, call: &mut CallParts) -> Progress {
        if self.is_marked && !call.has_all_arguments {
            call.arguments.push_str("{}");
            call.has_all_arguments = true;
        }
        if call.is_complete() { Progress::Done } else { Progress::Invalid }
    }
}
