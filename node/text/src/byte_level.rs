//! Byte-level BPE: GPT-2's scheme with the supported pre-tokenizers.
//!
//! Text is split into words one at a time, and the `tokenizers` crate merges each. So a long text needs no more memory
//! than its tokens, and encoding can stop after any word. Special tokens are split off before.

use ahash::{AHashMap, AHashSet};
use helixflow_model::TokenId;
use tokenizers::models::bpe::BPE;
use tokenizers::utils::SysRegex;
use tokenizers::{Model, Token};

use crate::byte_alphabet::ByteAlphabet;
use crate::encoding::{EncodeError, Output};
use crate::vocabulary::{Vocabulary, VocabularyError};

/// Splits off each character that Unicode classifies as a number.
const DIGIT: &str = r"\p{N}";
/// GPT-2's pattern, from its published encoder.
const GPT2: &str = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";
/// Llama 3's pattern, from its published tokenizer. The cases of the contractions are written out as in llama.cpp,
/// because `(?i)` would also match the long s, U+017F.
const LLAMA3: &str = r"(?:'[sS]|'[tT]|'[rR][eE]|'[vV][eE]|'[mM]|'[lL][lL]|'[dD])|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// Qwen 2's pattern: as Llama 3's, but each digit is a word.
const QWEN2: &str = r"(?:'[sS]|'[tT]|'[rR][eE]|'[vV][eE]|'[mM]|'[lL][lL]|'[dD])|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// The pattern of Mistral's Tekken as in llama.cpp: a word changes from capital to small letters at most once. Only
/// ASCII letters are one or the other, and combining marks are no letters.
const TEKKEN: &str = r"[^\r\n\p{L}\p{N}]?[\p{L}&&[^a-z]]*[\p{L}&&[^A-Z]]+|[^\r\n\p{L}\p{N}]?[\p{L}&&[^a-z]]+[\p{L}&&[^A-Z]]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// Splits text into words before merging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PreTokenizer {
    /// Each pattern splits the pieces of the one before. The last one matches all text.
    patterns: &'static [&'static str],
    /// A word that is a token is encoded as it without merging, and prompts begin with a start token.
    pub(crate) is_llama3_like: bool,
}

impl PreTokenizer {
    /// The supported values of `tokenizer.ggml.pre`, with the meaning that they have in llama.cpp.
    pub(crate) fn from_name(pre: &str) -> Result<Self, VocabularyError> {
        let (patterns, is_llama3_like): (&[&str], _) = match pre {
            "smollm" => (&[DIGIT, GPT2], false),
            "llama-bpe" | "llama3" | "llama-v3" | "falcon3" => (&[LLAMA3], true),
            "qwen2" | "deepseek-r1-qwen" => (&[QWEN2], false),
            "tekken" => (&[TEKKEN], true),
            other => return Err(VocabularyError::UnsupportedPre(other.to_owned())),
        };
        Ok(Self { patterns, is_llama3_like })
    }
}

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
            .ignore_merges(pre_tokenizer.is_llama3_like)
            .build()
            .map_err(VocabularyError::Library)?;
        let patterns = pre_tokenizer.patterns.iter().map(|pattern| SysRegex::new(pattern));
        let patterns = patterns.collect::<Result<_, _>>().map_err(VocabularyError::Library)?;
        Ok(Self { model, patterns, alphabet: ByteAlphabet::new(), longest })
    }

    pub(crate) fn encode(&self, text: &str, output: &mut Output<'_>) -> Result<(), EncodeError> {
        output.expect(text, self.longest)?;
        each_word(&self.patterns, text, &mut |word| {
            let tokens = self.model.tokenize(&self.alphabet.encode(word)).map_err(EncodeError::Library)?;
            output.extend(tokens.into_iter().map(|Token { id, .. }| TokenId(id)))
        })
    }
}

type EachWord<'a> = &'a mut dyn FnMut(&str) -> Result<(), EncodeError>;

/// Calls `each` with the words of a text in order: the matches of each pattern, and the text between them.
fn each_word(patterns: &[SysRegex], text: &str, each: EachWord<'_>) -> Result<(), EncodeError> {
    let Some((pattern, others)) = patterns.split_first() else { return each(text) };
    let mut rest = 0;
    for (start, end) in pattern.find_iter(text) {
        for piece in [rest..start, start..end].into_iter().filter(|piece| !piece.is_empty()) {
            each_word(others, text.get(piece).unwrap_or_default(), each)?;
        }
        rest = end;
    }
    match text.get(rest..) {
        None | Some("") => Ok(()),
        // The last pattern matches all text, so the library has given up: it remembers each space of a run.
        Some(_) if others.is_empty() => Err(EncodeError::TooManySpaces),
        Some(after) => each_word(others, after, each),
    }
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
