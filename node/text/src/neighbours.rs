//! Cuts a long text into pieces that can be merged separately with the same result.
//!
//! A merge needs a token that contains both of its neighbours. So a text can be cut wherever no token contains the two
//! characters next to each other, mostly before spaces. A long text then needs no more memory than its tokens, and
//! encoding can stop after any piece.

use ahash::AHashSet;

/// The characters that stand next to each other in some token.
pub(crate) struct Neighbours(AHashSet<(char, char)>);

impl Neighbours {
    pub(crate) fn new<'a>(tokens: impl Iterator<Item = &'a String>) -> Self {
        Self(tokens.flat_map(|text| text.chars().zip(text.chars().skip(1))).collect())
    }

    /// Returns the pieces of a text.
    pub(crate) fn pieces<'a>(&self, text: &'a str) -> impl Iterator<Item = &'a str> {
        let mut rest = text;
        std::iter::from_fn(move || {
            let mut pairs = rest.chars().zip(rest.char_indices().skip(1));
            let cut = pairs.find(|&(left, (_, right))| !self.0.contains(&(left, right)));
            let (piece, after) = rest.split_at(cut.map_or(rest.len(), |(_, (index, _))| index));
            rest = after;
            Some(piece).filter(|piece| !piece.is_empty())
        })
    }
}
