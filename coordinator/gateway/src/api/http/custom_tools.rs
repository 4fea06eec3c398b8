//! OpenAI's custom tools, whose input is any text. Chat templates know only functions, so such a tool becomes a function with one
//! string argument, and its calls are translated back.

use serde_json::{Map, Value, json};

use super::surrogates::parse_json;

/// The only argument of the function that stands for a custom tool.
const INPUT: &str = "input";
/// The JSON before the input in such arguments, without white space.
const BEFORE_INPUT: [&str; 4] = ["{", r#""input""#, ":", "\""];
const UNICODE_ESCAPE: usize = r"\u0000".len();

/// Returns the JSON schema of the function's arguments. The model is shown the grammar of the input, which is not enforced.
pub(super) fn parameters(grammar: Option<&str>) -> Map<String, Value> {
    let description = match grammar {
        Some(grammar) => format!("The tool's input, which must match this grammar:\n{grammar}"),
        None => "The tool's input.".to_owned(),
    };

    let keywords = [
        ("type", json!("object")),
        ("properties", json!({ INPUT: { "type": "string", "description": description } })),
        ("required", json!([INPUT])),
        ("additionalProperties", json!(false)),
    ];
    keywords.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Returns the arguments of an earlier call with this input.
pub(super) fn arguments(input: impl Into<Value>) -> Value {
    json!({ INPUT: input.into() })
}

/// Returns the input in complete arguments.
pub(super) fn whole_input(arguments: &str) -> String {
    let parsed = parse_json(arguments.as_bytes()).unwrap_or_default();

    // A model that was trained with another agent calls the argument `patch`, for example.
    let texts: Vec<&str> =
        parsed.as_object().into_iter().flat_map(Map::values).filter_map(Value::as_str).collect();
    let only_text = if let [text] = texts[..] { Some(text) } else { None };

    parsed[INPUT].as_str().or(only_text).unwrap_or(arguments).to_owned()
}

/// Extracts the input from arguments while they are being generated.
#[derive(Debug, Default)]
pub(super) struct InputReader {
    arguments: String,
    /// The end of the part of the arguments whose input has been sent; 0 until the input begins.
    read: usize,
}

impl InputReader {
    /// Adds a part of the arguments, and returns what that adds to the input.
    pub(super) fn push(&mut self, part: &str) -> String {
        self.arguments.push_str(part);

        if self.read == 0 {
            let skip = |rest, token| str::trim_start(rest).strip_prefix(token);
            let Some(input) = BEFORE_INPUT.into_iter().try_fold(self.arguments.as_str(), skip) else {
                return String::new();
            };
            self.read = self.arguments.len() - input.len();
        }

        let rest = &self.arguments[self.read..];
        let escaped = &rest[..rest.floor_char_boundary(whole_escapes(rest))];
        self.read += escaped.len();

        let text = parse_json(format!("\"{escaped}\"").as_bytes());
        if let Ok(Value::String(text)) = text { text } else { String::new() }
    }

    /// Returns the input of a complete call if none of it has been sent, because its arguments begin otherwise.
    pub(super) fn finish(&self) -> Option<String> {
        (self.read == 0).then(|| whole_input(&self.arguments))
    }
}

/// Returns the length of the beginning of a JSON string that ends neither inside an escape sequence nor after the closing quote.
fn whole_escapes(rest: &str) -> usize {
    let mut end = 0;
    loop {
        let length = match &rest.as_bytes()[end..] {
            [] | [b'"', ..] => break,
            // A high surrogate waits for its low one.
            [b'\\', b'u', b'd' | b'D', b'8' | b'9' | b'a' | b'b' | b'A' | b'B', _, _, after @ ..]
                if after.iter().zip(br"\u").all(|(found, expected)| found == expected) =>
            {
                2 * UNICODE_ESCAPE
            }
            [b'\\', b'u', ..] => UNICODE_ESCAPE,
            [b'\\', ..] => 2,
            _ => 1,
        };

        if end + length > rest.len() {
            break;
        }

        end += length;
    }

    end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_add_up_to_the_input_wherever_the_arguments_end() {
        for (arguments, input) in [
            (r#"{"input":"é\n\"\\u\ud83d\ude00\ud83dx\u00e9","other":"x"}"#, "é\n\"\\u😀\u{fffd}xé"),
            (r#" { "input" : " a" }"#, " a"),
            (r#"{"patch":"*** Begin","lines":3}"#, "*** Begin"),
            (r#"{"path":"a","text":"b"}"#, r#"{"path":"a","text":"b"}"#),
        ] {
            let mut reader = InputReader::default();
            let mut streamed: String =
                arguments.chars().map(|character| reader.push(&character.to_string())).collect();
            streamed.extend(reader.finish());

            assert_eq!(streamed, input);
            assert_eq!(whole_input(arguments), input);
        }
    }
}
