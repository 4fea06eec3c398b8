//! Derives the bytes of each token from the decoder of `tokenizer.json`.
//!
//! A response continues its prompt, so a token has the bytes that it has in the middle of a text. Steps that treat the
//! start of a text or several tokens together are left out.

use std::collections::BTreeMap;

use helixflow_base::TokenId;
use tokenizers::decoders::byte_fallback::ByteFallback;
use tokenizers::decoders::byte_level::ByteLevel;
use tokenizers::decoders::metaspace::Metaspace;
use tokenizers::decoders::wordpiece::WordPiece;
use tokenizers::{AddedToken, Decoder, DecoderWrapper as Step, ModelWrapper};

use super::{HuggingFaceError, flatten, invalid};
use crate::byte_alphabet::ByteAlphabet;
use crate::sentence_piece::parse_byte_token;
use crate::token_bytes::TokenBytes;

/// The most bytes that decoding may add to a token; published decoders add one space.
const MAX_GROWTH: usize = 16;

/// Decodes single tokens.
pub(super) struct TokenDecoder {
    steps: Vec<Step>,
    alphabet: ByteAlphabet,
}

impl TokenDecoder {
    /// A file without a decoder gets the usual one for its model and pre-tokenizer.
    pub(super) fn new(
        decoder: Option<Step>,
        model: &ModelWrapper,
        is_byte_level: bool,
    ) -> Result<Self, HuggingFaceError> {
        let steps = match (decoder, model) {
            (None, _) if is_byte_level => vec![ByteLevel::default().into()],
            (None, ModelWrapper::WordPiece(_) | ModelWrapper::WordLevel(_)) => {
                vec![WordPiece::default().into()]
            }
            (None, _) => vec![Metaspace::default().into(), ByteFallback::new().into()],
            (decoder, _) => flatten(decoder, |step| match step {
                Step::Sequence(sequence) => Some(sequence.get_decoders()),
                _ => None,
            })?,
        };
        if steps
            .iter()
            .any(|step| matches!(step, Step::Replace(replace) if replace.content.len() > MAX_GROWTH))
        {
            return Err(too_much_growth());
        }
        Ok(Self { steps, alphabet: ByteAlphabet::new() })
    }

    /// Returns the bytes of all tokens. Control tokens and ids without a token have none.
    pub(super) fn token_bytes(
        &self,
        texts: &[String],
        added: &BTreeMap<TokenId, AddedToken>,
    ) -> Result<TokenBytes, HuggingFaceError> {
        let bytes = (0..).zip(texts).map(|(id, text)| match added.get(&TokenId(id)) {
            Some(token) if token.special => Ok(Vec::new()),
            None if text.is_empty() => Ok(Vec::new()),
            added => self.decode(text, added.is_some()),
        });
        bytes.collect()
    }

    fn decode(&self, token: &str, is_added: bool) -> Result<Vec<u8>, HuggingFaceError> {
        let mut text = token.to_owned();
        for step in &self.steps {
            text = match step {
                // Added tokens are not written in the byte alphabet.
                Step::ByteLevel(_) if !is_added => return Ok(self.alphabet.decode(&text)),
                Step::ByteFallback(_) => match parse_byte_token(&text) {
                    Some(byte) => return Ok(vec![byte]),
                    None => text,
                },
                Step::Metaspace(spaces) => text.replace(spaces.get_replacement(), " "),
                Step::Replace(replace) => replace.decode(vec![text]).map_err(invalid)?,
                Step::WordPiece(pieces) => {
                    text.strip_prefix(&pieces.prefix).map_or_else(|| format!(" {text}"), str::to_owned)
                }
                Step::BPE(words) if !words.suffix.is_empty() => text.replace(&words.suffix, " "),
                _ => text,
            };
            if text.len() > token.len() + MAX_GROWTH {
                return Err(too_much_growth());
            }
        }
        Ok(text.into_bytes())
    }
}

fn too_much_growth() -> HuggingFaceError {
    invalid(format!("its decoder adds more than {MAX_GROWTH} bytes to a token"))
}
