//! Token ids of long prompts in JSON. serde would take milliseconds to write them, and as long to skip vLLM's copy of them.

use std::borrow::Cow;

use helixflow_model::TokenId;
use serde_json::Value;

/// Ids below this have at most six digits, as those of all current vocabularies do.
const SHORT_IDS: u32 = 1_000_000;
/// Shorter events are parsed as they are.
const MIN_ECHO_BYTES: usize = 1024;
const ECHO_KEY: &[u8] = br#""prompt_token_ids":"#;

/// The three digits of each number below 1,000, with the first in the lowest byte.
static DIGITS: [u32; 1000] = {
    let mut digits = [0; 1000];
    let mut number = 0_u32;
    while number < 1000 {
        digits[number as usize] = (number / 100) | (number / 10 % 10) << 8 | (number % 10) << 16;
        number += 1;
    }

    digits
};

/// Returns the JSON of an object with the further member `prompt`, which has the ids of all parts.
pub(crate) fn with_prompt(object: &Value, parts: &[&[TokenId]]) -> Vec<u8> {
    let mut json = object.to_string().into_bytes();
    json.pop();

    if json.len() > 1 {
        json.push(b',');
    }

    json.extend_from_slice(br#""prompt":["#);
    parts.iter().for_each(|ids| push_ids(&mut json, ids));
    json.pop_if(|last| *last == b',');
    json.extend_from_slice(b"]}");
    json
}

/// Appends the ids with a comma after each, without a branch on the number of digits.
fn push_ids(json: &mut Vec<u8>, ids: &[TokenId]) {
    if ids.iter().fold(0, |max, id| id.0.max(max)) >= SHORT_IDS {
        return ids.iter().for_each(|id| json.extend_from_slice(format!("{},", id.0).as_bytes()));
    }

    let mut end = json.len();
    json.resize(end + ids.len() * size_of::<u64>(), 0);
    for TokenId(id) in ids {
        let digits = u64::from(DIGITS[(id / 1000) as usize]) | u64::from(DIGITS[(id % 1000) as usize]) << 24;
        // The last digit stays even if it is a zero.
        let zeros = (digits | 1 << 40).trailing_zeros() as usize / 8;
        let text = (digits | u64::from_le_bytes(*b"000000,\0")) >> (8 * zeros);
        json[end..end + size_of::<u64>()].copy_from_slice(&text.to_le_bytes());
        end += 7 - zeros;
    }

    json.truncate(end);
}

/// Empties the list in which an event repeats the prompt. A string cannot contain its key, since quotes are escaped there.
pub(crate) fn without_echo(event: &[u8]) -> Cow<'_, [u8]> {
    let shortened = || {
        let (before, value) = event.split_at(memchr::memmem::find(event, ECHO_KEY)? + ECHO_KEY.len());
        let list = value.trim_ascii_start().strip_prefix(b"[")?;
        Some([before, b"[", &list[memchr::memchr(b']', list)?..]].concat())
    };
    (event.len() >= MIN_ECHO_BYTES).then(shortened).flatten().map_or(Cow::Borrowed(event), Cow::Owned)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{Just, Strategy, any, prop, prop_oneof, proptest};
    use serde_json::json;

    use super::*;

    fn ids() -> impl Strategy<Value = Vec<u32>> {
        let round = (0..7_u32, 0..2_u32).prop_map(|(power, less)| 10_u32.pow(power) - less);
        prop::collection::vec(
            prop_oneof![9 => round, 9 => 0..1100_u32, 9 => 0..SHORT_IDS, 1 => any::<u32>()],
            0..8,
        )
    }

    proptest! {
        #[test]
        fn ids_are_written_as_serde_writes_them(
            first in ids(),
            second in ids(),
            mut object in prop_oneof![Just(json!({})), Just(json!({ "a": { "b": "}" } }))],
        ) {
            let parts = [&first, &second].map(|ids| Vec::from_iter(ids.iter().copied().map(TokenId)));
            let written = with_prompt(&object, &[&parts[0], &parts[1]]);
            object["prompt"] = json!([first, second].concat());
            assert_eq!(String::from_utf8(written).unwrap(), object.to_string());
        }
    }

    #[test]
    fn only_the_repeated_prompt_is_removed_from_an_event() {
        let text = r#""prompt_token_ids":[1]"#.repeat(100);
        let event = |ids: Value| json!({ "text": text, "prompt_token_ids": ids, "token_ids": [7] });
        for (ids, left) in [(json!([1, 2, 3]), json!([])), (Value::Null, Value::Null)] {
            for json in [event(ids.clone()).to_string(), format!("{:#}", event(ids))] {
                let read: Value = serde_json::from_slice(&without_echo(json.as_bytes())).unwrap();
                assert_eq!(read, event(left.clone()));
            }
        }
    }
}
