//! A model's vocabulary as stored in its file, and its validation.
//!
//! The fields mirror the `tokenizer.ggml.*` keys of GGUF. Missing fields get llama.cpp's defaults when the tokenizer is
//! built, not here. Token texts are UTF-8 in every published vocabulary; other bytes are escaped.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_base::TokenId;

/// Maximum number of tokens in a vocabulary; the largest published ones have about 262,000.
pub const MAX_TOKENS: usize = 1 << 20;
/// Maximum length of a token's text in bytes; the longest in published vocabularies are runs of a few hundred spaces.
pub const MAX_TOKEN_BYTES: usize = 4096;

/// The type of a token in `tokenizer.ggml.token_type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TokenType {
    /// Ordinary text.
    Normal,
    /// Replaces text without a token.
    Unknown,
    /// Controls the model (end of turn, start of a role) and has no text.
    Control,
    /// Text that is always one token.
    UserDefined,
    /// Reserved.
    Unused,
    /// One byte, such as `<0x0A>`, of text without a token (SentencePiece).
    Byte,
}

/// GGUF does not define this token type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("token type {0} is not one of 1 to 6; convert the model again with a current converter")]
pub struct UnknownTokenType(pub i64);

impl TokenType {
    /// Converts from the number in a GGUF file.
    pub fn from_gguf(value: i64) -> Result<Self, UnknownTokenType> {
        match value {
            1 => Ok(Self::Normal),
            2 => Ok(Self::Unknown),
            3 => Ok(Self::Control),
            4 => Ok(Self::UserDefined),
            5 => Ok(Self::Unused),
            6 => Ok(Self::Byte),
            other => Err(UnknownTokenType(other)),
        }
    }

    /// Returns the number in a GGUF file.
    pub const fn to_gguf(self) -> i32 {
        match self {
            Self::Normal => 1,
            Self::Unknown => 2,
            Self::Control => 3,
            Self::UserDefined => 4,
            Self::Unused => 5,
            Self::Byte => 6,
        }
    }

    /// Returns whether the token has no text and is never produced by plain text, as control and unknown tokens.
    pub fn is_hidden(self) -> bool {
        matches!(self, Self::Control | Self::Unknown)
    }
}

/// The tokenizer's data in a model file, not yet validated.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Vocabulary {
    /// `tokenizer.ggml.model`: `gpt2` (byte-level BPE), `gemma4` (BPE over characters), `llama` (SentencePiece) or
    /// `bert` (WordPiece).
    pub model: String,
    /// `tokenizer.ggml.pre`: the pre-tokenizer of byte-level BPE; empty for SentencePiece.
    pub pre: String,
    /// `tokenizer.ggml.tokens`: the text of each token, in the model's own alphabet; the index is the id.
    pub tokens: Vec<String>,
    /// `tokenizer.ggml.token_type`: one for each token; empty means that all are normal.
    pub token_types: Vec<TokenType>,
    /// `tokenizer.ggml.scores`: one for each token (SentencePiece); else empty.
    pub scores: Vec<f32>,
    /// `tokenizer.ggml.merges`: `left right`, best first (BPE); else empty.
    pub merges: Vec<String>,
    /// `tokenizer.ggml.bos_token_id`: begins a sequence.
    pub bos: Option<TokenId>,
    /// `tokenizer.ggml.eos_token_id`: ends a sequence.
    pub eos: Option<TokenId>,
    /// `tokenizer.ggml.unknown_token_id`: stands for text without a token.
    pub unk: Option<TokenId>,
    /// `tokenizer.ggml.eot_token_id`: ends a turn of a chat.
    pub eot: Option<TokenId>,
    /// `tokenizer.ggml.add_bos_token`: a prompt begins with `bos`.
    pub add_bos: Option<bool>,
    /// `tokenizer.ggml.add_eos_token`: a prompt ends with `eos`.
    pub add_eos: Option<bool>,
    /// `tokenizer.ggml.add_space_prefix`: SentencePiece puts a space before text.
    pub add_space_prefix: Option<bool>,
    /// `tokenizer.ggml.normalizer.lowercase`: WordPiece sees small letters only.
    pub lowercase: Option<bool>,
    /// `tokenizer.ggml.normalizer.strip_accents`: WordPiece sees letters without accents only.
    pub strip_accents: Option<bool>,
    /// `tokenizer.chat_template`: Jinja source; the tokenizer does not look at it.
    pub chat_template: Option<String>,
}

/// The vocabulary is invalid or not supported.
#[derive(Debug, thiserror::Error)]
pub enum VocabularyError {
    /// The tokenizer model is not among the supported ones.
    #[error(
        "tokenizer model {0:?} is not supported; use a model whose tokenizer.ggml.model is gpt2, gemma4, llama or bert, or \
         its Hugging Face repository"
    )]
    UnsupportedModel(String),
    /// The pre-tokenizer is not supported.
    #[error(
        "pre-tokenizer {0:?} is not supported; add the model from its Hugging Face repository instead of a GGUF file"
    )]
    UnsupportedPre(String),
    /// The vocabulary has no tokens, or more than [`MAX_TOKENS`].
    #[error("the vocabulary has {0} tokens, expected 1 to {MAX_TOKENS}; check that the file is complete")]
    Count(usize),
    /// A list does not have one entry for each token.
    #[error("{key} has {entries} entries for {tokens} tokens; check that the file is complete")]
    Length {
        /// The key in the file.
        key: &'static str,
        /// Its number of entries.
        entries: usize,
        /// The number of tokens.
        tokens: usize,
    },
    /// Two tokens have the same text.
    #[error(
        "tokens {first} and {second} are both {text:?}; convert the model again with a current converter"
    )]
    Duplicate {
        /// The text.
        text: String,
        /// The lower id.
        first: usize,
        /// The higher id.
        second: usize,
    },
    /// A token is longer than [`MAX_TOKEN_BYTES`].
    #[error("token {id} is {bytes} bytes long, more than {MAX_TOKEN_BYTES}; check that the file is complete")]
    TooLong {
        /// Its id.
        id: usize,
        /// Its length.
        bytes: usize,
    },
    /// A score is not a finite number.
    #[error("the score of token {0} is not a finite number; check that the file is complete")]
    Score(usize),
    /// The halves of a merge or their concatenation are not tokens.
    #[error("merge {index}, {text:?}, does not join two tokens to a third; check that the file is complete")]
    Merge {
        /// Its index in the list.
        index: usize,
        /// The merge.
        text: String,
    },
    /// The tokenizer library refused the vocabulary.
    #[error("the vocabulary cannot be built into a tokenizer; check that the file is complete")]
    Library(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl Vocabulary {
    /// Validates counts, lengths, ids and the uniqueness of texts.
    pub(crate) fn validate(&self) -> Result<(), VocabularyError> {
        let tokens = self.tokens.len();
        if tokens == 0 || tokens > MAX_TOKENS {
            return Err(VocabularyError::Count(tokens));
        }

        check_entries("tokenizer.ggml.token_type", self.token_types.len(), tokens)?;
        check_entries("tokenizer.ggml.scores", self.scores.len(), tokens)?;
        if let Some(id) = self.scores.iter().position(|score| !score.is_finite()) {
            return Err(VocabularyError::Score(id));
        }

        self.validate_texts()
    }

    /// Removes the ids of special tokens that are out of range. Returns a warning for each.
    pub(crate) fn drop_unknown_ids(&mut self) -> Vec<String> {
        let tokens = self.tokens.len();
        let ids = [
            ("bos", &mut self.bos),
            ("eos", &mut self.eos),
            ("unknown", &mut self.unk),
            ("eot", &mut self.eot),
        ];

        let dropped =
            ids.into_iter().filter_map(|(name, id)| Some((name, id.take_if(|id| id.0 as usize >= tokens)?)));
        let warning = |(name, TokenId(id))| {
            format!("tokenizer.ggml.{name}_token_id is {id}, but the vocabulary has {tokens} tokens: ignored")
        };
        dropped.map(warning).collect()
    }

    /// Makes these tokens control tokens, so that no text produces them. Tokens of one character stay what they are:
    /// they are ordinary text.
    pub(crate) fn hide(&mut self, ids: &BTreeSet<TokenId>) {
        self.token_types.resize(self.tokens.len(), TokenType::Normal);
        for (index, (kind, text)) in self.token_types.iter_mut().zip(&self.tokens).enumerate() {
            let is_listed = u32::try_from(index).is_ok_and(|id| ids.contains(&TokenId(id)));
            if is_listed && text.chars().nth(1).is_some() {
                *kind = TokenType::Control;
            }
        }
    }

    /// Returns the type of a token; normal if the file has no types.
    pub(crate) fn token_type(&self, id: usize) -> TokenType {
        self.token_types.get(id).copied().unwrap_or(TokenType::Normal)
    }

    /// Empty texts are placeholders and may repeat.
    fn validate_texts(&self) -> Result<(), VocabularyError> {
        let mut ids_by_text = BTreeMap::new();
        for (id, text) in self.tokens.iter().enumerate().filter(|(_, text)| !text.is_empty()) {
            if text.len() > MAX_TOKEN_BYTES {
                return Err(VocabularyError::TooLong { id, bytes: text.len() });
            }
            if let Some(first) = ids_by_text.insert(text.as_str(), id) {
                return Err(VocabularyError::Duplicate { text: text.clone(), first, second: id });
            }
        }

        Ok(())
    }
}

/// Checks that a list has one entry for each token or is absent.
fn check_entries(key: &'static str, entries: usize, tokens: usize) -> Result<(), VocabularyError> {
    if entries == 0 || entries == tokens {
        return Ok(());
    }
    Err(VocabularyError::Length { key, entries, tokens })
}
