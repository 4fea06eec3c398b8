//! Takes apart the JSON schemas that a gateway has simplified. `None` stands for a schema that only a JSON grammar can enforce.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

/// Maximum number of steps through a schema's unions and references, which may form a cycle.
const MAX_STEPS: usize = 64;
/// Maximum number of definitions that one argument refers to.
const MAX_DEFINITIONS: usize = 256;
const TYPES: [&str; 6] = ["string", "number", "boolean", "null", "array", "object"];

/// Returns the name and the arguments of each tool in the schema of a call.
pub(super) fn tools(root: &Value) -> Option<Vec<(&str, &Value)>> {
    let calls = root["anyOf"].as_array()?.iter().map(|call| &call["properties"]);
    calls.map(|call| Some((call["name"]["const"].as_str()?, call.get("arguments")?))).collect()
}

/// Whether a schema has no keywords but `type` and these.
pub(super) fn has_only(schema: &Value, keywords: &[&str]) -> bool {
    schema
        .as_object()
        .is_some_and(|all| all.keys().all(|key| key == "type" || keywords.contains(&key.as_str())))
}

fn target<'a>(reference: &str, root: &'a Value) -> Option<&'a Value> {
    root.pointer(reference.strip_prefix('#')?)
}

/// Returns the alternatives of a schema. Each is either a `const`, or has exactly one `type`.
pub(super) fn variants<'a>(schema: &'a Value, root: &'a Value) -> Option<Vec<Value>> {
    let mut open = vec![schema];
    let mut found = Vec::new();
    for _ in 0..MAX_STEPS {
        let Some(schema) = open.pop() else { return Some(found) };
        let keywords = schema.as_object().map_or(0, Map::len);
        match (schema["$ref"].as_str(), schema["anyOf"].as_array()) {
            (Some(reference), _) if keywords == 1 => open.push(target(reference, root)?),
            (_, Some(alternatives)) if keywords == 1 => open.extend(alternatives),
            _ => found.extend(by_type(schema)?),
        }
    }

    None
}

fn by_type(schema: &Value) -> Option<Vec<Value>> {
    if *schema == false || ["$ref", "anyOf", "oneOf", "allOf"].iter().any(|key| schema.get(key).is_some()) {
        return None;
    }

    let types = match &schema["type"] {
        Value::String(name) => vec![name.as_str()],
        Value::Array(names) => names.iter().filter_map(Value::as_str).collect(),
        _ => TYPES.into(),
    };

    let values =
        schema.get("const").map(std::slice::from_ref).or(schema["enum"].as_array().map(Vec::as_slice));
    if let Some(values) = values {
        let values = values.iter().filter(|value| types.iter().any(|name| has_type(value, name)));
        let is_plain = has_only(schema, &["const"]) || has_only(schema, &["enum"]);
        return is_plain.then(|| values.map(|value| json!({ "const": value })).collect());
    }

    let with_type = |name| {
        let has_keywords = schema.is_object() && !["null", "boolean"].contains(&name);
        let mut variant = if has_keywords { schema.clone() } else { json!({}) };
        variant["type"] = json!(name);
        variant
    };
    (types.len() <= TYPES.len() + 1).then(|| types.into_iter().map(with_type).collect())
}

fn has_type(value: &Value, name: &str) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || (name == "integer" && !number.is_f64()),
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}

pub(super) fn is_string(variant: &Value) -> bool {
    variant["type"] == "string" || variant["const"].is_string()
}

/// Returns a part of `root` together with the definitions that it refers to.
pub(super) fn self_contained(schema: &Value, root: &Value) -> Option<Value> {
    let mut schema = json!({ "allOf": [schema] });
    let mut references = Vec::new();
    redirect(&mut schema, &mut references)?;

    let mut definitions = BTreeMap::new();
    while let Some(reference) = references.get(definitions.len()) {
        let mut definition = target(reference, root)?.clone();
        redirect(&mut definition, &mut references)?;
        definitions.insert(format!("d{}", definitions.len()), definition);
    }

    schema["$defs"] = json!(definitions);
    Some(schema)
}

/// Points each reference at the definition that has its index in `references`.
fn redirect(schema: &mut Value, references: &mut Vec<String>) -> Option<()> {
    if let Some(Value::String(reference)) = schema.get_mut("$ref") {
        let index = references.iter().position(|listed| listed == reference).unwrap_or(references.len());
        let original = std::mem::replace(reference, format!("#/$defs/d{index}"));
        references.extend((index == references.len()).then_some(original));
    }

    match schema {
        _ if references.len() > MAX_DEFINITIONS => None,
        Value::Array(items) => items.iter_mut().try_for_each(|item| redirect(item, references)),
        Value::Object(members) => members.values_mut().try_for_each(|member| redirect(member, references)),
        _ => Some(()),
    }
}
