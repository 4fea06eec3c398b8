//! Extracts a custom tool's input from the arguments of the function that stands for it, while they are being generated.

use serde_json::Value;

use super::tools::CUSTOM_INPUT;
use crate::api::http::surrogates::parse_json;

/// How nodes begin such arguments.
const PREFIX: &str = r#"{"input":""#;
const UNICODE_ESCAPE: usize = r"\u0000".len();

/// Returns the input in complete arguments.
pub(super) fn whole(arguments: &str) -> String {
    let parsed = parse_json(arguments.as_bytes()).unwrap_or_default();
    parsed[CUSTOM_INPUT].as_str().unwrap_or(arguments).to_owned()
}

/// Returns the input that `arguments` has after the first `read` bytes, and advances `read`.
pub(super) fn next_part(arguments: &str, read: &mut usize) -> String {
    let start = (*read).max(PREFIX.len());
    let Some(rest) = arguments.get(start..).filter(|_| arguments.starts_with(PREFIX)) else {
        return String::new();
    };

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

    *read = start + end;
    let part = parse_json(format!("\"{}\"", rest.get(..end).unwrap_or_default()).as_bytes());
    if let Ok(Value::String(part)) = part { part } else { String::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_add_up_to_the_input_wherever_the_arguments_end() {
        let arguments = r#"{"input":"é\n\"\\u\ud83d\ude00\ud83dx\u00e9","other":"x"}"#;
        let mut read = 0;
        let ends = arguments.char_indices().map(|(end, _)| end);
        let parts: String = ends.map(|end| next_part(&arguments[..end], &mut read)).collect();
        assert_eq!((parts.as_str(), whole(arguments)), ("é\n\"\\u😀\u{fffd}xé", parts.clone()));
    }
}
