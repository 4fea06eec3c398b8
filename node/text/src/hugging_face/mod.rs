//! Builds the tokenizer of a model in the Hugging Face layout.
//!
//! The `tokenizers` crate reads the parts of `tokenizer.json` as they are, and the ids are those of its own `encode`.
//! That function is not called, because it holds all words of a text at once, cannot be stopped, and cannot tell a
//! template's control tokens from a user's. The file's truncation and padding are ignored.

mod added_tokens;
mod config;
mod decoder;
mod encoder;
mod words;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use helixflow_base::TokenId;
use serde::Deserialize;
use tokenizers::{
    AddedToken, AddedVocabulary, DecoderWrapper, Encoding, Model, ModelWrapper, NormalizerWrapper,
    PostProcessor, PostProcessorWrapper, PreTokenizerWrapper, Token,
};

pub use config::chat_template;
use config::{Files, TokenizerConfig};
use decoder::TokenDecoder;
pub(crate) use encoder::{ControlTokens, HuggingFaceEncoder};
use words::WordSplitter;

use crate::framing::Framing;
use crate::tokenizer::{Encoder, Tokenizer};
use crate::vocabulary::{MAX_TOKEN_BYTES, MAX_TOKENS};

const TOKENIZER_FILE: &str = "tokenizer.json";
/// The most steps of a normalizer, pre-tokenizer or decoder; published ones have fewer than ten.
const MAX_STEPS: usize = 64;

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
}

impl HuggingFaceError {
    /// Returns whether the model has no `tokenizer.json`, as opposed to a damaged one.
    pub const fn is_missing_tokenizer(&self) -> bool {
        matches!(self, Self::MissingTokenizer)
    }
}

fn invalid(problem: impl std::fmt::Display) -> HuggingFaceError {
    HuggingFaceError::Invalid(problem.to_string())
}

#[derive(Deserialize)]
struct TokenizerFile {
    #[serde(default)]
    added_tokens: Vec<AddedToken>,
    normalizer: Option<NormalizerWrapper>,
    pre_tokenizer: Option<PreTokenizerWrapper>,
    model: ModelWrapper,
    post_processor: Option<PostProcessorWrapper>,
    decoder: Option<DecoderWrapper>,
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
    let file: TokenizerFile = serde_json::from_slice(bytes)
        .map_err(|source| HuggingFaceError::Json { file: TOKENIZER_FILE, source })?;
    let config = TokenizerConfig::read(files)?;
    let added = added_vocabulary(file.added_tokens, &config, &file.model)?;
    let texts = texts(&file.model, &added)?;
    let named = |name| added.token_to_id(config.named.get(name)?, &file.model).map(TokenId);
    let (bos, eos, unknown) = (named("bos_token"), named("eos_token"), named("unk_token"));
    let (end_tokens, warnings) = end_tokens(files, eos, texts.len())?;
    // A user's text must not end a turn, whatever the file says of an end token.
    let added = added.get_added_tokens_decoder().iter().map(|(&id, token)| {
        let is_end = end_tokens.contains(&TokenId(id)) && token.content.chars().nth(1).is_some();
        (TokenId(id), token.clone().special(token.special || is_end))
    });
    let added: BTreeMap<TokenId, AddedToken> = added.collect();
    let words = WordSplitter::new(file.pre_tokenizer)?;
    let decoder = TokenDecoder::new(file.decoder, &file.model, words.is_byte_level())?;
    let encoder = HuggingFaceEncoder::new(file.normalizer, words, file.model, &added, &texts)?;
    Ok(Tokenizer {
        encoder: Encoder::HuggingFace(Box::new(encoder)),
        token_bytes: decoder.token_bytes(&texts, &added)?,
        framing: file
            .post_processor
            .map_or(Ok(Framing::default()), |processor| framing(&processor, texts.len()))?,
        named_tokens: config.named,
        texts,
        bos,
        eos,
        unknown,
        end_tokens,
        warnings,
    })
}

/// Returns the added tokens of `tokenizer.json`, and those that transformers adds from the configuration.
fn added_vocabulary(
    listed: Vec<AddedToken>,
    config: &TokenizerConfig,
    model: &ModelWrapper,
) -> Result<AddedVocabulary, HuggingFaceError> {
    let mut tokens = listed;
    tokens.extend(config.added.iter().cloned());
    let mut known: BTreeSet<String> = tokens.iter().map(|token| token.content.clone()).collect();
    tokens.extend(config.special.iter().filter(|token| known.insert(token.content.clone())).cloned());
    let mut vocabulary = AddedVocabulary::new();
    vocabulary.add_tokens(tokens, model, None::<&NormalizerWrapper>).map_err(invalid)?;
    Ok(vocabulary)
}

/// Returns the text of each token. Ids without a token have an empty text.
fn texts(model: &ModelWrapper, added: &AddedVocabulary) -> Result<Vec<String>, HuggingFaceError> {
    let added = added.get_vocab().iter().map(|(text, id)| (text.clone(), *id));
    let mut texts = Vec::new();
    for (text, id) in model.get_vocab().into_iter().chain(added) {
        let id = id as usize;
        if id >= MAX_TOKENS {
            return Err(invalid(format!("it has a token id of {MAX_TOKENS} or more")));
        }
        if text.len() > MAX_TOKEN_BYTES {
            return Err(invalid(format!("it has a token of more than {MAX_TOKEN_BYTES} bytes")));
        }
        texts.resize(texts.len().max(id + 1), String::new());
        // Of several texts with one id, every node must choose the same, in whatever order they come.
        if let Some(place) = texts.get_mut(id).filter(|place| text > **place) {
            *place = text;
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

/// Finds the special tokens that a post-processor adds, by giving it texts of one token that no vocabulary has.
fn framing(processor: &PostProcessorWrapper, count: usize) -> Result<Framing, HuggingFaceError> {
    const TEXT: u32 = u32::MAX;
    let text = || Encoding::from_tokens(vec![Token::new(TEXT, String::new(), (0, 0))], 0);
    let around = |second| -> Result<Vec<Vec<TokenId>>, HuggingFaceError> {
        let encoding = processor.process(text(), second, true).map_err(invalid)?;
        if let Some(id) = encoding.get_ids().iter().find(|id| **id != TEXT && **id as usize >= count) {
            return Err(invalid(format!("its post-processor adds token {id}, which the vocabulary lacks")));
        }
        let parts = encoding.get_ids().split(|id| *id == TEXT);
        Ok(parts.map(|ids| ids.iter().copied().map(TokenId).collect()).collect())
    };
    let [before, after] =
        around(None)?.try_into().map_err(|_| invalid("its post-processor drops or repeats the text"))?;
    let mut framing = Framing::around_each(before, after);
    // The template for pairs is often an afterthought in a model that generates text.
    if let Ok(pair) = around(Some(text()))?.try_into() {
        framing.pair = pair;
    }
    Ok(framing)
}

/// Returns the steps of a component in their order. `members` returns those of a step that is a sequence.
fn flatten<T: Clone>(
    component: Option<T>,
    members: fn(&T) -> Option<&[T]>,
) -> Result<Vec<T>, HuggingFaceError> {
    let (mut steps, mut pending) = (Vec::new(), Vec::from_iter(component));
    while let Some(next) = pending.pop() {
        match members(&next) {
            Some(members) => pending.extend(members.iter().rev().cloned()),
            None => steps.push(next),
        }
    }
    if steps.len() > MAX_STEPS {
        return Err(invalid(format!("it has a sequence of more than {MAX_STEPS} steps")));
    }
    Ok(steps)
}
