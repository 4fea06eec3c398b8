//! Derives the bytes of each token from the decoder of `tokenizer.json`.
//!
//! A response continues its prompt, so a token has the bytes that it has in the middle of a text. Steps that treat the
//! start of a text or several tokens together are left out.

use std::collections::BTreeMap;

use fancy_regex::{NoExpand, Regex};
use helixflow_base::TokenId;
use serde_json::Value;

use super::added_tokens::AddedToken;
use super::file::TokenizerFile;
use super::{HuggingFaceError, invalid};
use crate::byte_alphabet::ByteAlphabet;
use crate::sentence_piece::parse_byte_token;
use crate::token_bytes::TokenBytes;

/// The most bytes that decoding may add to a token; published decoders add one space.
const MAX_GROWTH: usize = 16;

/// A step of a decoder that applies to a single token.
enum Step {
    ByteLevel,
    ByteFallback,
    Replace(String, String),
    ReplaceMatches(Regex, String),
    /// The prefix of a token that continues a word.
    WordPiece(String),
}

impl Step {
    fn read(step: &Value) -> Result<Option<Self>, HuggingFaceError> {
        let text = |pointer| step.pointer(pointer).and_then(Value::as_str).map(str::to_owned);
        let content = text("/content").unwrap_or_default();
        if content.len() > MAX_GROWTH {
            return Err(too_much_growth());
        }

        let space_for = |pointer| {
            text(pointer).filter(|text| !text.is_empty()).map(|text| Self::Replace(text, " ".to_owned()))
        };
        Ok(match step["type"].as_str().unwrap_or_default() {
            "ByteLevel" => Some(Self::ByteLevel),
            "ByteFallback" => Some(Self::ByteFallback),
            "Metaspace" => space_for("/replacement"),
            "BPEDecoder" => space_for("/suffix"),
            "WordPiece" => text("/prefix").map(Self::WordPiece),
            "Replace" => match text("/pattern/Regex").or_else(|| text("/pattern/Regex/pattern")) {
                Some(pattern) => Some(Self::ReplaceMatches(Regex::new(&pattern).map_err(invalid)?, content)),
                None => text("/pattern/String").map(|pattern| Self::Replace(pattern, content)),
            },
            "Strip" | "Fuse" | "CTC" => None,
            other => return Err(invalid(format!("its decoder has the unknown step {other:?}"))),
        })
    }
}

/// Decodes single tokens.
pub(super) struct TokenDecoder {
    steps: Vec<Step>,
    alphabet: ByteAlphabet,
}

impl TokenDecoder {
    /// A file without a decoder gets the usual one for its model.
    pub(super) fn new(file: &TokenizerFile) -> Result<Self, HuggingFaceError> {
        let steps = match file.model()["type"].as_str() {
            _ if !file.decoders.is_empty() => file
                .decoders
                .iter()
                .filter_map(|step| Step::read(step).transpose())
                .collect::<Result<_, _>>()?,
            _ if file.model()["byte_level"] == true => vec![Step::ByteLevel],
            Some("WordPiece" | "WordLevel") => vec![Step::WordPiece("##".to_owned())],
            _ => vec![Step::Replace("\u{2581}".to_owned(), " ".to_owned()), Step::ByteFallback],
        };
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
                Step::ByteLevel if is_added => text,
                Step::ByteLevel => return Ok(self.alphabet.decode(&text)),
                Step::ByteFallback => match parse_byte_token(&text) {
                    Some(byte) => return Ok(vec![byte]),
                    None => text,
                },
                Step::Replace(pattern, content) => text.replace(pattern, content),
                Step::ReplaceMatches(pattern, content) => {
                    pattern.try_replacen(&text, 0, NoExpand(content)).map_err(invalid)?.into_owned()
                }
                Step::WordPiece(prefix) => {
                    text.strip_prefix(prefix).map_or_else(|| format!(" {text}"), str::to_owned)
                }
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
