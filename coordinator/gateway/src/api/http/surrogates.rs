//! Parses JSON that has lone surrogates. JavaScript clients produce them when they truncate a text in the middle of an emoji.

use std::ops::RangeInclusive;

use serde_json::Value;

const HIGH: RangeInclusive<u16> = 0xd800..=0xdbff;
const LOW: RangeInclusive<u16> = 0xdc00..=0xdfff;
const REPLACEMENT: &[u8; 6] = br"\ufffd";

/// Parses JSON, and reads each lone surrogate as U+FFFD.
pub(super) fn parse_json(json: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(json).or_else(|_| serde_json::from_slice(&replace_lone_surrogates(json)))
}

/// Keeps the length, so that the position in a syntax error stays valid.
fn replace_lone_surrogates(json: &[u8]) -> Vec<u8> {
    let mut repaired = Vec::with_capacity(json.len());
    let mut rest = json;
    while let Some(first) = rest.first() {
        let next_unit = || rest.get(REPLACEMENT.len()..).and_then(escaped_unit);
        let (length, is_lone) = match escaped_unit(rest) {
            Some(unit) if HIGH.contains(&unit) && next_unit().is_some_and(|next| LOW.contains(&next)) => {
                (2 * REPLACEMENT.len(), false)
            }
            Some(unit) => (REPLACEMENT.len(), HIGH.contains(&unit) || LOW.contains(&unit)),
            None => (if *first == b'\\' { 2 } else { 1 }, false),
        };
        let (piece, after) = rest.split_at_checked(length).unwrap_or((rest, &[]));
        repaired.extend_from_slice(if is_lone { REPLACEMENT } else { piece });
        rest = after;
    }

    repaired
}

/// Returns the UTF-16 code unit of the escape that the text begins with.
fn escaped_unit(text: &[u8]) -> Option<u16> {
    let digits = text.strip_prefix(br"\u")?.get(..4)?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop, prop_oneof, proptest};

    use super::*;

    #[test]
    fn an_escaped_backslash_begins_no_escape() {
        assert_eq!(parse_json(br#""\\ud83d \uD83D""#).unwrap(), "\\ud83d \u{fffd}");
        assert!(parse_json(br#""\ud83d\"#).is_err());
    }

    proptest! {
        #[test]
        fn any_code_units_are_read_as_a_lossy_decoder_reads_them(
            units in prop::collection::vec(prop_oneof![HIGH, LOW, 0_u16..0x100], 0..12),
        ) {
            let escaped: Vec<String> = units.iter().map(|unit| format!("\\u{unit:04x}")).collect();
            let read = parse_json(format!("\"{}\"", escaped.concat()).as_bytes()).unwrap();
            assert_eq!(read, String::from_utf16_lossy(&units));
        }
    }
}
