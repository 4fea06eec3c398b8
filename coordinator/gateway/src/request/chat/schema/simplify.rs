//! Reduces a schema to the keywords that constrained decoding enforces.

use std::cell::Cell;
use std::collections::BTreeSet;

use helixflow_proto::json::count_values;
use serde_json::{Map, Value, json};

use super::{ClientSchema, pattern, references};
use crate::request::ignored_fields::IgnoredFields;

type Keywords = Map<String, Value>;

/// Keywords whose value is a schema or a list of schemas.
const WITH_SCHEMAS: [&str; 7] =
    ["additionalItems", "additionalProperties", "allOf", "anyOf", "items", "oneOf", "prefixItems"];
/// Keywords whose value maps names to schemas.
const WITH_NAMED_SCHEMAS: [&str; 4] = ["$defs", "definitions", "patternProperties", "properties"];
/// The other keywords that are enforced.
const WITH_DATA: [&str; 19] = [
    "$anchor",
    "$ref",
    "const",
    "enum",
    "exclusiveMaximum",
    "exclusiveMinimum",
    "format",
    "maxItems",
    "maxLength",
    "maxProperties",
    "maximum",
    "minItems",
    "minLength",
    "minProperties",
    "minimum",
    "multipleOf",
    "pattern",
    "required",
    "type",
];
/// Keywords that restrict values in ways that a context-free grammar cannot. All keywords in none of these lists are annotations.
const UNENFORCEABLE: [&str; 16] = [
    "$dynamicRef",
    "$recursiveRef",
    "contains",
    "dependencies",
    "dependentRequired",
    "dependentSchemas",
    "else",
    "if",
    "maxContains",
    "minContains",
    "not",
    "propertyNames",
    "then",
    "unevaluatedItems",
    "unevaluatedProperties",
    "uniqueItems",
];
/// The formats that are enforced. Any other format is an annotation, as the specification has it.
const FORMATS: [&str; 10] =
    ["date", "date-time", "duration", "email", "hostname", "ipv4", "ipv6", "time", "uri", "uuid"];
/// Engines compute the bounds of numbers with 64-bit integers.
const MAX_BOUND: i64 = 9_000_000_000_000_000_000;
/// The most bytes by which listing the keys of records may grow the schemas of a request.
const MAX_EXPANSION: usize = 256 << 10;
/// The bytes that each value counts for at least, since short values take as much memory as long ones.
const MIN_VALUE_BYTES: usize = 8;

/// The part of [`MAX_EXPANSION`] that is left.
pub(in crate::request::chat) struct Expansion(Cell<usize>);

impl Default for Expansion {
    fn default() -> Self {
        Self(Cell::new(MAX_EXPANSION))
    }
}

pub(super) fn simplify(
    ClientSchema { schema, is_strict }: &ClientSchema,
    Expansion(expansion): &Expansion,
    ignored: &IgnoredFields,
) -> Value {
    let mut referenced = BTreeSet::new();
    references::collect_segments(schema, &mut referenced);
    Simplifier { root: schema, referenced, is_strict: *is_strict, expansion, ignored }.schema(schema)
}

struct Simplifier<'a> {
    root: &'a Value,
    /// The names on the paths of references. What has such a name must stay in its place.
    referenced: BTreeSet<&'a str>,
    is_strict: bool,
    expansion: &'a Cell<usize>,
    ignored: &'a IgnoredFields,
}

impl Simplifier<'_> {
    /// Simplifies a schema or a list of schemas. A malformed one is left for the engine to reject.
    fn schema(&self, schema: &Value) -> Value {
        let original = match schema {
            Value::Array(schemas) => return schemas.iter().map(|schema| self.schema(schema)).collect(),
            // Zod writes `undefined` and `never` like this.
            Value::Object(keywords) if keywords.get("not").is_some_and(allows_all) => {
                return Value::Bool(false);
            }
            Value::Object(keywords) => keywords,
            _ => return schema.clone(),
        };

        let kept =
            original.iter().filter_map(|(name, value)| Some((name.clone(), self.keyword(name, value)?)));
        let mut keywords: Keywords = kept.collect();
        self.simplify_unions(&mut keywords, original.contains_key("discriminator"));
        self.list_keys(&mut keywords);
        simplify_format(&mut keywords);
        clamp_bounds(&mut keywords);

        if !self.is_strict {
            self.relax(&mut keywords);
        }

        Value::Object(keywords)
    }

    /// Returns the new value of a keyword, or `None` if the keyword restricts nothing.
    fn keyword(&self, name: &str, value: &Value) -> Option<Value> {
        match (name, value) {
            _ if WITH_SCHEMAS.contains(&name) => Some(self.schema(value)),
            (_, Value::Object(named)) if WITH_NAMED_SCHEMAS.contains(&name) => {
                Some(named.iter().map(|(name, schema)| (name.clone(), self.schema(schema))).collect())
            }
            ("uniqueItems", Value::Bool(false)) => None,
            ("minProperties", _) if *value == 0 => None,
            ("propertyNames", _) if self.schema(value) == json!({ "type": "string" }) => None,
            ("propertyNames" | "unevaluatedItems" | "unevaluatedProperties", _) if allows_all(value) => None,
            _ if WITH_DATA.contains(&name) || UNENFORCEABLE.contains(&name) => Some(value.clone()),
            _ => (self.referenced.contains(name) && !value.is_string()).then(|| value.clone()),
        }
    }

    fn simplify_unions(&self, keywords: &mut Keywords, has_discriminator: bool) {
        // With a discriminator, the variants exclude each other, so "any" means "exactly one".
        if (has_discriminator || !self.is_strict)
            && !keywords.contains_key("anyOf")
            && !self.referenced.contains("oneOf")
            && let Some(variants) = keywords.remove("oneOf")
        {
            keywords.insert("anyOf".to_owned(), variants);
        }

        if let Some(Value::Array(variants)) =
            keywords.get_mut("anyOf").filter(|_| !self.referenced.contains("anyOf"))
        {
            variants.retain(|variant| *variant != false);
        }
    }

    /// Turns a record whose keys come from an enumeration into an object with these properties.
    fn list_keys(&self, keywords: &mut Keywords) {
        let Some(names) = keywords.get("propertyNames").filter(|_| !keywords.contains_key("properties"))
        else {
            return;
        };

        let target = names["$ref"].as_str().and_then(|path| self.root.pointer(path.strip_prefix('#')?));
        let Some(keys) = target.unwrap_or(names)["enum"].as_array() else { return };

        let values = keywords.get("additionalProperties").cloned().unwrap_or_else(|| json!({}));
        let mut properties = Keywords::new();
        let json = values.to_string();
        let size = json.len().max(MIN_VALUE_BYTES * count_values(json.as_bytes()));
        for key in keys {
            let key = key.as_str().map_or_else(|| key.to_string(), str::to_owned);
            let Some(left) = self.expansion.get().checked_sub(size + key.len()) else {
                return self.expansion.set(0);
            };
            self.expansion.set(left);
            properties.insert(key, values.clone());
        }

        keywords.retain(|name, _| name != "propertyNames");
        keywords.insert("properties".to_owned(), Value::Object(properties));
        keywords.insert("additionalProperties".to_owned(), Value::Bool(false));
    }

    /// Removes what cannot be enforced, and reports it.
    fn relax(&self, keywords: &mut Keywords) {
        let count = |name| {
            keywords
                .get(name)
                .map_or(0, |all| all.as_object().map_or(0, Map::len) + all.as_array().map_or(0, Vec::len))
        };

        let has_optional_properties = count("properties") > count("required");
        keywords.retain(|name, value| {
            let relaxed = match (name.as_str(), &*value) {
                ("pattern", Value::String(pattern)) => pattern::relax(pattern).map(Value::String),
                ("minProperties" | "maxProperties", _) if has_optional_properties => None,
                (name, _) if UNENFORCEABLE.contains(&name) => None,
                _ => return true,
            };

            if relaxed.as_ref() != Some(value) {
                self.ignored.add(&format!("schema.{name}"));
            }

            relaxed.map(|relaxed| *value = relaxed).is_some()
        });
    }
}

fn allows_all(schema: &Value) -> bool {
    *schema == true || schema.as_object().is_some_and(Map::is_empty)
}

/// Narrows bounds such as those of a 64-bit float. Every number within the new bounds still matches.
fn clamp_bounds(keywords: &mut Keywords) {
    for (name, sign) in [("maximum", 1), ("exclusiveMaximum", 1), ("minimum", -1), ("exclusiveMinimum", -1)] {
        let is_beyond =
            |bound: &&mut Value| bound.as_f64().is_some_and(|bound| bound * sign as f64 > MAX_BOUND as f64);
        if let Some(bound) = keywords.get_mut(name).filter(is_beyond) {
            *bound = (sign * MAX_BOUND).into();
        }
    }
}

fn simplify_format(keywords: &mut Keywords) {
    let Some(format) =
        keywords.get("format").and_then(Value::as_str).filter(|format| !FORMATS.contains(format))
    else {
        return;
    };

    // Pydantic's `UUID4` has the format `uuid4`, and checks the version.
    if let Some(version) = format.strip_prefix("uuid").and_then(|version| version.parse::<u8>().ok()) {
        let pattern = format!(
            "^[0-9a-f]{{8}}-[0-9a-f]{{4}}-{version}[0-9a-f]{{3}}-[89ab][0-9a-f]{{3}}-[0-9a-f]{{12}}$"
        );
        keywords.entry("pattern").or_insert(Value::String(pattern));
    }

    keywords.retain(|name, _| name != "format");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn simplified(schema: &Value, is_strict: bool) -> (Value, String) {
        let ignored = IgnoredFields::default();
        (
            simplify(&ClientSchema { schema: schema.clone(), is_strict }, &Expansion::default(), &ignored),
            ignored.list(),
        )
    }

    #[test]
    fn what_restricts_nothing_is_removed_even_from_a_strict_schema() {
        let text = json!({ "type": "string" });
        let data = json!({ "const": { "title": "kept" } });
        for (schema, expected) in [
            (
                json!({ "type": "string", "title": "T", "format": "path", "x-a": 1, "$schema": "s" }),
                text.clone(),
            ),
            (
                json!({ "properties": { "title": data }, "default": {} }),
                json!({ "properties": { "title": data } }),
            ),
            (json!({ "propertyNames": text, "uniqueItems": false, "minProperties": 0 }), json!({})),
            (
                json!({ "minimum": i64::MIN, "maximum": f64::MAX }),
                json!({ "minimum": -MAX_BOUND, "maximum": MAX_BOUND }),
            ),
            (json!({ "anyOf": [{ "not": {} }, text] }), json!({ "anyOf": [text] })),
            (json!({ "oneOf": [text], "discriminator": {} }), json!({ "anyOf": [text] })),
            (
                json!({ "$ref": "#/components/a", "components": { "a": text } }),
                json!({ "$ref": "#/components/a", "components": { "a": text } }),
            ),
            (
                json!({ "propertyNames": { "$ref": "#/$defs/K" }, "additionalProperties": text, "$defs": { "K": { "enum": ["a"] } } }),
                json!({ "properties": { "a": text }, "additionalProperties": false, "$defs": { "K": { "enum": ["a"] } } }),
            ),
        ] {
            assert_eq!(simplified(&schema, true), (expected, String::new()));
        }
    }

    #[test]
    fn what_cannot_be_enforced_is_reported_unless_the_schema_is_strict() {
        let item = json!({ "pattern": "^(?!-)a", "not": { "const": "ab" } });
        let schema = json!({ "uniqueItems": true, "items": { "oneOf": [item] } });
        assert_eq!(simplified(&schema, true), (schema.clone(), String::new()));

        let expected = json!({ "items": { "anyOf": [{ "pattern": "^a" }] } });
        assert_eq!(
            simplified(&schema, false),
            (expected, "schema.not, schema.pattern, schema.uniqueItems".to_owned())
        );
    }

    #[test]
    fn nested_records_do_not_grow_without_bound() {
        let keys: Vec<String> = (0..100).map(|key| key.to_string()).collect();
        let record = |values| json!({ "propertyNames": { "enum": keys }, "additionalProperties": values });
        let nested = (0..30).fold(json!({}), |values, _| record(values));
        assert!(simplified(&nested, false).0.to_string().len() < 2 * MAX_EXPANSION);
    }
}
