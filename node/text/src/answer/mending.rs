//! Corrects the arguments of a call by its tool's schema: `"3"` for a number, a list in quotes, `3` for a string, or all arguments
//! inside one that is named `arguments`.
//!
//! It reads the compact JSON that the readers of all formats write. Only a value of the wrong type is held back, so others still stream.

use serde_json::{Map, Value};

use super::json::{literal, normalize, push_string};
use super::typed_value::Types;

/// Names under which models nest all their arguments.
const WRAPPERS: [&str; 3] = ["arguments", "parameters", "input"];

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Key,
    BeforeValue(Types),
    /// A value that has none of these types.
    Mistyped(Types),
    Value,
    /// The whole object, whose first value begins at this offset.
    Wrapper(usize),
}

#[derive(Clone, Debug, Default)]
pub(super) struct ArgumentMender {
    state: State,
    held: String,
    has_members: bool,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl ArgumentMender {
    pub(super) fn push(&mut self, json: &str, schema: &Value, out: &mut String) {
        for character in json.chars() {
            let is_syntax = self.scan(character);
            let ends_member = is_syntax && (self.depth == 0 || (self.depth == 1 && character == ','));
            self.held.push(character);
            self.state = match self.state {
                State::Key if is_syntax && character == ':' => self.after_key(schema),
                State::BeforeValue(types) if !types.has(Types::starting_with(character)) => {
                    State::Mistyped(types)
                }
                State::BeforeValue(_) => State::Value,
                State::Mistyped(types) if ends_member => {
                    self.held.pop();
                    self.held = mend(std::mem::take(&mut self.held), types);
                    self.held.push(character);
                    out.extend(self.held.drain(..));
                    State::Key
                }
                State::Key | State::Value if ends_member => {
                    out.extend(self.held.drain(..));
                    State::Key
                }
                State::Wrapper(start) if self.depth == 0 => {
                    let whole = std::mem::take(&mut self.held);
                    let arguments = unwrap(&whole[start..whole.len() - 1], schema).unwrap_or(whole);
                    Self { has_members: true, ..Self::default() }.push(&arguments, schema, out);
                    State::Key
                }
                same => same,
            };

            if matches!(self.state, State::BeforeValue(_) | State::Value) {
                out.extend(self.held.drain(..));
            }
        }
    }

    /// Follows the nesting. Returns whether the character is outside all strings.
    fn scan(&mut self, character: char) -> bool {
        let was_in_string = self.is_in_string;
        match character {
            _ if std::mem::take(&mut self.is_escaped) => {}
            '"' => self.is_in_string = !was_in_string,
            '\\' => self.is_escaped = true,
            '{' | '[' if !was_in_string => self.depth += 1,
            '}' | ']' if !was_in_string => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }

        !was_in_string && !self.is_in_string
    }

    fn after_key(&mut self, schema: &Value) -> State {
        let key: String = serde_json::from_str(self.held.trim_matches(['{', ':'])).unwrap_or_default();
        let is_first = !std::mem::replace(&mut self.has_members, true);
        let has_others =
            schema["properties"].as_object().is_some_and(|all| !all.is_empty() && !all.contains_key(&key));
        if is_first && has_others && WRAPPERS.contains(&key.as_str()) {
            return State::Wrapper(self.held.len());
        }

        State::BeforeValue(Types::at(schema, [key.as_str()]))
    }
}

/// Returns a value in one of these types, or unchanged if it has no such form.
fn mend(json: String, types: Types) -> String {
    let Ok(text) = serde_json::from_str::<String>(&json) else {
        if !types.has(Types::STRING) || json == "null" {
            return json;
        }
        let mut quoted = String::new();
        push_string(&json, &mut quoted);
        return quoted;
    };

    let value = literal(text.trim()).map(str::to_owned).or_else(|| normalize(&text));
    value.filter(|value| value.starts_with(|first| types.has(Types::starting_with(first)))).unwrap_or(json)
}

/// Returns the arguments in the value of a lone wrapper, if the tool has all of them.
fn unwrap(json: &str, schema: &Value) -> Option<String> {
    let json = serde_json::from_str::<String>(json)
        .map_or_else(|_| Some(json.to_owned()), |text| normalize(&text))?;
    let members: Map<String, Value> = serde_json::from_str(&json).ok()?;
    members.keys().all(|key| schema["properties"].get(key).is_some()).then_some(json)
}
