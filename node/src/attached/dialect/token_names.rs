//! The names of tokens in the log-probabilities of OpenAI's completions: vLLM writes `token_id:5`, SGLang the decoded text.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::TokenId;
use helixflow_text::Tokenizer;

/// Finds tokens by their names.
#[derive(Default)]
pub(crate) struct TokenNames {
    by_bytes: BTreeMap<Vec<u8>, TokenId>,
    /// The tokens that begin in the middle of a UTF-8 character.
    continuations: BTreeSet<TokenId>,
}

impl TokenNames {
    /// Indexes a vocabulary, which takes too long for the runtime's threads.
    pub(crate) fn new(tokenizer: &Tokenizer) -> Self {
        let named = (0..u32::MAX).map(TokenId).map_while(|token| {
            let text = tokenizer.text(token)?;
            // Control tokens have no bytes, and are named by their text.
            let bytes = tokenizer.token_bytes(token).ok().filter(|bytes| !bytes.is_empty());
            Some((bytes.unwrap_or(text.as_bytes()), token))
        });
        named.collect()
    }

    /// Returns the token with this name, which is an alternative to the token `chosen`.
    pub(crate) fn find(&self, name: &str, chosen: TokenId) -> Option<TokenId> {
        if let Some(id) = name.strip_prefix("token_id:").and_then(|id| id.parse().ok()) {
            return Some(TokenId(id));
        }

        // SGLang writes the bytes of an incomplete character as Latin-1, so `²` is either that character or the byte 0xB2.
        let latin1: Option<Vec<u8>> = name.chars().map(|character| u8::try_from(character).ok()).collect();
        let fragment = latin1.and_then(|bytes| self.by_bytes.get(&bytes));
        let text = self.by_bytes.get(name.as_bytes());
        let found = if self.continuations.contains(&chosen) { fragment.or(text) } else { text.or(fragment) };

        // SentencePiece drops the space before a word that is decoded alone.
        found.or_else(|| self.by_bytes.get(format!(" {name}").as_bytes())).copied()
    }
}

/// Of tokens with the same bytes the last one counts, since byte fallback tokens come first in a vocabulary.
impl<'a> FromIterator<(&'a [u8], TokenId)> for TokenNames {
    fn from_iter<I: IntoIterator<Item = (&'a [u8], TokenId)>>(tokens: I) -> Self {
        let by_bytes: BTreeMap<_, _> =
            tokens.into_iter().map(|(bytes, token)| (bytes.to_vec(), token)).collect();
        let continuations = by_bytes.range(vec![0x80]..vec![0xC0]).map(|(_, token)| *token).collect();
        Self { by_bytes, continuations }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_found_by_id_by_text_and_by_the_bytes_of_an_incomplete_character() {
        let texts: [&[u8]; 4] = [b" a", "é".as_bytes(), b"\xf0\x9f", b" word"];
        let names: TokenNames = texts.into_iter().zip((0..4).map(TokenId)).collect();
        let found =
            ["token_id:9", " a", "é", "\u{f0}\u{9f}", "word", "b"].map(|name| names.find(name, TokenId(0)));
        assert_eq!(found, [Some(9), Some(0), Some(1), Some(2), Some(3), None].map(|id| id.map(TokenId)));
    }

    #[test]
    fn an_alternative_in_the_middle_of_a_character_is_a_byte() {
        let texts: [&[u8]; 4] = [b"a", b"\x80", "²".as_bytes(), b"\xb2"];
        let names: TokenNames = texts.into_iter().zip((0..4).map(TokenId)).collect();
        assert_eq!(
            [0, 1].map(|chosen| names.find("²", TokenId(chosen))),
            [Some(TokenId(2)), Some(TokenId(3))]
        );
    }
}
