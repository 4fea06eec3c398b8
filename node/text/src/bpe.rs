//! BPE of GGUF vocabularies: over bytes as in GPT-2, or over characters as in Gemma 4.
//!
//! Text is split into words one at a time, and the `tokenizers` crate merges each. So a long text needs no more memory
//! than its tokens, and encoding can stop after any word. Special tokens are split off before.

use ahash::{AHashMap, AHashSet};
use helixflow_base::TokenId;
use tokenizers::models::bpe::BPE;
use tokenizers::utils::SysRegex;
use tokenizers::{Model, Token};

use crate::byte_alphabet::ByteAlphabet;
use crate::encoding::{EncodeError, Output};
use crate::neighbours::Neighbours;
use crate::pre_tokenizer::{PreTokenizer, split};
use crate::sentence_piece::escape;
use crate::vocabulary::{Vocabulary, VocabularyError};

/// Encodes plain text. Like llama.cpp, it omits bytes without a token.
pub(crate) struct ByteLevelBpe {
    model: BPE,
    patterns: Vec<SysRegex>,
    alphabet: ByteAlphabet,
    /// The length of the longest token in bytes.
    longest: usize,
}

impl ByteLevelBpe {
    pub(crate) fn new(vocabulary: &Vocabulary, pre_tokenizer: PreTokenizer) -> Result<Self, VocabularyError> {
        let ids = plain_tokens(vocabulary);
        // A character of the alphabet is a byte.
        let longest = ids.keys().map(|text| text.chars().count()).max().unwrap_or_default();
        let merges = merges(vocabulary, &ids)?;
        let model = BPE::builder()
            .vocab_and_merges(ids, merges)
            .ignore_merges(pre_tokenizer.ignore_merges)
            .build()
            .map_err(VocabularyError::Library)?;
        let patterns = pre_tokenizer.patterns.iter().map(|pattern| SysRegex::new(pattern));
        let patterns = patterns.collect::<Result<_, _>>().map_err(VocabularyError::Library)?;
        Ok(Self { model, patterns, alphabet: ByteAlphabet::new(), longest })
    }

    pub(crate) fn encode(&self, text: &str, output: &mut Output<'_>) -> Result<(), EncodeError> {
        output.expect(text, self.longest)?;
        each_word(&self.patterns, text, &mut |word| merge(&self.model, &self.alphabet.encode(word), output))
    }
}

/// Encodes plain text with escaped spaces, line by line. Characters without a token are encoded as byte tokens.
pub(crate) struct CharacterBpe {
    model: BPE,
    lines: SysRegex,
    neighbours: Neighbours,
    /// The length of the longest token in bytes.
    longest: usize,
}

impl CharacterBpe {
    pub(crate) fn new(vocabulary: &Vocabulary) -> Result<Self, VocabularyError> {
        let ids = plain_tokens(vocabulary);
        let longest = ids.keys().map(String::len).max().unwrap_or_default();
        let (neighbours, merges) = (Neighbours::new(ids.keys()), merges(vocabulary, &ids)?);
        let model = BPE::builder().vocab_and_merges(ids, merges).byte_fallback(true).build();
        let lines = SysRegex::new(r"\n+").map_err(VocabularyError::Library)?;
        Ok(Self { model: model.map_err(VocabularyError::Library)?, lines, neighbours, longest })
    }

    pub(crate) fn encode(&self, text: &str, output: &mut Output<'_>) -> Result<(), EncodeError> {
        output.expect(text, self.longest)?;
        split(&self.lines, &escape(text), &mut |_, line, is_break| {
            // As in llama.cpp, a run of line breaks that is a token needs no merges.
            match self.model.token_to_id(line).filter(|_| is_break) {
                Some(id) => output.extend([TokenId(id)]),
                None => self
                    .neighbours
                    .pieces(line, |_| true)
                    .try_for_each(|piece| merge(&self.model, piece, output)),
            }
        })
    }
}

fn merge(model: &BPE, word: &str, output: &mut Output<'_>) -> Result<(), EncodeError> {
    let tokens = model.tokenize(word).map_err(EncodeError::Library)?;
    output.extend(tokens.into_iter().map(|Token { id, .. }| TokenId(id)))
}

type EachWord<'a> = &'a mut dyn FnMut(&str) -> Result<(), EncodeError>;

/// Calls `each` with the words of a text in order: the matches of each pattern, and the text between them.
fn each_word(patterns: &[SysRegex], text: &str, each: EachWord<'_>) -> Result<(), EncodeError> {
    let Some((pattern, others)) = patterns.split_first() else { return each(text) };
    split(pattern, text, &mut |_, piece, _| each_word(others, piece, each))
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
