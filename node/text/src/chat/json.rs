//! The `tojson` filter of Hugging Face's transformers: the output of Python's `json.dumps`, with its options.
//!
//! The template engine's own filter escapes `<`, `>`, `&` and `'` for HTML, which would change the prompt.

use std::fmt::Write;

use minijinja::value::{Kwargs, ValueKind};
use minijinja::{Error, ErrorKind, State, Value};

use super::sorting::sort_key;

/// Maximum indentation: templates need no more, and a malicious one could request gigabytes.
const MAX_INDENT: usize = 16;
/// Maximum depth of lists and mappings in each other, so that a malicious template cannot exhaust the stack.
const MAX_DEPTH: usize = 100;
/// The template engine charges one unit of fuel for 64 bytes.
const BYTES_PER_FUEL: usize = 64;

/// Implements `{{ value | tojson }}` with `indent`, `separators`, `sort_keys` and `ensure_ascii`.
#[expect(clippy::needless_pass_by_value, reason = "the template engine passes keyword arguments by value")]
pub(crate) fn to_json(state: &State<'_, '_>, value: &Value, options: Kwargs) -> Result<String, Error> {
    let indent: Option<usize> = options.get("indent")?;
    let separators: Option<Vec<String>> = options.get("separators")?;
    let (item, key) = match separators.as_deref() {
        None => (if indent.is_some() { "," } else { ", " }, ": "),
        Some([item, key]) => (item.as_str(), key.as_str()),
        Some(_) => return Err(error("separators must be two strings")),
    };

    let sort_keys = options.get::<Option<bool>>("sort_keys")?.unwrap_or(false);
    let ensure_ascii = options.get::<Option<bool>>("ensure_ascii")?.unwrap_or(false);
    options.assert_all_used()?;
    if indent.is_some_and(|width| width > MAX_INDENT) {
        return Err(error("indent is too large"));
    }

    let json = String::new();
    let mut writer = JsonWriter { state, json, paid: 0, indent, item, key, sort_keys, ensure_ascii };
    writer.write(value, 0)?;
    Ok(writer.json)
}

fn error(problem: &'static str) -> Error {
    Error::new(ErrorKind::InvalidOperation, format!("tojson: {problem}"))
}

/// Writes as Python does, where an indentation puts each item on a line of its own.
struct JsonWriter<'a, 't, 'e> {
    state: &'a State<'t, 'e>,
    json: String,
    /// The bytes of `json` that fuel was consumed for.
    paid: usize,
    indent: Option<usize>,
    /// Between two items.
    item: &'a str,
    /// Between a key and its value.
    key: &'a str,
    sort_keys: bool,
    ensure_ascii: bool,
}

impl JsonWriter<'_, '_, '_> {
    fn write(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        let unpaid = (self.json.len() - self.paid) / BYTES_PER_FUEL;
        self.state.consume_fuel(1 + u64::try_from(unpaid).unwrap_or(u64::MAX))?;
        self.paid = self.json.len();

        let is_map = value.kind() == ValueKind::Map;
        if !is_map && !matches!(value.kind(), ValueKind::Seq | ValueKind::Iterable) {
            let json = serde_json::to_string(value);
            self.write_scalar(&json.map_err(|cause| error("not JSON serializable").with_source(cause))?);
            return Ok(());
        }

        if depth == MAX_DEPTH {
            return Err(error("the value is nested too deeply"));
        }

        let mut items: Vec<Value> = value.try_iter()?.collect();
        if is_map && self.sort_keys {
            items.sort_by_cached_key(|name| sort_key(self.state, name));
        }

        self.json.push(if is_map { '{' } else { '[' });
        for (index, item) in items.iter().enumerate() {
            self.json.push_str(if index > 0 { self.item } else { "" });
            self.write_line(depth + 1);

            if is_map {
                // Python turns other keys into strings.
                self.write_scalar(&serde_json::Value::from(item.to_string()).to_string());
                self.json.push_str(self.key);
                self.write(&value.get_item(item)?, depth + 1)?;
            } else {
                self.write(item, depth + 1)?;
            }
        }

        if !items.is_empty() {
            self.write_line(depth);
        }

        self.json.push(if is_map { '}' } else { ']' });
        Ok(())
    }

    fn write_scalar(&mut self, json: &str) {
        for character in json.chars() {
            if self.ensure_ascii && !matches!(character, ' '..='~') {
                for unit in character.encode_utf16(&mut [0; 2]) {
                    // Writing to a string cannot fail.
                    let _ = write!(self.json, "\\u{unit:04x}");
                }
            } else {
                self.json.push(character);
            }
        }
    }

    fn write_line(&mut self, depth: usize) {
        if let Some(width) = self.indent {
            self.json.push('\n');
            self.json.push_str(&" ".repeat(width * depth));
        }
    }
}
