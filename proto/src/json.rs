//! Measures JSON before it is parsed. A parsed value takes a few hundred bytes, and its text may have two.

use memchr::memchr2;

/// Returns an upper bound of the number of values that a parser builds from a text, even from an invalid one. A member of an
/// object counts once, and an empty list or object twice.
pub fn count_values(mut json: &[u8]) -> usize {
    let mut count = 1;
    while let Some((byte, rest)) = json.split_first() {
        json = rest;
        match byte {
            b',' | b'[' | b'{' => count += 1,
            b'"' => json = after_string(rest),
            _ => {}
        }
    }

    count
}

/// Skips a string whose opening quote has been read.
fn after_string(mut text: &[u8]) -> &[u8] {
    while let Some(found) = memchr2(b'"', b'\\', text) {
        if text[found] == b'"' {
            return &text[found + 1..];
        }
        text = text.get(found + 2..).unwrap_or_default();
    }
    &[]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    fn any_json() -> impl Strategy<Value = Value> {
        let text = || r#"[a,\[{"\\é]{0,6}"#;
        let scalar = prop_oneof![any::<i8>().prop_map(Value::from), text().prop_map(Value::from)];
        scalar.prop_recursive(4, 40, 5, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
                prop::collection::vec((text(), inner), 0..5).prop_map(Value::from_iter),
            ]
        })
    }

    fn expected(value: &Value) -> usize {
        match value {
            Value::Array(items) => 1 + items.iter().map(expected).sum::<usize>().max(1),
            Value::Object(members) => 1 + members.values().map(expected).sum::<usize>().max(1),
            _ => 1,
        }
    }

    proptest! {
        #[test]
        fn values_are_counted_whatever_their_strings_contain(value in any_json(), cut in 0..200_usize) {
            let json = format!("{value:#}").into_bytes();
            prop_assert_eq!(count_values(&json), expected(&value));
            prop_assert!(count_values(&json[..cut.min(json.len())]) <= expected(&value));
        }
    }
}
