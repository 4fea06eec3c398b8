//! Finds the places in a text at which one of a set of tokens may begin.

use std::collections::BTreeSet;

/// The first bytes of the tokens. Most vocabularies have only `<`, or that and `[`.
pub(crate) enum FirstBytes {
    /// Searched with vector instructions. Bytes are repeated if there are fewer.
    Few([u8; 3]),
    Table(Box<[bool; 256]>),
}

impl FirstBytes {
    pub(crate) fn of<'a>(tokens: impl Iterator<Item = &'a str>) -> Self {
        let bytes: BTreeSet<u8> = tokens.filter_map(|text| text.bytes().next()).collect();
        match Vec::from_iter(&bytes)[..] {
            [&first] => Self::Few([first; 3]),
            [&first, &second] => Self::Few([first, second, second]),
            [&first, &second, &third] => Self::Few([first, second, third]),
            _ => Self::Table(Box::new(std::array::from_fn(|byte| bytes.contains(&(byte as u8))))),
        }
    }

    /// Returns the first such offset that is at least `from`.
    pub(crate) fn find(&self, text: &str, from: usize) -> Option<usize> {
        let rest = text.as_bytes().get(from..)?;
        let offset = match self {
            Self::Few([first, second, third]) => memchr::memchr3(*first, *second, *third, rest),
            Self::Table(table) => rest.iter().position(|byte| table[usize::from(*byte)]),
        };
        offset.map(|offset| from + offset)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop, proptest};

    use super::*;

    proptest! {
        #[test]
        fn the_next_first_byte_is_found_among_any_number_of_them(
            tokens in prop::collection::vec("[a-fé]{0,2}", 0..7),
            text in "[a-zé]{0,80}",
            from in 0..90_usize,
        ) {
            let begins = |offset: &usize| tokens.iter().any(|token| token.as_bytes().first() == text.as_bytes().get(*offset));
            let found = FirstBytes::of(tokens.iter().map(String::as_str)).find(&text, from);
            assert_eq!(found, (from..text.len()).find(begins));
        }
    }
}
