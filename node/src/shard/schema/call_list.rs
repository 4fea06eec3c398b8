//! Turns the schema of one tool call into that of a list of calls. Pure.

use serde_json::{Value, json};

/// Maximum number of calls that a schema forces. It ends a model that repeats itself.
const MAX_CALLS: u32 = 32;
/// The start of a reference into the schema of one tool.
const TOOL_REFERENCE: &str = "#/anyOf/";

/// Definitions stay at the top, where every engine looks for them.
pub(crate) fn list_of(mut call: Value) -> Value {
    redirect(&mut call);
    let mut list = json!({ "type": "array", "minItems": 1, "maxItems": MAX_CALLS });
    for keyword in ["$defs", "definitions"] {
        if let Some(definitions) = call.as_object_mut().and_then(|call| call.remove(keyword)) {
            list[keyword] = definitions;
        }
    }

    list["items"] = call;
    list
}

fn redirect(schema: &mut Value) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(redirect),
        Value::Object(members) => {
            if let Some(Value::String(reference)) = members.get_mut("$ref")
                && reference.starts_with(TOOL_REFERENCE)
            {
                reference.insert_str(1, "/items");
            }
            members.values_mut().for_each(redirect);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_keep_their_targets() {
        let properties = json!({ "next": { "$ref": "#/anyOf/0" }, "city": { "$ref": "#/$defs/City" } });
        let list =
            list_of(json!({ "anyOf": [{ "properties": properties }], "$defs": { "City": { "const": 1 } } }));
        let tool = &list["items"]["anyOf"][0];
        let follow = |name: &str| list.pointer(&tool["properties"][name]["$ref"].as_str().unwrap()[1..]);
        assert_eq!([follow("next"), follow("city")], [Some(tool), Some(&json!({ "const": 1 }))]);
    }
}
