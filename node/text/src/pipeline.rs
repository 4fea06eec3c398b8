//! The `tokenizers` crate as an encoder of plain text: without added tokens, special tokens, truncation or padding.

use std::collections::BTreeMap;

use helixflow_base::TokenId;
use tokenizers::models::bpe::{BPE, BpeConfig};
use tokenizers::pipeline::{Model, PostProcessor, PreTokenizer};
use tokenizers::vocab::AddedVocabulary;

use crate::encoding::EncodeError;

/// A pre-tokenizer and a model.
pub(crate) struct Pipeline(tokenizers::Tokenizer);

impl Pipeline {
    /// Reads a `tokenizer.json` in the library's canonical form.
    pub(crate) fn from_json(json: &str) -> tokenizers::Result<Self> {
        tokenizers::from_json(json).map(Self)
    }

    /// Creates one that merges each text as a single word.
    pub(crate) fn bpe(config: BpeConfig) -> tokenizers::Result<Self> {
        Ok(Self(tokenizers::Tokenizer::from_parts(
            AddedVocabulary::new(),
            Vec::new(),
            None,
            PreTokenizer::None,
            Model::BPE(BPE::from_config(config)?),
            PostProcessor::default(),
            None,
            BTreeMap::new(),
            None,
            None,
        )))
    }

    pub(crate) fn encode(&self, text: &str) -> Result<impl Iterator<Item = TokenId> + use<>, EncodeError> {
        let options = tokenizers::EncodeOptions::no_specials();
        let mut tokens = Vec::new();
        self.0.encode_into(text, &options, &mut tokens).map_err(EncodeError::Library)?;
        Ok(tokens.into_iter().map(|token| TokenId(token.id())))
    }

    pub(crate) fn id(&self, token: &str) -> Option<TokenId> {
        self.0.token_to_id(token).map(TokenId)
    }
}
