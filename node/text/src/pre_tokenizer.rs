//! The pre-tokenizers that GGUF files name in `tokenizer.ggml.pre`, and the splitting of text by a pattern.
//!
//! Names and patterns mean what they mean in llama.cpp, also where that only approximates the published tokenizer. The
//! cases of contractions are written out, because `(?i)` would also match the long s, U+017F.

use fancy_regex::Regex;

use crate::encoding::EncodeError;
use crate::vocabulary::VocabularyError;

/// Splits off each character that Unicode classifies as a number.
const DIGIT: &str = r"\p{N}";
/// GPT-2's pattern, from its published encoder.
const GPT2: &str = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";
/// Llama 3's pattern, from its published tokenizer.
const LLAMA3: &str = r"(?:'[sS]|'[tT]|'[rR][eE]|'[vV][eE]|'[mM]|'[lL][lL]|'[dD])|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// Qwen 2's pattern: as Llama 3's, but each digit is a word.
const QWEN2: &str = r"(?:'[sS]|'[tT]|'[rR][eE]|'[vV][eE]|'[mM]|'[lL][lL]|'[dD])|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// Qwen 3.5's pattern: as Qwen 2's, but combining marks belong to words.
const QWEN35: &str = r"(?:'[sS]|'[tT]|'[rR][eE]|'[vV][eE]|'[mM]|'[lL][lL]|'[dD])|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// The pattern of Mistral's Tekken: a word changes from capital to small letters at most once. Only ASCII letters are
/// one or the other, and combining marks are no letters.
const TEKKEN: &str = r"[^\r\n\p{L}\p{N}]?[\p{L}&&[^a-z]]*[\p{L}&&[^A-Z]]+|[^\r\n\p{L}\p{N}]?[\p{L}&&[^a-z]]+[\p{L}&&[^A-Z]]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// GPT-4o's pattern: as Tekken's, but a word includes its combining marks and its contraction, and up to three digits.
const GPT4O: &str = r"[^\r\n\p{L}\p{N}]?[\p{L}\p{M}&&[^a-z]]*[\p{L}\p{M}&&[^A-Z]]+(?:'[sStTmMdD]|'[rRvV][eE]|'[lL][lL])?|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}&&[^a-z]]+[\p{L}\p{M}&&[^A-Z]]*(?:'[sStTmMdD]|'[rRvV][eE]|'[lL][lL])?|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// DeepSeek V3's three steps: numbers, Chinese and Japanese, and the rest.
const DEEPSEEK3: [&str; 3] = [
    r"\p{N}{1,3}",
    r"[\x{4E00}-\x{9FA5}\x{3040}-\x{30FF}]+",
    r"[!-/:-@\[-`{-~][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+| ?[\p{P}\p{S}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
];
/// Kimi K2's two steps: Chinese characters, and words with their contractions.
const KIMI_K2: [&str; 2] = [
    r"[\x{3400}-\x{4DBF}\x{4E00}-\x{9FFF}\x{F900}-\x{FAFF}\x{20000}-\x{2A6DF}\x{2A700}-\x{2EBEF}\x{2F800}-\x{2FA1F}]+",
    r"[^\r\n\p{L}\p{N}]?\p{L}+(?:'[sStTmMdD]|'[rRvV][eE]|'[lL][lL])?|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
];

/// Splits text into words before merging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PreTokenizer {
    /// Each pattern splits the pieces of the one before.
    pub(crate) patterns: &'static [&'static str],
    /// A word that is a token is encoded as it without merging.
    pub(crate) ignore_merges: bool,
    /// Prompts begin with a start token unless the file says otherwise.
    pub(crate) add_bos: bool,
}

impl PreTokenizer {
    /// Looks up a value of `tokenizer.ggml.pre`.
    pub(crate) fn from_name(pre: &str) -> Result<Self, VocabularyError> {
        let plain = |patterns| Self { patterns, ignore_merges: false, add_bos: false };
        let like_llama3 = |patterns| Self { patterns, ignore_merges: true, add_bos: true };
        Ok(match pre {
            "gpt-2" | "phi-2" | "olmo" | "mpt" | "exaone4" => plain(&[GPT2]),
            "smollm" | "starcoder" | "refact" | "command-r" | "exaone" => plain(&[DIGIT, GPT2]),
            "llama-bpe" | "llama3" | "llama-v3" | "falcon3" | "falcon-h1" | "midm-2.0" | "lfm2" => {
                like_llama3(&[LLAMA3])
            }
            "chatglm-bpe" | "dbrx" | "smaug-bpe" => plain(&[LLAMA3]),
            "glm4" | "glm5" => Self { ignore_merges: true, ..plain(&[LLAMA3]) },
            "qwen2" | "deepseek-r1-qwen" | "stablelm2" | "hunyuan" | "megrez" | "kormo" | "grok-2" => {
                plain(&[QWEN2])
            }
            "qwen35" => plain(&[QWEN35]),
            // Nemotron 3 has the second name.
            "tekken" | "pixtral" => like_llama3(&[TEKKEN]),
            "gpt-4o" | "llama4" | "minimax-m2" | "kanana2" => plain(&[GPT4O]),
            "deepseek-v3" | "hunyuan-dense" | "joyai-llm" => plain(&DEEPSEEK3),
            "kimi-k2" => plain(&KIMI_K2),
            other => return Err(VocabularyError::UnsupportedPre(other.to_owned())),
        })
    }
}

/// Calls `each` with the matches of a pattern and the text between them, in order and one at a time. Its arguments
/// are the piece, and whether it is a match.
pub(crate) fn split(
    pattern: &Regex,
    text: &str,
    each: &mut dyn FnMut(&str, bool) -> Result<(), EncodeError>,
) -> Result<(), EncodeError> {
    let mut emit = |start, end, is_match| match text.get(start..end) {
        None | Some("") => Ok(()),
        Some(piece) => each(piece, is_match),
    };

    let mut rest = 0;
    for found in pattern.find_iter(text) {
        // The regex engine remembers each space of a run, and gives up at about a million.
        let found = found.map_err(|_| EncodeError::TooManySpaces)?;
        emit(rest, found.start(), false)?;
        emit(found.start(), found.end(), true)?;
        rest = found.end();
    }

    emit(rest, text.len(), false)
}
