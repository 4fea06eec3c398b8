//! Simplifies the schemas of tools that a chat template cannot print. Many templates expect `properties`, a single `type`, or
//! a `default` that is a string.

use serde_json::{Map, Value, json};

use super::error::ChatError;

/// Renders a chat, with simpler `tools` if the template fails on these. They keep the form that was rendered.
pub fn with_printable_tools<T>(
    tools: &mut [Value],
    render: impl Fn(&[Value]) -> Result<T, ChatError>,
) -> Result<T, ChatError> {
    let failure = match render(tools) {
        Err(error @ (ChatError::Failed(_) | ChatError::Refused(_))) => error,
        other => return other,
    };

    for simplify in [complete, flatten] {
        let before = tools.to_vec();
        let functions = tools.iter_mut().filter_map(|tool| tool.get_mut("function")?.as_object_mut());
        functions
            .filter_map(|function| function.entry("parameters").or_insert(json!({})).as_object_mut())
            .for_each(simplify);

        if *tools != before
            && let Ok(rendered) = render(tools)
        {
            return Ok(rendered);
        }
    }

    Err(failure)
}

fn complete(parameters: &mut Map<String, Value>) {
    for (keyword, empty) in [("type", json!("object")), ("properties", json!({})), ("required", json!([]))] {
        parameters.entry(keyword).or_insert(empty);
    }
}

/// Gives each argument one type and a description. The model still sees the rest of its schema, at the end of that description.
fn flatten(parameters: &mut Map<String, Value>) {
    let properties = parameters.get_mut("properties").and_then(Value::as_object_mut);
    for schema in properties.into_iter().flat_map(Map::values_mut) {
        let kind = main_type(schema).unwrap_or("string").to_owned();
        let mut rest = schema.as_object().cloned().unwrap_or_default();
        let mut description =
            rest.shift_remove("description").as_ref().and_then(Value::as_str).unwrap_or_default().to_owned();
        if rest.iter().any(|(keyword, value)| keyword != "type" || *value != kind) {
            description =
                format!("{description} JSON schema: {}", Value::Object(rest)).trim_start().to_owned();
        }

        *schema = json!({ "type": kind, "description": description });
    }
}

fn main_type(schema: &Value) -> Option<&str> {
    let named =
        schema["type"].as_array().into_iter().flatten().chain(schema.get("type")).filter_map(Value::as_str);
    let variants =
        ["anyOf", "oneOf", "allOf"].into_iter().filter_map(|keyword| schema[keyword].as_array()).flatten();

    let implied = schema["enum"].get(0).or(schema.get("const")).map(|value| match value {
        Value::Number(_) => "number",
        Value::Bool(_) => "boolean",
        _ => "string",
    });

    let reference = schema.get("$ref").map(|_| "object");
    named.chain(variants.filter_map(main_type)).chain(implied).chain(reference).find(|kind| *kind != "null")
}
