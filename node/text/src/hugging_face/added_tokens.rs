//! Splits a text at the added tokens of `tokenizer.json`, by the rules of the `tokenizers` crate.
//!
//! The leftmost token wins, and among those the longest. Unlike the library, this finds one token at a time, and lets
//! the caller reject each occurrence of a control token.

use std::ops::Range;

use fancy_regex::Regex;
use helixflow_base::TokenId;
use serde::Deserialize;

use super::{HuggingFaceError, invalid};
use crate::encoding::EncodeError;
use crate::first_bytes::FirstBytes;

/// A token that is found in a text before the model sees it.
#[derive(Clone, Deserialize)]
pub(super) struct AddedToken {
    pub(super) content: String,
    /// Whether it is found only between characters that are not part of a word.
    pub(super) single_word: bool,
    /// Whether it takes the white space before it.
    pub(super) lstrip: bool,
    /// Whether it takes the white space after it.
    pub(super) rstrip: bool,
    /// Whether it is found in the normalized text.
    pub(super) normalized: bool,
    /// Whether it is a control token.
    pub(super) special: bool,
}

/// A part of a text.
pub(super) enum Part {
    /// The bytes between added tokens, never empty.
    Text(Range<usize>),
    Token(TokenId),
}

/// An added token, and the text by which it is found.
pub(super) struct TokenPattern {
    pub(super) text: String,
    pub(super) id: TokenId,
    pub(super) token: AddedToken,
}

/// Finds added tokens.
pub(super) struct AddedTokens {
    /// Sorted by text, so that the patterns with a common beginning are next to each other.
    patterns: Vec<TokenPattern>,
    first_bytes: FirstBytes,
    word_character: Regex,
}

impl AddedTokens {
    pub(super) fn new(mut patterns: Vec<TokenPattern>) -> Result<Self, HuggingFaceError> {
        patterns.retain(|pattern| !pattern.text.is_empty());
        patterns.sort_by(|left, right| left.text.cmp(&right.text));
        let first_bytes = FirstBytes::of(patterns.iter().map(|pattern| pattern.text.as_str()));
        Ok(Self { patterns, first_bytes, word_character: Regex::new(r"\w").map_err(invalid)? })
    }

    /// Calls `each` with the parts of a text. A control token stays text unless `is_allowed` holds for its place.
    pub(super) fn split(
        &self,
        text: &str,
        is_allowed: &dyn Fn(&AddedToken, Range<usize>) -> bool,
        each: &mut dyn FnMut(Part) -> Result<(), EncodeError>,
    ) -> Result<(), EncodeError> {
        let mut emitted = 0;
        let mut position = 0;
        while let Some(start) = self.next_candidate(text, position) {
            position = start;
            let is_wanted = |found: &TokenPattern| {
                !found.token.special || is_allowed(&found.token, start..start + found.text.len())
            };
            let Some(found) = self.longest(text.as_bytes().get(start..).unwrap_or_default(), is_wanted)
            else {
                position += 1;
                continue;
            };

            position += found.text.len();
            let before = text.get(..start).unwrap_or_default();
            let after = text.get(position..).unwrap_or_default();
            if found.token.single_word
                && (self.is_word(before.chars().next_back()) || self.is_word(after.chars().next()))
            {
                continue;
            }

            let between = before.get(emitted..).unwrap_or_default();
            let between = if found.token.lstrip { between.trim_end() } else { between };
            if !between.is_empty() {
                each(Part::Text(emitted..emitted + between.len()))?;
            }

            each(Part::Token(found.id))?;
            emitted = if found.token.rstrip { text.len() - after.trim_start().len() } else { position };
        }

        if emitted < text.len() { each(Part::Text(emitted..text.len())) } else { Ok(()) }
    }

    /// Returns the next offset at which a pattern may begin.
    fn next_candidate(&self, text: &str, from: usize) -> Option<usize> {
        if self.patterns.is_empty() { None } else { self.first_bytes.find(text, from) }
    }

    /// Returns the longest wanted pattern that the bytes begin with.
    fn longest(&self, bytes: &[u8], is_wanted: impl Fn(&TokenPattern) -> bool) -> Option<&TokenPattern> {
        let mut candidates = self.patterns.as_slice();
        let mut longest = None;
        for (index, byte) in bytes.iter().enumerate() {
            let start = candidates.partition_point(|pattern| pattern.text.as_bytes().get(index) < Some(byte));
            let end = candidates.partition_point(|pattern| pattern.text.as_bytes().get(index) <= Some(byte));
            candidates = candidates.get(start..end).unwrap_or_default();

            let Some(shortest) = candidates.first() else { break };
            if shortest.text.len() == index + 1 && is_wanted(shortest) {
                longest = Some(shortest);
            }
        }

        longest
    }

    fn is_word(&self, character: Option<char>) -> bool {
        character.is_some_and(|character| {
            self.word_character.is_match(character.encode_utf8(&mut [0; 4])).unwrap_or(false)
        })
    }
}
