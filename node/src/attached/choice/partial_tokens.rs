//! Recovers the tokens that llama-server omits from its stream: all but the last token of a multi-token character.

use std::collections::BTreeMap;

use helixflow_model::TokenId;
use helixflow_text::Tokenizer;

/// The tokens that hold only a part of some character.
#[derive(Default)]
pub(crate) struct PartialTokens {
    bytes: BTreeMap<TokenId, Vec<u8>>,
    by_bytes: BTreeMap<Vec<u8>, TokenId>,
    /// The number of tokens in the vocabulary.
    pub(crate) vocab_size: u32,
}

impl PartialTokens {
    pub(crate) fn new(tokenizer: &Tokenizer) -> Self {
        let mut tokens = Self::default();
        while tokenizer.text(TokenId(tokens.vocab_size)).is_some() {
            let token = TokenId(tokens.vocab_size);
            tokens.add(token, tokenizer.token_bytes(token).unwrap_or_default());
            tokens.vocab_size += 1;
        }

        tokens
    }

    /// Accepts every token id, which only the engine can check.
    pub(crate) fn for_unknown_vocabulary() -> Self {
        Self { vocab_size: u32::MAX, ..Self::default() }
    }

    fn add(&mut self, token: TokenId, bytes: &[u8]) {
        if std::str::from_utf8(bytes).is_err() {
            self.bytes.insert(token, bytes.to_vec());
            self.by_bytes.entry(bytes.to_vec()).or_insert(token);
        }
    }

    /// Returns the `count` tokens before `last` that make up the text with it. Of several answers it returns always the same.
    pub(crate) fn before(&self, last: TokenId, text: &str, count: usize) -> Option<Vec<TokenId>> {
        self.split(text.as_bytes().strip_suffix(self.bytes.get(&last)?.as_slice())?, count)
    }

    fn split(&self, text: &[u8], count: usize) -> Option<Vec<TokenId>> {
        if count == 0 {
            return text.is_empty().then(Vec::new);
        }

        (1..=text.len()).rev().find_map(|length| {
            let (first, rest) = text.split_at(length);
            let token = *self.by_bytes.get(first)?;
            let mut tokens = self.split(rest, count - 1)?;
            tokens.insert(0, token);
            Some(tokens)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tokens_of_a_character_are_found_by_their_bytes() {
        let mut tokens = PartialTokens::default();
        let parts: [&[u8]; 5] = [b" \xf0\x9f", b"\xf0\x9f", b"\x98", b"\x80", b"a"];
        (10..).map(TokenId).zip(parts).for_each(|(token, part)| tokens.add(token, part));

        let before = |text, count| tokens.before(TokenId(13), text, count);
        assert_eq!(before("\u{1f600}", 2), Some(vec![TokenId(11), TokenId(12)]));
        assert_eq!(before(" \u{1f600}", 2), Some(vec![TokenId(10), TokenId(12)]));
        assert_eq!(before("\u{1f600}", 3), None);
        assert_eq!(before("a", 1), None);
        assert_eq!(tokens.before(TokenId(14), "a", 0), None, "a whole character leaves nothing out");
    }
}
