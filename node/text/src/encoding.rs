//! The output buffer, length limit and errors that all tokenization algorithms share.

use helixflow_base::TokenId;

use crate::token_cache::{MIN_PIECE_BYTES, TenantTokenCache};

/// Maximum length of a text in bytes: more than twice what the longest context of a supported model (131,072 tokens)
/// holds in English, and short enough that the worst case takes a few seconds.
pub const MAX_TEXT_BYTES: usize = 2 << 20;

/// The text cannot be tokenized.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// The text is longer than [`MAX_TEXT_BYTES`].
    #[error("the text is {bytes} bytes long, more than {MAX_TEXT_BYTES}; send a shorter text")]
    TooLong {
        /// The length of the text.
        bytes: usize,
    },
    /// The caller stopped the encoding.
    #[error("encoding was stopped after {0} tokens")]
    Stopped(usize),
    /// The text has more spaces in a row than the tokenizer library can match.
    #[error("the text has more than a million spaces in a row; send fewer")]
    TooManySpaces,
    /// The tokenizer library failed.
    #[error("the tokenizer failed; report this with the model's name")]
    Library(#[source] tokenizers::Error),
}

/// Decides by the number of tokens so far whether encoding goes on: after each word of a GGUF tokenizer, and otherwise after each
/// piece between added tokens. It is also asked before a piece, by the number of tokens that there will be at least.
pub type Proceed<'a> = &'a dyn Fn(usize) -> bool;

/// The tokens of a text so far.
pub(crate) struct Output<'a> {
    pub(crate) ids: Vec<TokenId>,
    pub(crate) proceed: Proceed<'a>,
    /// Encoding stops after the word that reaches this number of tokens, because the rest would be truncated.
    pub(crate) enough: usize,
    pub(crate) cache: Option<TenantTokenCache<'a>>,
}

impl<'a> Output<'a> {
    pub(crate) fn new(proceed: Proceed<'a>) -> Self {
        Self { ids: Vec::new(), proceed, enough: usize::MAX, cache: None }
    }

    /// Adds a piece of text from the cache, or else with `encode`, whose ids must depend on nothing but the text.
    pub(crate) fn piece(
        &mut self,
        text: &str,
        encode: impl FnOnce(&mut Self) -> Result<(), EncodeError>,
    ) -> Result<(), EncodeError> {
        let Some(cache) = self.cache.filter(|_| text.len() >= MIN_PIECE_BYTES) else { return encode(self) };
        if let Some(entry) = cache.get(text) {
            return self.extend(entry.ids.iter().copied());
        }

        let start = self.ids.len();
        encode(self)?;
        cache.insert(text, self.ids.get(start..).unwrap_or_default());
        Ok(())
    }

    pub(crate) fn extend(&mut self, ids: impl IntoIterator<Item = TokenId>) -> Result<(), EncodeError> {
        self.ids.extend(ids);
        if self.ids.len() >= self.enough {
            return Err(EncodeError::Stopped(self.ids.len()));
        }
        self.check(self.ids.len())
    }

    /// Refuses a text whose length alone makes it too many tokens, of which none is longer than `longest` bytes.
    pub(crate) fn expect(&self, text: &str, longest: usize) -> Result<(), EncodeError> {
        self.check(self.ids.len() + text.len() / longest.max(1))
    }

    fn check(&self, tokens: usize) -> Result<(), EncodeError> {
        if (self.proceed)(tokens) { Ok(()) } else { Err(EncodeError::Stopped(tokens)) }
    }
}
