//! Finds and rewrites the `$ref` keywords of a schema.

use std::collections::BTreeSet;

use serde_json::Value;

const REFERENCE: &str = "$ref";

/// Adds every name on the path of a reference.
pub(super) fn collect_segments<'a>(value: &'a Value, segments: &mut BTreeSet<&'a str>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| collect_segments(item, segments)),
        Value::Object(members) => {
            segments.extend(
                members.get(REFERENCE).and_then(Value::as_str).into_iter().flat_map(|path| path.split('/')),
            );
            members.values().for_each(|member| collect_segments(member, segments));
        }
        _ => {}
    }
}

/// Replaces each reference for which `change` returns another.
pub(super) fn rewrite(value: &mut Value, change: &impl Fn(&str) -> Option<String>) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| rewrite(item, change)),
        Value::Object(members) => {
            if let Some(Value::String(reference)) = members.get_mut(REFERENCE)
                && let Some(changed) = change(reference)
            {
                *reference = changed;
            }
            members.values_mut().for_each(|member| rewrite(member, change));
        }
        _ => {}
    }
}
