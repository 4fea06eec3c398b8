//! SentencePiece as in llama.cpp: adjacent symbols are merged while their concatenation is a token, the best score
//! first and, among equals, the leftmost. Symbols without a token are encoded as byte tokens.
//!
//! The BPE of the `tokenizers` crate gives other results: it ranks pairs instead of merged tokens, so equal scores are
//! merged in another order, and it replaces characters without a token by bytes before they can merge into a longer
//! token. Unlike in llama.cpp, merges never form control, unknown or byte tokens: as in SentencePiece itself, `<s>` or
//! `<0x0A>` in a user's text stays text.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use ahash::AHashMap;
use helixflow_base::TokenId;

use crate::encoding::{EncodeError, Output};
use crate::neighbours::Neighbours;
use crate::vocabulary::{TokenType, Vocabulary};

/// SentencePiece's character for a space.
const ESCAPED_SPACE: &str = "\u{2581}";

/// Encodes plain text by merging symbols in the order of their scores.
pub(crate) struct SentencePiece {
    /// Only used for lookups: its order does not matter.
    plain: AHashMap<String, (TokenId, f32)>,
    bytes: Vec<TokenId>,
    neighbours: Neighbours,
    /// The length of the longest token in bytes.
    longest: usize,
}

impl SentencePiece {
    /// Bytes without a byte token are encoded as `unknown`.
    pub(crate) fn new(vocabulary: &Vocabulary, unknown: TokenId) -> Self {
        let mut plain = AHashMap::new();
        let mut bytes = vec![unknown; 256];
        for (id, text) in (0..).zip(&vocabulary.tokens) {
            let score = vocabulary.scores.get(id as usize).copied().unwrap_or(0.0);
            match vocabulary.token_type(id as usize) {
                TokenType::Control | TokenType::Unknown => {}
                TokenType::Byte => {
                    if let Some(byte_token) =
                        parse_byte_token(text).and_then(|byte| bytes.get_mut(usize::from(byte)))
                    {
                        *byte_token = TokenId(id);
                    }
                }
                _ if text.is_empty() => {}
                _ => {
                    plain.insert(text.clone(), (TokenId(id), score));
                }
            }
        }

        let longest = plain.keys().map(String::len).max().unwrap_or_default();
        Self { neighbours: Neighbours::new(plain.keys()), plain, bytes, longest }
    }

    /// Appends the tokens of a text whose spaces are escaped.
    pub(crate) fn encode(&self, escaped: &str, output: &mut Output<'_>) -> Result<(), EncodeError> {
        output.expect(escaped, self.longest)?;
        self.neighbours.pieces(escaped).try_for_each(|piece| self.encode_piece(piece, output))
    }

    fn encode_piece(&self, piece: &str, output: &mut Output<'_>) -> Result<(), EncodeError> {
        for symbol in Merger::run(piece, &self.plain) {
            match self.plain.get(symbol) {
                Some((id, _)) => output.extend([*id])?,
                None => output
                    .extend(symbol.bytes().filter_map(|byte| self.bytes.get(usize::from(byte)).copied()))?,
            }
        }
        Ok(())
    }
}

/// Replaces spaces by SentencePiece's character.
pub(crate) fn escape(text: &str) -> String {
    text.replace(' ', ESCAPED_SPACE)
}

/// Replaces SentencePiece's character by spaces.
pub(crate) fn unescape(text: &str) -> String {
    text.replace(ESCAPED_SPACE, " ")
}

/// Parses a byte token such as `<0x0A>`.
pub(crate) fn parse_byte_token(text: &str) -> Option<u8> {
    let digits = text.strip_prefix("<0x")?.strip_suffix('>')?;
    let two_digits = digits.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    if two_digits { u8::from_str_radix(digits, 16).ok() } else { None }
}

/// A symbol in a doubly linked list; empty after it was merged into its left neighbour.
#[derive(Clone, Copy)]
struct Symbol {
    start: usize,
    bytes: usize,
    previous: Option<usize>,
    next: Option<usize>,
}

/// A possible merge of two neighbours. Outdated if the sum of their lengths has changed since.
struct MergeCandidate {
    score: f32,
    left: usize,
    right: usize,
    bytes: usize,
}

impl Ord for MergeCandidate {
    fn cmp(&self, other: &Self) -> Ordering {
        self.score.total_cmp(&other.score).then(Reverse(self.left).cmp(&Reverse(other.left)))
    }
}

impl PartialOrd for MergeCandidate {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for MergeCandidate {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for MergeCandidate {}

/// Merges the symbols of one text.
struct Merger<'a> {
    text: &'a str,
    tokens: &'a AHashMap<String, (TokenId, f32)>,
    symbols: Vec<Symbol>,
    candidates: BinaryHeap<MergeCandidate>,
}

impl<'a> Merger<'a> {
    fn run(text: &'a str, tokens: &'a AHashMap<String, (TokenId, f32)>) -> impl Iterator<Item = &'a str> {
        let mut merger = Self { text, tokens, symbols: symbol_list(text), candidates: BinaryHeap::new() };
        for right in 1..merger.symbols.len() {
            merger.push_candidate(Some(right - 1), Some(right));
        }
        while let Some(best) = merger.candidates.pop() {
            merger.merge(&best);
        }

        let remaining = merger.symbols.into_iter().filter(|symbol| symbol.bytes > 0);
        remaining.filter_map(|symbol| text.get(symbol.start..symbol.start + symbol.bytes))
    }

    /// Adds a merge candidate if the concatenation of two neighbours is a token.
    fn push_candidate(&mut self, left: Option<usize>, right: Option<usize>) {
        let Some(left) = left else { return };
        let Some(right) = right else { return };
        let Some(first) = self.symbols.get(left) else { return };
        let Some(second) = self.symbols.get(right) else { return };
        let bytes = first.bytes + second.bytes;
        let concatenation = self.text.get(first.start..first.start + bytes);
        if let Some((_, score)) = concatenation.and_then(|concatenation| self.tokens.get(concatenation)) {
            self.candidates.push(MergeCandidate { score: *score, left, right, bytes });
        }
    }

    fn merge(&mut self, candidate: &MergeCandidate) {
        let Some(&left) = self.symbols.get(candidate.left) else {
            return;
        };
        let Some(&right) = self.symbols.get(candidate.right) else {
            return;
        };
        if left.bytes == 0 || right.bytes == 0 || left.bytes + right.bytes != candidate.bytes {
            return;
        }

        if let Some(symbol) = self.symbols.get_mut(candidate.left) {
            *symbol = Symbol { bytes: candidate.bytes, next: right.next, ..left };
        }

        if let Some(symbol) = self.symbols.get_mut(candidate.right) {
            symbol.bytes = 0;
        }

        if let Some(symbol) = right.next.and_then(|next| self.symbols.get_mut(next)) {
            symbol.previous = Some(candidate.left);
        }

        self.push_candidate(left.previous, Some(candidate.left));
        self.push_candidate(Some(candidate.left), right.next);
    }
}

/// Returns a linked list with one symbol for each character.
fn symbol_list(text: &str) -> Vec<Symbol> {
    let mut symbols: Vec<Symbol> = text
        .char_indices()
        .enumerate()
        .map(|(index, (start, character))| Symbol {
            start,
            bytes: character.len_utf8(),
            previous: index.checked_sub(1),
            next: Some(index + 1),
        })
        .collect();

    if let Some(last) = symbols.last_mut() {
        last.next = None;
    }

    symbols
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_token_has_two_hexadecimal_digits() {
        assert_eq!(parse_byte_token("<0x0A>"), Some(10));
        for other in ["<0xA>", "<0x+A>", "0x0A", "<0xGG>", "<0x00A>", ""] {
            assert_eq!(parse_byte_token(other), None, "{other:?}");
        }
    }
}
