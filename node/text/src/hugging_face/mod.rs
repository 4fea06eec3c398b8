//! Builds the tokenizer of a model in the Hugging Face layout.
//!
//! The `tokenizers` crate normalizes and encodes the text between added tokens, and the ids are those of its own `encode`. The added
//! tokens are found here, because the library cannot tell a template's control tokens from a user's. The file's truncation and padding
//! are ignored.

mod added_tokens;
mod config;
mod decoder;
mod encoder;
mod file;
mod normalizer;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use ahash::AHashMap;
use helixflow_base::TokenId;

use added_tokens::AddedToken;
pub use config::chat_template;
use config::{Files, TokenizerConfig};
use decoder::TokenDecoder;
pub(crate) use encoder::{ControlTokens, HuggingFaceEncoder};
use file::TokenizerFile;

use crate::tokenizer::{Encoder, Tokenizer};
use crate::vocabulary::{MAX_TOKEN_BYTES, MAX_TOKENS};

const TOKENIZER_FILE: &str = "tokenizer.json";

/// The files of a model do not describe a tokenizer that can be used.
#[derive(Debug, thiserror::Error)]
pub enum HuggingFaceError {
    /// There is no `tokenizer.json`.
    #[error("the model has no tokenizer.json")]
    MissingTokenizer,
    /// A file is not JSON of the known form.
    #[error("{file} cannot be read; check that the file is complete and that transformers loads it")]
    Json {
        /// The file.
        file: &'static str,
        /// What is wrong with it.
        source: serde_json::Error,
    },
    /// The tokenizer contradicts itself or exceeds a limit.
    #[error("tokenizer.json cannot be used: {0}; check that transformers loads it")]
    Invalid(String),
    /// The tokenizer combines steps in a way that the library does not run.
    #[error("tokenizer.json is not supported: {0}; run the model on an attached engine")]
    Unsupported(String),
}

impl HuggingFaceError {
    /// Returns whether only an engine may know the model's tokenizer, as opposed to its `tokenizer.json` being damaged.
    pub const fn is_unknown_tokenizer(&self) -> bool {
        matches!(self, Self::MissingTokenizer | Self::Unsupported(_))
    }
}

fn invalid(problem: impl std::fmt::Display) -> HuggingFaceError {
    HuggingFaceError::Invalid(problem.to_string())
}

impl Tokenizer {
    /// Builds the tokenizer of a model from its small files, by their paths in its folder.
    ///
    /// `tokenizer.json` is required. `tokenizer_config.json` and `special_tokens_map.json` name the special tokens;
    /// `generation_config.json` or else `config.json` lists further end tokens.
    pub fn from_hugging_face(files: &BTreeMap<String, Vec<u8>>) -> Result<Self, HuggingFaceError> {
        without_panic(|| build(files)).map_err(invalid)?
    }
}

/// Runs code of the library, which panics on some files that contradict themselves.
fn without_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
        format!("the tokenizer library failed with {:?}", message.unwrap_or_default())
    })
}

fn build(files: &Files) -> Result<Tokenizer, HuggingFaceError> {
    let bytes = config::content(files, TOKENIZER_FILE).ok_or(HuggingFaceError::MissingTokenizer)?;
    let file = TokenizerFile::read(bytes)?;
    let config = TokenizerConfig::read(files)?;
    let vocabulary = file.vocabulary()?;
    let mut added = added_tokens(&file.added_tokens, &config, &vocabulary);
    let texts = texts(&vocabulary, &added)?;

    let named = |name| {
        let text = config.named.get(name)?;
        added.iter().find(|(_, token)| token.content == *text).map(|(id, _)| *id)
    };
    let bos = named("bos_token");
    let eos = named("eos_token");
    let unknown = named("unk_token");

    let (end_tokens, warnings) = end_tokens(files, eos, texts.len())?;
    for (id, token) in &mut added {
        // A user's text must not end a turn, whatever the file says of an end token.
        token.special |= end_tokens.contains(id) && token.content.chars().nth(1).is_some();
    }

    let token_bytes = TokenDecoder::new(&file)?.token_bytes(&texts, &added)?;
    let framing = file.framing(texts.len())?;
    Ok(Tokenizer {
        encoder: Encoder::HuggingFace(Box::new(HuggingFaceEncoder::new(&file, &added, &texts)?)),
        token_bytes,
        framing,
        named_tokens: config.named,
        texts,
        bos,
        eos,
        unknown,
        end_tokens,
        warnings,
    })
}

/// Returns the added tokens of `tokenizer.json`, and those that transformers adds from the configuration. As in the library, one
/// that the model lacks gets the next free id, whatever the file says.
fn added_tokens(
    listed: &[AddedToken],
    config: &TokenizerConfig,
    vocabulary: &AHashMap<&str, u32>,
) -> BTreeMap<TokenId, AddedToken> {
    let mut known: BTreeSet<&str> = listed.iter().chain(&config.added).map(|token| &*token.content).collect();
    let special = config.special.iter().filter(|token| known.insert(&token.content));
    let mut added = BTreeMap::new();
    let mut ids = BTreeMap::new();
    let mut next = u32::try_from(vocabulary.len()).unwrap_or(u32::MAX);
    for token in listed.iter().chain(&config.added).chain(special).filter(|token| !token.content.is_empty()) {
        let id = *ids.entry(&token.content).or_insert_with(|| {
            vocabulary.get(&*token.content).copied().unwrap_or_else(|| {
                let following = next.saturating_add(1);
                std::mem::replace(&mut next, following)
            })
        });
        added.insert(TokenId(id), token.clone());
    }

    added
}

/// Returns the text of each token. Ids without a token have an empty text.
fn texts(
    vocabulary: &AHashMap<&str, u32>,
    added: &BTreeMap<TokenId, AddedToken>,
) -> Result<Vec<String>, HuggingFaceError> {
    let added = added.iter().map(|(id, token)| (&*token.content, id.0));
    let mut texts = Vec::new();
    for (text, id) in vocabulary.iter().map(|(text, id)| (*text, *id)).chain(added) {
        let id = id as usize;
        if id >= MAX_TOKENS {
            return Err(invalid(format!("it has a token id of {MAX_TOKENS} or more")));
        }
        if text.len() > MAX_TOKEN_BYTES {
            return Err(invalid(format!("it has a token of more than {MAX_TOKEN_BYTES} bytes")));
        }

        texts.resize(texts.len().max(id + 1), String::new());

        // Of several texts with one id, every node must choose the same, in whatever order they come.
        if let Some(place) = texts.get_mut(id).filter(|place| text > place.as_str()) {
            text.clone_into(place);
        }
    }

    if texts.is_empty() { Err(invalid("it has no tokens")) } else { Ok(texts) }
}

/// Returns the tokens that end a response in vLLM, and a warning if the vocabulary lacks one of them.
fn end_tokens(
    files: &Files,
    eos: Option<TokenId>,
    count: usize,
) -> Result<(BTreeSet<TokenId>, Vec<String>), HuggingFaceError> {
    let listed = config::end_token_ids(files)?.into_iter().map(TokenId);
    let (known, unknown): (BTreeSet<_>, BTreeSet<_>) =
        listed.chain(eos).partition(|id| (id.0 as usize) < count);
    let warning =
        |id: &TokenId| format!("eos_token_id is {}, but the vocabulary has {count} tokens: ignored", id.0);
    Ok((known, unknown.first().map(warning).into_iter().collect()))
}
