//! Messages and tools as template values: their texts contain escape marks, which lookups by name ignore.

use std::collections::BTreeMap;
use std::sync::Arc;

use minijinja::Value;
use minijinja::value::{Enumerator, Object, ObjectRepr, Serde};
use serde_json::Value as Json;

use super::prompt::Message;

/// The variables of a template that come from the client.
#[derive(Clone)]
pub(super) struct ChatValues {
    pub(super) messages: Vec<Value>,
    pub(super) tools: Vec<Value>,
    pub(super) mark: char,
}

impl ChatValues {
    /// Creates the values, with all texts as `text` returns them. `mark` is what it inserts.
    pub(super) fn new(
        messages: &[Message],
        tools: &[Json],
        mark: char,
        text: &dyn Fn(&str) -> String,
    ) -> Self {
        let message = |message: &Message| {
            let role = ("role", Value::from(message.role.as_str()));
            let members =
                message.members.iter().map(|(name, member)| (name.as_str(), value(member, mark, text)));
            map(std::iter::once(role).chain(members), mark, text)
        };

        Self {
            messages: messages.iter().map(message).collect(),
            tools: tools.iter().map(|tool| value(tool, mark, text)).collect(),
            mark,
        }
    }
}

pub(super) fn value(json: &Json, mark: char, text: &dyn Fn(&str) -> String) -> Value {
    match json {
        Json::String(string) => Value::from(text(string)),
        Json::Array(items) => items.iter().map(|item| value(item, mark, text)).collect(),
        Json::Object(members) => {
            map(members.iter().map(|(name, member)| (name.as_str(), value(member, mark, text))), mark, text)
        }
        Json::Null | Json::Bool(_) | Json::Number(_) => Value::from(Serde(json)),
    }
}

fn map<'a>(
    members: impl Iterator<Item = (&'a str, Value)>,
    mark: char,
    text: &dyn Fn(&str) -> String,
) -> Value {
    let mut map = MarkedMap { names: Vec::new(), members: BTreeMap::new(), mark };
    for (name, member) in members {
        map.names.push(Value::from(text(name)));
        map.members.insert(name.to_owned(), member);
    }
    Value::from_object(map)
}

/// A mapping whose names have marks where they are printed, but are found with and without.
#[derive(Debug)]
struct MarkedMap {
    /// In the client's order.
    names: Vec<Value>,
    /// By their names without marks.
    members: BTreeMap<String, Value>,
    mark: char,
}

impl Object for MarkedMap {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Map
    }

    fn get_value(self: &Arc<Self>, name: &Value) -> Option<Value> {
        let name = name.as_str()?;
        self.members.get(name).or_else(|| self.members.get(&name.replace(self.mark, ""))).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Values(self.names.clone())
    }
}
