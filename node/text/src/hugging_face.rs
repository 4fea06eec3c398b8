//! Reads the vocabulary of a model in the Hugging Face layout, as converters to GGUF do: `tokenizer.json`, `tokenizer_config.json`
//! and, if there is one, `chat_template.jinja`.

use std::collections::BTreeMap;

use helixflow_model::TokenId;
use serde::Deserialize;

use crate::sentence_piece::parse_byte_token;
use crate::vocabulary::{MAX_TOKENS, TokenType, Vocabulary};

/// The pattern by which Llama 3 splits text.
const LLAMA3: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// Qwen's: each digit is a word.
const QWEN2: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// That of Mistral's Tekken.
const TEKKEN: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// The files do not describe a tokenizer that is supported.
#[derive(Debug, thiserror::Error)]
pub enum HuggingFaceError {
    /// A file is no JSON of the known form.
    #[error("{file} cannot be read; download it again")]
    Json {
        /// The file.
        file: &'static str,
        /// What is wrong with it.
        source: serde_json::Error,
    },
    /// The tokenizer works in another way.
    #[error("the tokenizer has {0}, which is not supported; use the model's GGUF file")]
    Unsupported(String),
}

#[derive(Deserialize)]
struct TokenizerFile {
    #[serde(default)]
    added_tokens: Vec<AddedToken>,
    normalizer: Option<Normalizer>,
    pre_tokenizer: Option<PreTokenizer>,
    model: BpeModel,
}

#[derive(Deserialize)]
struct Normalizer {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    normalizers: Vec<Self>,
}

#[derive(Deserialize)]
struct PreTokenizer {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    pretokenizers: Vec<PreTokenizer>,
    pattern: Option<SplitPattern>,
    #[serde(default)]
    individual_digits: bool,
    /// Of SentencePiece: `never` if there is no space before text.
    prepend_scheme: Option<String>,
}

#[derive(Deserialize)]
struct SplitPattern {
    #[serde(rename = "Regex")]
    regex: Option<String>,
}

#[derive(Deserialize)]
struct AddedToken {
    id: u32,
    content: String,
    #[serde(default)]
    special: bool,
}

#[derive(Deserialize)]
struct BpeModel {
    #[serde(rename = "type")]
    kind: Option<String>,
    /// The text of the token for what has none.
    unk_token: Option<String>,
    /// Whether it is the BPE of SentencePiece, in which bytes have tokens like `<0x0A>`.
    #[serde(default)]
    byte_fallback: bool,
    #[serde(default)]
    vocab: BTreeMap<String, u32>,
    #[serde(default)]
    merges: Vec<Merge>,
}

/// `"a b"`, or `["a", "b"]` since tokens may have spaces.
#[derive(Deserialize)]
#[serde(untagged)]
enum Merge {
    Text(String),
    Pair(String, String),
}

#[derive(Deserialize)]
struct TokenizerConfig {
    bos_token: Option<SpecialToken>,
    eos_token: Option<SpecialToken>,
    add_bos_token: Option<bool>,
    add_eos_token: Option<bool>,
    chat_template: Option<ChatTemplates>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum SpecialToken {
    Text(String),
    Object { content: String },
}

#[derive(Deserialize)]
#[serde(untagged)]
enum ChatTemplates {
    One(String),
    Several(Vec<NamedTemplate>),
}

#[derive(Deserialize)]
struct NamedTemplate {
    name: String,
    template: String,
}

impl Vocabulary {
    /// Reads the contents of `tokenizer.json`, `tokenizer_config.json` and `chat_template.jinja`.
    pub fn from_hugging_face(
        tokenizer: &[u8],
        config: &[u8],
        chat_template: Option<String>,
    ) -> Result<Self, HuggingFaceError> {
        let json = |file| move |source| HuggingFaceError::Json { file, source };
        let file: TokenizerFile = serde_json::from_slice(tokenizer).map_err(json("tokenizer.json"))?;
        let config: TokenizerConfig =
            serde_json::from_slice(config).map_err(json("tokenizer_config.json"))?;
        if file.model.kind.as_deref().unwrap_or("BPE") != "BPE" {
            return Err(HuggingFaceError::Unsupported("a model type other than BPE".to_owned()));
        }
        let is_sentence_piece = file.model.byte_fallback;
        let pre = if is_sentence_piece { "" } else { pre_tokenizer(file.pre_tokenizer.as_ref())? };
        let (tokens, token_types) = tokens(&file)?;
        let scores = if is_sentence_piece { scores(&tokens, &file.model.merges) } else { Vec::new() };
        let add_space_prefix = is_sentence_piece.then(|| adds_space(&file));
        let id = |token: Option<SpecialToken>| {
            let (SpecialToken::Text(text) | SpecialToken::Object { content: text }) = token?;
            tokens.iter().position(|token| *token == text).and_then(|id| Some(TokenId(id.try_into().ok()?)))
        };
        let (bos, eos) = (id(config.bos_token), id(config.eos_token));
        let unk = id(file.model.unk_token.map(SpecialToken::Text));
        let merge = |merge| match merge {
            Merge::Text(text) => text,
            Merge::Pair(left, right) => format!("{left} {right}"),
        };
        let merges = file.model.merges.into_iter().filter(|_| !is_sentence_piece).map(merge).collect();
        Ok(Self {
            model: if is_sentence_piece { "llama" } else { "gpt2" }.to_owned(),
            pre: pre.to_owned(),
            scores,
            unk,
            add_space_prefix,
            tokens,
            token_types,
            merges,
            bos,
            eos,
            add_bos: config.add_bos_token,
            add_eos: config.add_eos_token,
            chat_template: chat_template.or_else(|| config.chat_template?.default()),
            ..Self::default()
        })
    }
}

impl ChatTemplates {
    fn default(self) -> Option<String> {
        match self {
            Self::One(template) => Some(template),
            Self::Several(all) => all.into_iter().find(|one| one.name == "default").map(|one| one.template),
        }
    }
}

/// Whether SentencePiece puts a space before text.
fn adds_space(file: &TokenizerFile) -> bool {
    let prepends = |normalizer: &Normalizer| {
        normalizer.kind == "Prepend" || normalizer.normalizers.iter().any(|one| one.kind == "Prepend")
    };
    let splits = |step: &PreTokenizer| {
        step.kind == "Metaspace" && step.prepend_scheme.as_deref().unwrap_or("always") != "never"
    };
    file.normalizer.as_ref().is_some_and(prepends) || file.pre_tokenizer.as_ref().is_some_and(splits)
}

/// Returns the scores of SentencePiece: the earlier a token is merged, the higher. Others are never merged before them.
fn scores(tokens: &[String], merges: &[Merge]) -> Vec<f32> {
    let mut order = BTreeMap::new();
    for (rank, merge) in merges.iter().enumerate() {
        let merged = match merge {
            Merge::Text(text) => {
                text.split_once(' ').map_or_else(|| text.clone(), |(left, right)| format!("{left}{right}"))
            }
            Merge::Pair(left, right) => format!("{left}{right}"),
        };
        order.entry(merged).or_insert(rank);
    }
    tokens.iter().map(|token| -(order.get(token).copied().unwrap_or(merges.len()) as f32)).collect()
}

/// Returns the name of the pre-tokenizer in GGUF.
fn pre_tokenizer(all: Option<&PreTokenizer>) -> Result<&'static str, HuggingFaceError> {
    let steps = all
        .map(|all| if all.kind == "Sequence" { &all.pretokenizers[..] } else { std::slice::from_ref(all) });
    let name = match steps.unwrap_or_default() {
        [PreTokenizer { pattern: Some(SplitPattern { regex: Some(pattern) }), .. }, bytes]
            if bytes.kind == "ByteLevel" =>
        {
            [(LLAMA3, "llama-bpe"), (QWEN2, "qwen2"), (TEKKEN, "tekken")]
                .into_iter()
                .find_map(|(known, name)| (known == pattern).then_some(name))
        }
        [digits, bytes] if digits.individual_digits && bytes.kind == "ByteLevel" => Some("smollm"),
        _ => None,
    };
    name.ok_or_else(|| HuggingFaceError::Unsupported("an unknown pre-tokenizer".to_owned()))
}

/// Returns the text and the type of each token. Ids without a token have an empty text.
fn tokens(file: &TokenizerFile) -> Result<(Vec<String>, Vec<TokenType>), HuggingFaceError> {
    let plain = file.model.vocab.iter().map(|(text, id)| {
        let is_byte = file.model.byte_fallback && parse_byte_token(text).is_some();
        (*id, text, if is_byte { TokenType::Byte } else { TokenType::Normal })
    });
    let added = file.added_tokens.iter().map(|token| {
        let kind = match token.special {
            true if file.model.unk_token.as_ref() == Some(&token.content) => TokenType::Unknown,
            true => TokenType::Control,
            false => TokenType::UserDefined,
        };
        (token.id, &token.content, kind)
    });
    let last = plain.clone().chain(added.clone()).map(|(id, ..)| id as usize).max().unwrap_or_default();
    if last >= MAX_TOKENS {
        return Err(HuggingFaceError::Unsupported(format!("a token with the id {last}")));
    }
    let (mut texts, mut types) = (vec![String::new(); last + 1], vec![TokenType::Unused; last + 1]);
    // Added tokens are often in the vocabulary too, and are more than plain text.
    for (id, text, kind) in plain.chain(added) {
        if let (Some(place), Some(known)) = (texts.get_mut(id as usize), types.get_mut(id as usize)) {
            (*place, *known) = (text.clone(), kind);
        }
    }
    Ok((texts, types))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKENIZER: &str = r#"{
        "added_tokens": [{"id": 0, "content": "<|end|>", "special": true}, {"id": 5, "content": "<tool>", "special": false}],
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": [
            {"type": "Digits", "individual_digits": true}, {"type": "ByteLevel", "add_prefix_space": false}]},
        "model": {"type": "BPE", "vocab": {"<|end|>": 0, "a": 1, "b": 2, "ab": 3}, "merges": [["a", "b"]]}
    }"#;
    const CONFIG: &str = r#"{"bos_token": null, "eos_token": {"content": "<|end|>"}, "chat_template": [
        {"name": "tool_use", "template": "x"}, {"name": "default", "template": "{{ messages }}"}]}"#;

    fn read(tokenizer: &str) -> Result<Vocabulary, String> {
        Vocabulary::from_hugging_face(tokenizer.as_bytes(), CONFIG.as_bytes(), None)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_tokenizer_becomes_the_vocabulary_that_its_gguf_file_has() {
        let vocabulary = read(TOKENIZER).expect("a vocabulary");
        assert_eq!(vocabulary.tokens, ["<|end|>", "a", "b", "ab", "", "<tool>"]);
        let types = &vocabulary.token_types;
        assert_eq!((types[0], types[3]), (TokenType::Control, TokenType::Normal));
        assert_eq!((types[4], types[5]), (TokenType::Unused, TokenType::UserDefined));
        assert_eq!((vocabulary.pre.as_str(), vocabulary.merges), ("smollm", vec!["a b".to_owned()]));
        assert_eq!((vocabulary.bos, vocabulary.eos), (None, Some(TokenId(0))));
        assert_eq!(vocabulary.chat_template.as_deref(), Some("{{ messages }}"));
    }

    #[test]
    fn a_pre_tokenizer_is_known_by_its_whole_pattern() {
        for (pattern, name) in [
            (LLAMA3, Some("llama-bpe")),
            (QWEN2, Some("qwen2")),
            (TEKKEN, Some("tekken")),
            (r"\p{N}{1,3}", None),
        ] {
            let split = PreTokenizer {
                kind: "Split".to_owned(),
                pretokenizers: Vec::new(),
                pattern: Some(SplitPattern { regex: Some(pattern.to_owned()) }),
                individual_digits: false,
                prepend_scheme: None,
            };
            let bytes = PreTokenizer {
                kind: "ByteLevel".to_owned(),
                pattern: None,
                pretokenizers: Vec::new(),
                individual_digits: false,
                prepend_scheme: None,
            };
            let all = PreTokenizer {
                kind: "Sequence".to_owned(),
                pretokenizers: vec![split, bytes],
                pattern: None,
                individual_digits: false,
                prepend_scheme: None,
            };
            assert_eq!(pre_tokenizer(Some(&all)).ok(), name, "{pattern}");
        }
    }

    #[test]
    fn another_kind_of_tokenizer_is_refused_with_the_next_step() {
        for (find, replace) in [
            ("\"BPE\"", "\"Unigram\""),
            ("true}, {\"type\": \"ByteLevel\"", "false}, {\"type\": \"Whitespace\""),
        ] {
            assert!(TOKENIZER.contains(find), "{find}");
            let message = read(&TOKENIZER.replacen(find, replace, 1)).expect_err(replace);
            assert!(message.contains("GGUF file"), "{message}");
        }
    }
}
