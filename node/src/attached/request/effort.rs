//! Finds a reasoning effort that an engine accepts, for a model whose levels neither its template nor a recipe names.
//!
//! For example, a client asks for `medium`, and the engine answers "reasoning_effort must be one of low, high, max". The node sends the
//! chat again with `low`. If the engine refused that too, it would send no effort. Later chats get the result at once.

use std::collections::BTreeMap;

use helixflow_text::{COMMON_EFFORTS, EFFORT_VARIABLES, efforts_named_in, nearest_effort};
use parking_lot::Mutex;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::backend::EngineChat;

/// The member of a chat that has the variables of its template.
const VARIABLES: &str = "chat_template_kwargs";
/// The most results that a replica remembers. Beyond that, it forgets them all.
const MAX_RESULTS: usize = 256;

/// The hash of all variables of a chat. One client's further variables may be the cause of a refusal, which must not affect the others.
type VariablesHash = [u8; 32];

/// The levels of effort that one engine has refused, and those that it has accepted instead.
#[derive(Default)]
pub(crate) struct EffortMemory {
    /// A replacement of `None` is no effort.
    replacements: Mutex<BTreeMap<VariablesHash, Option<&'static str>>>,
    named_levels: Mutex<Option<Vec<&'static str>>>,
}

impl EffortMemory {
    /// Returns the levels that the engine has named in a refusal.
    pub(crate) fn named_levels(&self) -> Option<Vec<&'static str>> {
        self.named_levels.lock().clone()
    }

    /// Begins the attempts at one chat.
    pub(crate) fn begin(&self, chat: Option<&EngineChat>) -> EffortAttempts<'_> {
        let variables =
            chat.filter(|chat| chat.may_replace_effort).and_then(|chat| chat.members.get(VARIABLES));
        let variables = variables.unwrap_or(&Value::Null);
        let hash = Sha256::digest(variables.to_string()).into();

        let next = match (variables[EFFORT_VARIABLES[0]].as_str(), self.replacements.lock().get(&hash)) {
            (None, _) => Attempt::Unchanged,
            (Some(word), None) => Attempt::ClientsWord(word.to_owned()),
            (Some(_), Some(Some(level))) => Attempt::Level(level),
            (Some(_), Some(None)) => Attempt::NoEffort,
        };
        EffortAttempts { memory: self, hash, next, was_refused: false, named_levels: Vec::new() }
    }
}

enum Attempt {
    /// The chat has no effort that the node may replace.
    Unchanged,
    ClientsWord(String),
    Level(&'static str),
    NoEffort,
}

/// The attempts at one chat. There are at most three.
pub(crate) struct EffortAttempts<'a> {
    memory: &'a EffortMemory,
    hash: VariablesHash,
    next: Attempt,
    was_refused: bool,
    named_levels: Vec<&'static str>,
}

impl EffortAttempts<'_> {
    /// Writes the effort of the next attempt into the body of a request.
    pub(crate) fn apply(&self, body: &mut Value) {
        let Some(variables) = body.get_mut(VARIABLES).and_then(Value::as_object_mut) else { return };

        for name in EFFORT_VARIABLES {
            match self.next {
                Attempt::Unchanged | Attempt::ClientsWord(_) => {}
                Attempt::Level(level) => variables.extend([(name.to_owned(), level.into())]),
                Attempt::NoEffort => variables.retain(|other, _| other != name),
            }
        }
    }

    /// Prepares another attempt if the engine may have refused the effort. Returns whether there is one.
    pub(crate) fn retry_after(&mut self, refusal: &str) -> bool {
        let word = match &self.next {
            Attempt::Unchanged | Attempt::NoEffort => return false,
            Attempt::ClientsWord(word) => word.as_str(),
            Attempt::Level(level) => level,
        };

        let mut levels = efforts_named_in(refusal);
        if !refusal.to_lowercase().contains("effort") && !levels.contains(&word) {
            return false;
        }

        levels.retain(|level| *level != word);
        let common: Vec<&str> = COMMON_EFFORTS.into_iter().filter(|level| *level != word).collect();
        let nearest = nearest_effort(word, if levels.is_empty() { &common } else { &levels });

        self.next = match (&self.next, nearest) {
            (Attempt::ClientsWord(_), Some(level)) => Attempt::Level(level),
            _ => Attempt::NoEffort,
        };
        self.was_refused = true;
        self.named_levels = levels;
        true
    }

    /// Remembers the attempt that the engine has accepted. Only that proves that the effort was the cause of a refusal.
    pub(crate) fn remember(self) {
        if !self.was_refused {
            return;
        }

        let replacement = if let Attempt::Level(level) = self.next { Some(level) } else { None };
        if replacement.is_some() && !self.named_levels.is_empty() {
            *self.memory.named_levels.lock() = Some(self.named_levels);
        }

        let mut replacements = self.memory.replacements.lock();
        if replacements.len() >= MAX_RESULTS {
            replacements.clear();
        }
        replacements.insert(self.hash, replacement);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const LISTS_LEVELS: &str = "reasoning_effort must be one of low, high, max";

    /// Returns the efforts that an engine gets for one chat. It refuses all but these, and `-` stands for no effort.
    fn attempts(memory: &EffortMemory, variables: &Value, accepted: &[&str], refusal: &str) -> String {
        let mut chat = EngineChat { may_replace_effort: true, ..EngineChat::default() };
        chat.members.insert(VARIABLES.to_owned(), variables.clone());

        let mut attempts = memory.begin(Some(&chat));
        let mut sent = Vec::new();
        loop {
            let mut body = Value::Object(chat.members.clone());
            attempts.apply(&mut body);
            let effort = body[VARIABLES]["reasoning_effort"].as_str().unwrap_or("-");
            sent.push(effort.to_owned());

            if accepted.contains(&effort) {
                attempts.remember();
                return sent.join(" ");
            }
            if !attempts.retry_after(refusal) {
                return sent.join(" ");
            }
        }
    }

    fn effort(word: &str) -> Value {
        json!({ "reasoning_effort": word })
    }

    #[test]
    fn a_refused_word_is_followed_by_the_nearest_level_and_then_by_no_effort() {
        for (word, accepted, refusal, first, later) in [
            ("max", &["max"][..], LISTS_LEVELS, "max", "max"),
            ("medium", &["low", "high"], LISTS_LEVELS, "medium low", "low"),
            ("max", &["high"], "unsupported reasoning_effort", "max high", "high"),
            ("medium", &["-"], "medium is not supported", "medium low", "medium low"),
            ("medium", &["-"], "unsupported reasoning_effort", "medium low -", "-"),
            ("ultra", &["-"], LISTS_LEVELS, "ultra -", "-"),
        ] {
            let memory = EffortMemory::default();
            assert_eq!(attempts(&memory, &effort(word), accepted, refusal), first);
            assert_eq!(attempts(&memory, &effort(word), accepted, refusal), later);
        }
    }

    #[test]
    fn a_refusal_with_another_cause_is_not_remembered() {
        let memory = EffortMemory::default();
        assert_eq!(attempts(&memory, &effort("high"), &[], "no tool is named effort"), "high medium -");
        assert_eq!(attempts(&memory, &effort("high"), &[], "temperature is too large"), "high");
    }

    #[test]
    fn the_variables_of_one_client_change_nothing_for_others() {
        let memory = EffortMemory::default();
        let unusual = json!({ "reasoning_effort": "high", "mode": "brief" });

        assert_eq!(attempts(&memory, &unusual, &["-"], "no effort in this mode"), "high medium -");
        assert_eq!(attempts(&memory, &effort("high"), &["high"], ""), "high");
    }
}
