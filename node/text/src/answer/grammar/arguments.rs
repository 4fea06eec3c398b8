//! Rules for the arguments of formats other than JSON. The parser must read whatever they allow as a value that matches the schema.

use serde_json::{Value, json};

use super::rules::{Member, Rules, SPACE, any_of, literal};
use super::schemas::{has_only, is_string, variants};
use super::strings;
use crate::answer::formats::{ArgumentSyntax, Marker};
use crate::answer::python::is_name_character;

/// Depth below which values are JSON, which all formats also read. It ends recursive schemas.
const MAX_DEPTH: usize = 5;
/// A key that the schema does not list.
const OTHER_KEY: &str = "/[a-zA-Z_][a-zA-Z0-9_.-]{0,63}/";
const COMMA: &str = "/, ?/";
static ANY_VALUE: Value = Value::Bool(true);

impl Rules<'_> {
    /// Returns the rule for the members of an object, without the syntax around them.
    pub(super) fn members(&mut self, schema: &Value, depth: usize) -> Option<String> {
        if !has_only(schema, &["properties", "required", "additionalProperties"]) {
            return None;
        }

        let required =
            Vec::from_iter(schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str));
        let properties = schema["properties"].as_object();
        let others = schema.get("additionalProperties");
        let listed = properties.into_iter().flatten().map(|(key, value)| (key.as_str(), value));

        let unlisted = required.iter().filter(|key| schema["properties"].get(key).is_none());
        let all = Vec::from_iter(listed.chain(unlisted.map(|key| (*key, others.unwrap_or(&ANY_VALUE)))));
        let mut members = Vec::new();
        for (key, value) in &all {
            let is_plain = !key.is_empty() && !key.starts_with('/') && key.chars().all(is_name_character);
            let rule = self.member(&is_plain.then(|| literal(key))?, value, depth)?;
            members.push(Member { rule: self.rule(rule)?, is_required: required.contains(key) });
        }

        let syntax = self.format.calls.arguments;
        let other =
            match others.or(properties.is_none().then_some(&ANY_VALUE)).filter(|others| **others != false) {
                // An element's closing tag repeats its key, which a grammar cannot do for unknown keys.
                Some(_) if syntax == ArgumentSyntax::Elements => return None,
                Some(others) => {
                    let listed = any_of(all.iter().map(|(key, _)| literal(key)));
                    let key =
                        listed.map_or(OTHER_KEY.to_owned(), |listed| format!("({OTHER_KEY} & ~{listed})"));
                    let rule = self.member(&key, others, depth.max(MAX_DEPTH - 2))?;
                    Some(self.rule(rule)?)
                }
                None => None,
            };

        let has_commas = matches!(syntax, ArgumentSyntax::Json | ArgumentSyntax::Python);
        self.permutation(members, other, if has_commas { COMMA } else { "" })
    }

    fn member(&mut self, key: &str, schema: &Value, depth: usize) -> Option<String> {
        let sign = match self.format.calls.arguments {
            ArgumentSyntax::Tags | ArgumentSyntax::TagLines => return self.tag(key, schema),
            ArgumentSyntax::Elements => return self.element(key, schema, depth),
            ArgumentSyntax::Python => "=",
            ArgumentSyntax::Json | ArgumentSyntax::Envelope => ": ?",
        };
        Some(format!("{} {}", self.terminal(format!("{key} /{sign}/"))?, self.quoted_value(schema, depth)?))
    }

    /// Returns the texts that stand for the strings of a schema, and its other variants. Unless the format declares the type, a text such
    /// as `3` is read as another type if the schema has one, so that type must accept all its values.
    fn split(&self, schema: &Value, declares_type: bool) -> Option<(Option<String>, Vec<Value>)> {
        let (texts, others): (Vec<_>, Vec<_>) = variants(schema, self.root)?.into_iter().partition(is_string);
        let is_open = |variant: &Value| has_only(variant, &[]) && variant["type"] != "integer";
        let is_unambiguous = declares_type
            || texts.iter().all(|text| text.get("const").is_some())
            || others.iter().all(|other| is_open(other) || other.get("const") == Some(&Value::Null));
        let mut texts = texts.iter().map(strings::text).collect::<Option<Vec<_>>>()?;

        // The lexer would go on reading `null` as the beginning of a string.
        let has_null =
            !declares_type && !texts.is_empty() && others.iter().any(|other| other["type"] == "null");
        texts.extend(has_null.then(|| literal("null")));
        is_unambiguous.then(|| (any_of(texts), others))
    }

    fn tag(&mut self, key: &str, schema: &Value) -> Option<String> {
        let calls = self.format.calls;
        let [key_open, key_close, value_close, call_close] =
            [Marker::KeyOpen, Marker::KeyClose, Marker::ValueClose, Marker::CallClose]
                .map(|marker| self.marker(marker));
        let key_open = key_open?;
        let key_close = key_close?;
        let value_close = value_close?;

        let value_open =
            self.marker(Marker::ValueOpen).map(|open| format!("{SPACE} {open}")).unwrap_or_default();
        let line = if calls.arguments == ArgumentSyntax::TagLines { r#""\n""# } else { "" };
        let [text_open, json_open] = calls
            .type_attributes
            .unwrap_or_default()
            .map(|attribute| format!("{key_open} {key} {key_close} /(?:{attribute})/ {value_open} {line}"));

        let (texts, others) = self.split(schema, calls.type_attributes.is_some())?;
        let mut alternatives = Vec::new();
        if let Some(texts) = texts {
            // The parser would end the value at each of these.
            let after_call = any_of(
                [Marker::SectionClose, Marker::CallOpen].into_iter().filter_map(|marker| self.marker(marker)),
            )?;
            let ends = format!(r"({value_close} | {key_open} | {} /\s*/ {after_call})", call_close?);
            let value = self.terminal(format!("{} {line} {value_close}", strings::without(&texts, &ends)))?;
            alternatives.push(format!("{} {value}", self.terminal(text_open)?));
        }

        if !others.is_empty() {
            let value = self.json_variants(&others)?;
            let close = self.terminal(format!("{line} {value_close}"))?;
            alternatives.push(format!("{} {value} {close}", self.terminal(json_open)?));
        }

        Some(format!("{} {SPACE}", any_of(alternatives)?))
    }

    /// Returns the rule for JSON, and for Python's constants, which templates print without `tojson`.
    fn json_variants(&mut self, variants: &[Value]) -> Option<String> {
        let constants = variants.iter().filter_map(|variant| match variant["type"].as_str()? {
            "boolean" => Some("/True|False/".to_owned()),
            "null" => Some(literal("None")),
            _ => None,
        });
        any_of(constants.chain([self.json(&json!({ "anyOf": variants }))?]))
    }

    fn element(&mut self, key: &str, schema: &Value, depth: usize) -> Option<String> {
        let tag = self.marker(Marker::Element)?;
        let open = self.terminal(format!(r#"{tag} {key} ">""#))?;
        let close = format!(r#"{tag} "/" {key} ">""#);
        let (texts, others) = self.split(schema, false)?;
        let mut alternatives = Vec::new();
        if let Some(texts) = &texts {
            alternatives.push(self.terminal(format!("{} {close}", strings::without(texts, &tag)))?);
        }

        let close = self.terminal(close)?;

        // An empty element would not tell which of several containers it is.
        let is_alone = texts.is_none() && others.iter().filter(|other| other["type"] != "null").count() == 1;
        for variant in &others {
            let children = match variant["type"].as_str().filter(|_| is_alone && depth < MAX_DEPTH) {
                Some("object") => self.members(variant, depth + 1),
                Some("array") => {
                    self.items(variant, "", |rules, item| rules.element(&literal("item"), item, depth + 1))
                }
                _ => None,
            };
            let children = children.map(|children| format!("{SPACE} {children}"));
            let content = children.or_else(|| self.json_variants(std::slice::from_ref(variant)))?;
            alternatives.push(format!("{content} {close}"));
        }

        Some(format!("{open} {} {SPACE}", any_of(alternatives)?))
    }

    fn items(
        &mut self,
        array: &Value,
        separator: &str,
        item: impl FnOnce(&mut Self, &Value) -> Option<String>,
    ) -> Option<String> {
        if !has_only(array, &["items", "minItems", "maxItems"]) || array["items"].is_array() {
            return None;
        }

        let item = item(self, array.get("items").unwrap_or(&ANY_VALUE)).and_then(|item| self.rule(item))?;
        let min = array["minItems"].as_u64().unwrap_or(0);
        let rest = match (min.saturating_sub(1), array["maxItems"].as_u64()) {
            (_, Some(0)) => return None,
            (_, Some(1)) => String::new(),
            (least, Some(max)) => format!("({separator} {item}){{{least},{}}}", max - 1),
            (least, None) => format!("({separator} {item}){{{least},}}"),
        };
        Some(format!("({item} {rest}){}", if min == 0 { "?" } else { "" }))
    }

    /// Returns the rule for a value of Gemma 4 or Python.
    fn quoted_value(&mut self, schema: &Value, depth: usize) -> Option<String> {
        let Some(variants) = variants(schema, self.root).filter(|_| depth < MAX_DEPTH) else {
            return self.json(schema);
        };

        let quote = self.marker(Marker::Quote);
        let mut alternatives = Vec::new();
        let mut as_json = Vec::new();
        for variant in variants {
            let own = match (&quote, variant["type"].as_str()) {
                (Some(quote), _) if is_string(&variant) => strings::text(&variant).and_then(|texts| {
                    self.terminal(format!("{quote} {} {quote}", strings::without(&texts, quote)))
                }),
                (Some(_), Some("object")) => {
                    self.members(&variant, depth + 1).map(|members| format!(r#""{{" {members} "}}""#))
                }
                (_, Some("array")) => self
                    .items(&variant, COMMA, |rules, item| rules.quoted_value(item, depth + 1))
                    .map(|items| format!(r#""[" {items} "]""#)),
                _ => None,
            };

            match own {
                Some(own) => alternatives.push(own),
                None => as_json.push(variant),
            }
        }

        if !as_json.is_empty() {
            alternatives.push(self.json_variants(&as_json)?);
        }

        self.rule(any_of(alternatives)?)
    }
}
