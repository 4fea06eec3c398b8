//! The fields of the HTTP API's requests, from the OpenAPI document, and the shapes to which they grow.

use std::collections::BTreeSet;

use bytes::Bytes;
use helixflow_proto::json::count_values;
use serde_json::{Value, json};

use super::Field;
use crate::request::limits::max_values;
use crate::tests::TestGateway;
use crate::tests::routes::{TRANSCRIPTIONS, UPLOAD, form, json_sample};

/// Stands for the field that grows.
const HOLE: &str = "HOLE";
/// Ends the descent into recursive types.
const MAX_DEPTH: usize = 8;
/// Texts before, within and after a grown value. The middle one is repeated, with a number for `#` and a valid item for `*`.
const SHAPES: [[&str; 3]; 13] = [
    ["\"", "a", "\""],
    ["\"", "\u{7f}", "\""],
    ["[", "0,", "0]"],
    ["[", "\"a\",", "\"a\"]"],
    ["[", "[0],", "[0]]"],
    ["[", "[[[[0]]]],", "0]"],
    ["[", "*,", "*]"],
    ["{", "\"#\":0,", "\"a\":0}"],
    ["{\"properties\":{", "\"#\":{\"type\":\"string\"},", "\"a\":{}}}"],
    ["{\"anyOf\":[", "{\"items\":{\"const\":0}},", "{}]}"],
    ["{\"enum\":[", "[[[[0]]]],", "0]}"],
    ["{\"pattern\":\"", "(a)", "\"}"],
    ["\"{\\\"a\\\":[", "[[[[0]]]],", "0]}\""],
];

/// Returns the choices of [`grow`] that stay within the limit of values.
pub(super) fn parsed_shapes() -> impl Iterator<Item = usize> {
    (0..2 * SHAPES.len()).step_by(2)
}

/// Returns JSON of at most this size, and the name of its shape. Half of the shapes stay within the limit of values.
pub(super) fn grow(size: usize, choice: usize, item: &str) -> (String, String) {
    let [start, middle, end] = SHAPES[choice / 2 % SHAPES.len()];
    let is_within = choice.is_multiple_of(2);
    let middle = middle.replace('*', item);
    let mut json = start.to_owned();
    let values = count_values(middle.as_bytes()) - 1;
    let limit = (max_values(size) - 1000).checked_div(values).filter(|_| is_within).unwrap_or(usize::MAX);
    let count = limit.min((size - 2 * item.len() - 64) / (middle.len() + 6 * middle.matches('#').count()));

    if middle.contains('#') {
        json.extend((0..count).map(|number| middle.replace('#', &number.to_string())));
    } else {
        json += &middle.repeat(count);
    }

    json += &end.replace('*', item);
    json += &" ".repeat(size.saturating_sub(json.len()));
    (json, format!("{start}{middle:.40} {count} times"))
}

pub(super) async fn list(gateway: &TestGateway) -> Vec<Field> {
    let document = Document(gateway.call_http("/openapi.json", None).await.1);
    let mut fields = Vec::new();
    for route in gateway.http_routes().await {
        let Some(path) = route.strip_prefix("POST ") else { continue };
        let Some(content) = document.0["paths"][path]["post"]["requestBody"]["content"].as_object() else {
            continue;
        };

        let schema = &content.values().next().unwrap()["schema"];
        let mut holes = Vec::new();
        document.add_holes(schema, "", 0, &mut holes);

        let mut seen = BTreeSet::new();
        holes.retain(|hole| !hole.path.is_empty() && seen.insert(hole.value.to_string()));
        holes.push(Hole {
            path: ".unknown".to_owned(),
            value: json!({ "unknown": HOLE }),
            item: json!(0),
            is_free_form: true,
        });

        fields.extend(holes.into_iter().map(|hole| field(&route, hole)));
    }

    fields
}

fn field(route: &str, Hole { path, value, item, is_free_form }: Hole) -> Field {
    let name = path.split('.').nth(1).unwrap().to_owned();
    let mut request = json_sample(route, "m");
    if route == "POST /v1/completions" {
        request["prompt"] = json!(vec!["x"; 128]);
    }

    request[&name] = value[&name].clone();
    let request = request.to_string();
    let item = item.to_string();
    let is_form = [TRANSCRIPTIONS, UPLOAD].contains(&route);
    let grow = move |size, choice| {
        let (json, shape) = grow(size, choice, &item);
        let body = if is_form {
            form(&[("model", "m"), ("file", "x"), (&name, &json)])
        } else {
            Bytes::from(request.replace(&format!("\"{HOLE}\""), &json))
        };
        (body, shape)
    };
    Field { route: route.to_owned(), path, is_free_form, grow: Box::new(grow) }
}

/// A value that is valid except for [`HOLE`] at one path.
struct Hole {
    path: String,
    value: Value,
    /// A valid item, if the field is a list.
    item: Value,
    is_free_form: bool,
}

struct Document(Value);

impl Document {
    /// Returns the schemas that a schema stands for, without references and unions.
    fn variants<'a>(&'a self, schema: &'a Value) -> Vec<&'a Value> {
        if let Some(reference) = schema["$ref"].as_str() {
            return self.variants(self.0.pointer(&reference[1..]).unwrap());
        }
        match ["allOf", "anyOf", "oneOf"].into_iter().find_map(|key| schema[key].as_array()) {
            Some(parts) => parts.iter().flat_map(|part| self.variants(part)).collect(),
            None => vec![schema],
        }
    }

    /// Returns a small value that the gateway accepts for the field with this name.
    fn sample(&self, schema: &Value, name: &str) -> Value {
        let schema = self.variants(schema)[0];
        if let Some(value) = schema.get("const").or(schema["enum"].get(0)) {
            return value.clone();
        }

        match (schema["type"].get(0).unwrap_or(&schema["type"]).as_str(), name) {
            (Some("array"), _) => json!([self.sample(&schema["items"], name)]),
            (Some("string"), "role") => json!("user"),
            (Some("string"), "type") if schema["description"].as_str().is_none() => json!("text"),
            (Some("string"), "type") => json!("function"),
            (Some("string"), _) => json!("x"),
            (Some("integer" | "number"), _) => json!(1),
            (Some("boolean"), _) => json!(true),
            _ => self.sample_object(schema),
        }
    }

    fn sample_object(&self, schema: &Value) -> Value {
        let properties = schema["properties"].as_object().into_iter().flatten();
        let is_tool =
            ["parameters", "input_schema"].iter().any(|name| schema["properties"].get(name).is_some());
        let is_needed = |name: &str| {
            schema["required"].as_array().is_some_and(|names| names.contains(&json!(name)))
                || name == "role"
                || (is_tool && ["type", "name", "strict"].contains(&name))
        };
        let needed = properties.filter(|(name, _)| is_needed(name));
        Value::Object(needed.map(|(name, field)| (name.clone(), self.sample(field, name))).collect())
    }

    fn add_holes(&self, schema: &Value, path: &str, depth: usize, holes: &mut Vec<Hole>) {
        let variants = self.variants(schema);
        let item = variants
            .iter()
            .find_map(|variant| variant.get("items"))
            .map_or(json!(0), |item| self.sample(item, ""));
        let is_free_form = variants.iter().any(|variant| {
            let kind = variant["type"].get(0).unwrap_or(&variant["type"]);
            variant["properties"].is_null()
                && (kind.is_null() || kind == "object" || path.ends_with("arguments"))
        });
        holes.push(Hole { path: path.to_owned(), value: json!(HOLE), item, is_free_form });

        for variant in
            variants.into_iter().filter(|_| depth < MAX_DEPTH && path.matches(".tools").count() < 2)
        {
            let items = variant.get("items").map(|items| (None, items));
            let properties = variant["properties"].as_object().into_iter().flatten();
            for (name, inner) in properties.map(|(name, inner)| (Some(name), inner)).chain(items) {
                let first = holes.len();
                self.add_holes(
                    inner,
                    &name.map_or(format!("{path}.0"), |name| format!("{path}.{name}")),
                    depth + 1,
                    holes,
                );

                for Hole { value, .. } in &mut holes[first..] {
                    let inner = value.take();
                    match name {
                        Some(name) => {
                            *value = self.sample_object(variant);
                            value[name] = inner;
                        }
                        None => *value = json!([inner]),
                    }
                }
            }
        }
    }
}
