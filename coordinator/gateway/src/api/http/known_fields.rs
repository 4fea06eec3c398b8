//! The fields that a request type reads, at every depth. They come from the type's JSON schema, because serde does not report
//! unknown fields inside unions.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use schemars::{JsonSchema, schema_for};
use serde_json::{Map, Value};

use crate::request::ignored_fields::IgnoredFields;

/// Ends the descent into recursive types.
const MAX_DEPTH: usize = 16;

/// The fields of an object, of a list's objects, or of all variants of a union. Empty for free-form values such as schemas.
#[derive(Debug, Default)]
pub(super) struct KnownFields(BTreeMap<String, KnownFields>);

impl KnownFields {
    /// Returns the fields of three types from a cache: generating a JSON schema costs more than the rest of a short request.
    pub(super) fn of<A: JsonSchema + 'static, B: JsonSchema + 'static, C: JsonSchema + 'static>() -> Arc<Self>
    {
        static CACHE: Mutex<BTreeMap<TypeId, Arc<KnownFields>>> = Mutex::new(BTreeMap::new());

        let generate = || {
            let mut fields = Self::default();
            for root in [schema_for!(A), schema_for!(B), schema_for!(C)] {
                fields.add(root.as_value(), root.as_value(), 0);
            }
            Arc::new(fields)
        };
        Arc::clone(CACHE.lock().entry(TypeId::of::<(A, B, C)>()).or_insert_with(generate))
    }

    fn add(&mut self, schema: &Value, root: &Value, depth: usize) {
        if depth > MAX_DEPTH {
            return;
        }

        let target = schema["$ref"].as_str().and_then(|reference| root.pointer(reference.strip_prefix('#')?));
        let variants =
            ["anyOf", "oneOf", "allOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten();
        for part in variants.chain(target).chain(schema.get("items")) {
            self.add(part, root, depth + 1);
        }

        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            self.0.entry(name.clone()).or_default().add(field, root, depth + 1);
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Removes the fields that are `null`, which clients send for "not set", and reports the unknown ones.
    pub(super) fn clean(&self, object: &mut Map<String, Value>, prefix: &str, ignored: &IgnoredFields) {
        object.retain(|_, value| !value.is_null());
        for (name, value) in object {
            match self.0.get(name) {
                Some(fields) if fields.0.is_empty() => {}
                Some(fields) => fields.clean_value(value, &format!("{prefix}{name}."), ignored),
                None => ignored.add(&format!("{prefix}{name}")),
            }
        }
    }

    fn clean_value(&self, value: &mut Value, prefix: &str, ignored: &IgnoredFields) {
        match value {
            Value::Object(object) => self.clean(object, prefix, ignored),
            Value::Array(items) => items.iter_mut().for_each(|item| self.clean_value(item, prefix, ignored)),
            _ => {}
        }
    }
}
