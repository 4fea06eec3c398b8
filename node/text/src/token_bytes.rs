//! The bytes that each token represents.
//!
//! They need not be whole characters, because byte-level tokens can split characters. Control and unknown tokens have
//! no bytes, because they are not part of the text.

use helixflow_base::TokenId;

use crate::byte_alphabet::ByteAlphabet;
use crate::sentence_piece;
use crate::vocabulary::{TokenType, Vocabulary};

/// The vocabulary has no token with this id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("token {} is not in the vocabulary of {tokens} tokens; send ids of the requested model's vocabulary", id.0)]
pub struct UnknownToken {
    /// The id.
    pub id: TokenId,
    /// The number of tokens in the vocabulary.
    pub tokens: usize,
}

/// The encoding of token texts in a vocabulary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TextEncoding {
    ByteLevel,
    SentencePiece,
}

/// The bytes of all tokens, in one allocation.
pub(crate) struct TokenBytes {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl FromIterator<Vec<u8>> for TokenBytes {
    fn from_iter<T: IntoIterator<Item = Vec<u8>>>(tokens: T) -> Self {
        let mut all = Self { bytes: Vec::new(), ends: Vec::new() };
        for token in tokens {
            all.bytes.extend(token);
            all.ends.push(all.bytes.len());
        }
        all
    }
}

impl TokenBytes {
    pub(crate) fn new(vocabulary: &Vocabulary, encoding: TextEncoding) -> Self {
        let alphabet = ByteAlphabet::new();
        let bytes = |(id, text): (usize, &String)| match (vocabulary.token_type(id), encoding) {
            (TokenType::Control | TokenType::Unknown | TokenType::Unused, _) => Vec::new(),
            (TokenType::UserDefined, _) => text.clone().into_bytes(),
            (TokenType::Byte, _) => Vec::from_iter(sentence_piece::parse_byte_token(text)),
            (TokenType::Normal, TextEncoding::ByteLevel) => alphabet.decode(text),
            (TokenType::Normal, TextEncoding::SentencePiece) => sentence_piece::unescape(text).into_bytes(),
        };
        vocabulary.tokens.iter().enumerate().map(bytes).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn get(&self, id: TokenId) -> Result<&[u8], UnknownToken> {
        let index = id.0 as usize;
        let unknown = UnknownToken { id, tokens: self.len() };
        let end = *self.ends.get(index).ok_or(unknown)?;
        let start = index.checked_sub(1).and_then(|previous| self.ends.get(previous)).copied().unwrap_or(0);
        self.bytes.get(start..end).ok_or(unknown)
    }
}
