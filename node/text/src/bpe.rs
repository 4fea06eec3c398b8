//! BPE of GGUF vocabularies: over bytes as in GPT-2, or over characters as in Gemma 4.
//!
//! Text is split into words one at a time, and the `tokenizers` crate merges each. So a long text needs no more memory
//! than its tokens, and encoding can stop after any word. Special tokens are split off before.

use ahash::{AHashMap, AHashSet};
use fancy_regex::Regex;
use tokenizers::models::bpe::BpeConfig;

use crate::byte_alphabet::ByteAlphabet;
use crate::encoding::{EncodeError, Output};
use crate::neighbours::Neighbours;
use crate::pipeline::Pipeline;
use crate::pre_tokenizer::{PreTokenizer, split};
use crate::sentence_piece::escape;
use crate::vocabulary::{Vocabulary, VocabularyError};

/// Encodes plain text. Like llama.cpp, it omits bytes without a token.
pub(crate) struct ByteLevelBpe {
    model: Pipeline,
    patterns: Vec<Regex>,
    alphabet: ByteAlphabet,
    /// The length of the longest token in bytes.
    longest: usize,
}

impl ByteLevelBpe {
    pub(crate) fn new(vocabulary: &Vocabulary, pre_tokenizer: PreTokenizer) -> Result<Self, VocabularyError> {
        let ids = plain_tokens(vocabulary);
        // A character of the alphabet is a byte.
        let longest = ids.keys().map(|text| text.chars().count()).max().unwrap_or_default();
        let mut config = config(vocabulary, ids)?;
        config.ignore_merges = pre_tokenizer.ignore_merges;

        let model = Pipeline::bpe(config).map_err(VocabularyError::Library)?;
        let patterns = pre_tokenizer.patterns.iter().copied().map(compile).collect::<Result<_, _>>()?;
        Ok(Self { model, patterns, alphabet: ByteAlphabet::new(), longest })
    }

    pub(crate) fn encode(&self, text: &str, output: &mut Output<'_>) -> Result<(), EncodeError> {
        output.expect(text, self.longest)?;
        each_word(&self.patterns, text, &mut |word| {
            output.extend(self.model.encode(&self.alphabet.encode(word))?)
        })
    }
}

/// Encodes plain text with escaped spaces, line by line. Characters without a token are encoded as byte tokens.
pub(crate) struct CharacterBpe {
    model: Pipeline,
    lines: Regex,
    neighbours: Neighbours,
    /// The length of the longest token in bytes.
    longest: usize,
}

impl CharacterBpe {
    pub(crate) fn new(vocabulary: &Vocabulary) -> Result<Self, VocabularyError> {
        let ids = plain_tokens(vocabulary);
        let longest = ids.keys().map(String::len).max().unwrap_or_default();
        let neighbours = Neighbours::new(ids.keys());
        let mut config = config(vocabulary, ids)?;
        config.byte_fallback = true;
        let model = Pipeline::bpe(config).map_err(VocabularyError::Library)?;
        Ok(Self { model, lines: compile(r"\n+")?, neighbours, longest })
    }

    pub(crate) fn encode(&self, text: &str, output: &mut Output<'_>) -> Result<(), EncodeError> {
        output.expect(text, self.longest)?;
        split(&self.lines, &escape(text), &mut |line, is_break| {
            // As in llama.cpp, a run of line breaks that is a token needs no merges.
            match self.model.id(line).filter(|_| is_break) {
                Some(id) => output.extend([id]),
                None => self
                    .neighbours
                    .pieces(line)
                    .try_for_each(|piece| output.extend(self.model.encode(piece)?)),
            }
        })
    }
}

fn compile(pattern: &str) -> Result<Regex, VocabularyError> {
    Regex::new(pattern).map_err(|error| VocabularyError::Library(error.into()))
}

fn config(vocabulary: &Vocabulary, ids: AHashMap<String, u32>) -> Result<BpeConfig, VocabularyError> {
    let mut config = BpeConfig::default();
    config.merges = merges(vocabulary, &ids)?;
    config.vocab = ids.into_iter().collect();
    Ok(config)
}

type EachWord<'a> = &'a mut dyn FnMut(&str) -> Result<(), EncodeError>;

/// Calls `each` with the words of a text in order: the matches of each pattern, and the text between them.
fn each_word(patterns: &[Regex], text: &str, each: EachWord<'_>) -> Result<(), EncodeError> {
    let Some((pattern, others)) = patterns.split_first() else { return each(text) };
    split(pattern, text, &mut |piece, _| each_word(others, piece, each))
}

/// Returns the tokens that plain text may be encoded to. Control tokens are excluded, so that a user's text cannot
/// produce them.
fn plain_tokens(vocabulary: &Vocabulary) -> AHashMap<String, u32> {
    let texts = vocabulary.tokens.iter().enumerate();
    let plain = texts.filter(|(id, text)| !text.is_empty() && !vocabulary.token_type(*id).is_hidden());
    plain.filter_map(|(id, text)| Some((text.clone(), u32::try_from(id).ok()?))).collect()
}

/// Parses the merges. The library assumes that the concatenation of both halves is a token, so this is validated here.
/// Merges of or to hidden tokens are left out: plain text never reaches them.
fn merges(
    vocabulary: &Vocabulary,
    plain: &AHashMap<String, u32>,
) -> Result<Vec<(String, String)>, VocabularyError> {
    let texts = vocabulary.tokens.iter().enumerate();
    let hidden: AHashSet<&str> = texts
        .filter(|(id, _)| vocabulary.token_type(*id).is_hidden())
        .map(|(_, text)| text.as_str())
        .collect();

    let mut merges = Vec::with_capacity(vocabulary.merges.len());
    for (index, text) in vocabulary.merges.iter().enumerate() {
        let invalid = || VocabularyError::Merge { index, text: text.clone() };
        let (left, right) = text.split_once(' ').ok_or_else(invalid)?;
        let joined = format!("{left}{right}");
        let texts = [left, right, &joined];
        if texts.iter().all(|text| plain.contains_key(*text)) {
            merges.push((left.to_owned(), right.to_owned()));
        } else if !texts.iter().all(|text| plain.contains_key(*text) || hidden.contains(text)) {
            return Err(invalid());
        }
    }

    Ok(merges)
}
