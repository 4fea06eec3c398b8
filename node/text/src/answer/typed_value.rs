//! Converts an unquoted value to JSON. Only the tool's schema tells whether `3` is a number or a string.

use serde_json::Value;

use super::json::{JsonReader, Progress, is_word_character, literal, normalize, push_escaped, push_string};
use super::markers::Lexeme;

/// A longer value is not a number.
const MAX_WORD_BYTES: usize = 64;
/// Bounds the work on a schema whose references form a cycle.
const MAX_ALTERNATIVES: usize = 64;

/// A set of JSON types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Types(u8);

impl Types {
    pub(super) const STRING: Self = Self(1);
    pub(super) const ARRAY: Self = Self(2);
    pub(super) const OBJECT: Self = Self(4);
    const NUMBER: Self = Self(8);
    const BOOLEAN: Self = Self(16);
    const NULL: Self = Self(32);
    const ANY: Self = Self(63);
    pub(super) const NOT_STRING: Self = Self(62);

    /// Returns the types that a schema allows at a path of keys. A key of an array is ignored.
    pub(super) fn at<'a>(root: &Value, path: impl IntoIterator<Item = &'a str>) -> Self {
        let mut schemas = alternatives(root, vec![root]);
        for key in path {
            let children = schemas.iter().filter_map(|schema| {
                schema["properties"].get(key).or(schema.get("items")).or(schema.get("additionalProperties"))
            });
            schemas = alternatives(root, children.collect());
        }

        let bits = schemas.into_iter().flat_map(Self::named_in).fold(0, |all, types| all | types.0);
        if bits == 0 { Self::ANY } else { Self(bits) }
    }

    fn named_in(schema: &Value) -> impl Iterator<Item = Self> {
        let names = schema["type"].as_array().into_iter().flatten().chain(schema.get("type"));
        let values = schema["enum"].as_array().into_iter().flatten().chain(schema.get("const"));
        let nullable = (schema["nullable"] == true).then_some(Self::NULL);
        names.filter_map(|name| Self::named(name.as_str()?)).chain(values.map(Self::of)).chain(nullable)
    }

    fn named(name: &str) -> Option<Self> {
        Some(match name.to_ascii_lowercase().as_str() {
            "string" => Self::STRING,
            "array" => Self::ARRAY,
            "object" => Self::OBJECT,
            "number" | "integer" => Self::NUMBER,
            "boolean" => Self::BOOLEAN,
            "null" => Self::NULL,
            _ => return None,
        })
    }

    const fn of(value: &Value) -> Self {
        match value {
            Value::String(_) => Self::STRING,
            Value::Array(_) => Self::ARRAY,
            Value::Object(_) => Self::OBJECT,
            Value::Number(_) => Self::NUMBER,
            Value::Bool(_) => Self::BOOLEAN,
            Value::Null => Self::NULL,
        }
    }

    /// Returns the type of the JSON value that has this first character.
    pub(super) const fn starting_with(first: char) -> Self {
        match first {
            '"' => Self::STRING,
            '[' => Self::ARRAY,
            '{' => Self::OBJECT,
            't' | 'f' => Self::BOOLEAN,
            'n' => Self::NULL,
            _ => Self::NUMBER,
        }
    }

    pub(super) const fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Adds the schemas that these schemas combine or refer to.
fn alternatives<'a>(root: &'a Value, mut schemas: Vec<&'a Value>) -> Vec<&'a Value> {
    let mut next = 0;
    while let Some(schema) = schemas.get(next).copied().filter(|_| schemas.len() < MAX_ALTERNATIVES) {
        let target = schema["$ref"].as_str().and_then(|reference| root.pointer(reference.strip_prefix('#')?));
        let variants =
            ["anyOf", "oneOf", "allOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten();
        schemas.extend(target.into_iter().chain(variants).take(MAX_ALTERNATIVES));
        next += 1;
    }

    schemas
}

/// A value that is being read. It streams as soon as its type is certain.
#[derive(Clone, Debug, Default)]
pub(super) enum TypedValue {
    /// Short enough for a number or a constant.
    Word(Types, String),
    /// JSON if all of it is valid, and otherwise a string.
    Ambiguous(String),
    #[default]
    String,
    Json(JsonReader, Progress),
}

impl TypedValue {
    pub(super) fn new(types: Types, out: &mut String) -> Self {
        if types != Types::STRING {
            return Self::Word(types, String::new());
        }
        out.push('"');
        Self::String
    }

    pub(super) fn push(&mut self, character: char, out: &mut String) -> Progress {
        match self {
            Self::Word(_, text)
                if text.len() < MAX_WORD_BYTES
                    && (is_word_character(character) || character.is_whitespace()) =>
            {
                text.push(character);
            }
            Self::Word(types, text) => {
                *self = Self::after_word(*types, std::mem::take(text), character, out);
                return self.push(character, out);
            }
            Self::Ambiguous(text) => text.push(character),
            Self::String => push_escaped(character, out),
            Self::Json(reader, progress @ Progress::More) => {
                *progress = reader.push(Lexeme::Char(character), out);
            }
            Self::Json(..) if character.is_whitespace() => {}
            Self::Json(_, progress) => *progress = Progress::Invalid,
        }

        if matches!(self, Self::Json(_, Progress::Invalid)) { Progress::Invalid } else { Progress::More }
    }

    fn after_word(types: Types, text: String, next: char, out: &mut String) -> Self {
        let is_container =
            (next == '[' && types.has(Types::ARRAY)) || (next == '{' && types.has(Types::OBJECT));
        match (is_container && text.trim().is_empty(), types.has(Types::STRING)) {
            (true, true) => Self::Ambiguous(text),
            (true, false) => Self::Json(JsonReader::default(), Progress::More),
            (false, _) => {
                out.push('"');
                text.chars().for_each(|character| push_escaped(character, out));
                Self::String
            }
        }
    }

    /// Ends the value. Returns whether it is valid.
    pub(super) fn finish(&self, out: &mut String) -> bool {
        match self {
            Self::Word(types, text) => {
                let is_allowed = |json: &&str| {
                    let kind = json.parse().map_or(Types::NUMBER, |value| Types::of(&value));
                    types.has(kind) || !types.has(Types::STRING)
                };
                match literal(text.trim()).filter(is_allowed) {
                    Some(json) => out.push_str(json),
                    None => push_string(text, out),
                }
            }
            Self::Ambiguous(text) => match normalize(text) {
                Some(json) => out.push_str(&json),
                None => push_string(text, out),
            },
            Self::String => out.push('"'),
            Self::Json(_, progress) => return *progress == Progress::Done,
        }

        true
    }
}
