//! Combines the schemas of tools into the schema of one call.

use serde_json::{Map, Value, json};

use super::references;

/// The keywords that hold the targets of references.
const DEFINITIONS: [&str; 2] = ["$defs", "definitions"];

/// Returns the schema of a call of any of these tools, each with the schema of its arguments, or else of an answer.
pub(in crate::request::chat) fn call_or_answer(tools: Vec<(&str, Value)>, answer: Option<Value>) -> Value {
    let mut whole = Map::new();
    let mut variants = Vec::new();
    for (number, (name, mut arguments)) in tools.into_iter().enumerate() {
        embed(&mut arguments, number, "/properties/arguments", &mut whole);
        if let Some(arguments) = arguments.as_object_mut() {
            arguments.entry("type").or_insert_with(|| json!("object"));
        }

        variants.push(json!({
            "type": "object",
            "properties": { "name": { "const": name }, "arguments": arguments },
            "required": ["name", "arguments"],
            "additionalProperties": false,
        }));
    }

    if let Some(mut answer) = answer {
        embed(&mut answer, variants.len(), "", &mut whole);
        variants.push(answer);
    }

    whole.insert("anyOf".to_owned(), Value::Array(variants));
    Value::Object(whole)
}

/// Prepares a schema for its place within a variant. Its definitions move to the top, where every engine looks for them, and
/// get a prefix if another tool uses one of their names differently.
fn embed(part: &mut Value, variant: usize, place: &str, whole: &mut Map<String, Value>) {
    references::rewrite(part, &|reference| {
        let path = reference.strip_prefix('#').filter(|_| split_definition(reference).is_none())?;
        Some(format!("#/anyOf/{variant}{place}{}", path.trim_end_matches('/')))
    });

    let has_conflict = DEFINITIONS.into_iter().any(|key| {
        let mut own = part[key].as_object().into_iter().flatten();
        own.any(|(name, definition)| {
            whole.get(key).and_then(|all| all.get(name)).is_some_and(|other| other != definition)
        })
    });
    let prefix = if has_conflict { format!("variant{variant}-") } else { String::new() };
    references::rewrite(part, &|reference| {
        split_definition(reference).map(|(key, path)| format!("#/{key}/{prefix}{path}"))
    });

    for key in DEFINITIONS {
        if let Some(Value::Object(own)) = part.as_object_mut().and_then(|part| part.remove(key))
            && let Value::Object(all) = whole.entry(key).or_insert_with(|| json!({}))
        {
            all.extend(own.into_iter().map(|(name, definition)| (format!("{prefix}{name}"), definition)));
        }
    }
}

/// Splits a reference to a definition into the keyword and the rest of the path.
fn split_definition(reference: &str) -> Option<(&str, &str)> {
    reference.strip_prefix("#/")?.split_once('/').filter(|(key, _)| DEFINITIONS.contains(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reference_leads_to_the_definition_of_its_own_tool() {
        let arguments = |kind| {
            json!({
                "properties": { "place": { "$ref": "#/$defs/Place" }, "next": { "$ref": "#" } },
                "$defs": { "Place": { "items": { "$ref": "#/$defs/City" } }, "City": { "type": kind } },
            })
        };

        let kinds = ["string", "string", "number"];
        let whole = call_or_answer(
            kinds.map(|kind| ("tool", arguments(kind))).into(),
            Some(json!({ "items": { "$ref": "#" } })),
        );
        let follow = |schema: &Value| whole.pointer(&schema["$ref"].as_str().unwrap()[1..]).unwrap();

        for (number, kind) in kinds.into_iter().enumerate() {
            let arguments = &whole["anyOf"][number]["properties"]["arguments"];
            assert_eq!(follow(&follow(&arguments["properties"]["place"])["items"])["type"], kind);
            assert_eq!(follow(&arguments["properties"]["next"]), arguments);
        }

        assert_eq!(whole["$defs"].as_object().unwrap().len(), 4, "equal definitions are shared");
        assert_eq!(follow(&whole["anyOf"][3]["items"]), &whole["anyOf"][3]);
    }
}
