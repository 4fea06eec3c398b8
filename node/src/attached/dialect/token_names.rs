//! The names of tokens in the log-probabilities of OpenAI's completions: vLLM writes `token_id:5`, SGLang the decoded text.

use std::collections::BTreeMap;

use helixflow_model::TokenId;
use helixflow_text::Tokenizer;

/// Finds tokens by their names.
#[derive(Default)]
pub(crate) struct TokenNames(BTreeMap<Vec<u8>, TokenId>);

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

    /// Returns the token with this name.
    pub(crate) fn find(&self, name: &str) -> Option<TokenId> {
        if let Some(id) = name.strip_prefix("token_id:").and_then(|id| id.parse().ok()) {
            return Some(TokenId(id));
        }
        // SGLang writes the bytes of an incomplete character as Latin-1.
        let latin1 =
            || name.chars().map(|character| u8::try_from(character).ok()).collect::<Option<Vec<u8>>>();
        // SentencePiece drops the space before a word that is decoded alone.
        let spaced = || self.0.get(format!(" {name}").as_bytes());
        self.0.get(name.as_bytes()).or_else(|| self.0.get(&latin1()?)).or_else(spaced).copied()
    }
}

/// Of tokens with the same bytes the last one counts, since byte fallback tokens come first in a vocabulary.
impl<'a> FromIterator<(&'a [u8], TokenId)> for TokenNames {
    fn from_iter<I: IntoIterator<Item = (&'a [u8], TokenId)>>(tokens: I) -> Self {
        Self(tokens.into_iter().map(|(bytes, token)| (bytes.to_vec(), token)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_found_by_id_by_text_and_by_the_bytes_of_an_incomplete_character() {
        let texts: [&[u8]; 4] = [b" a", "é".as_bytes(), b"\xf0\x9f", b" word"];
        let names: TokenNames = texts.into_iter().zip((0..4).map(TokenId)).collect();
        let found = ["token_id:9", " a", "é", "\u{f0}\u{9f}", "word", "b"].map(|name| names.find(name));
        assert_eq!(found, [Some(9), Some(0), Some(1), Some(2), Some(3), None].map(|id| id.map(TokenId)));
    }
}
