//! The frozen conversion of `tokenizer.json` into a GGUF vocabulary. It does not validate: only files that passed then have a hash.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

const MAX_TOKENS: usize = 1 << 20;

/// The values of `tokenizer.ggml.token_type`.
const NORMAL: u32 = 1;
const UNKNOWN: u32 = 2;
const CONTROL: u32 = 3;
const USER_DEFINED: u32 = 4;
const UNUSED: u32 = 5;
const BYTE: u32 = 6;

/// The `tokenizer.*` keys of the header.
pub(super) struct Vocabulary {
    pub(super) model: &'static str,
    pub(super) pre: &'static str,
    /// The text and the type of each token.
    pub(super) tokens: Vec<(String, u32)>,
    pub(super) merges: Vec<String>,
    pub(super) scores: Vec<f32>,
    /// The ids of the BOS, the EOS and the unknown token.
    pub(super) special_ids: [Option<usize>; 3],
    /// Whether BOS, EOS and a leading space are added.
    pub(super) additions: [Option<bool>; 3],
    pub(super) chat_template: Option<String>,
}

#[derive(Deserialize)]
struct TokenizerFile {
    #[serde(default)]
    added_tokens: Vec<AddedToken>,
    #[serde(default)]
    normalizer: Value,
    #[serde(default)]
    pre_tokenizer: Value,
    model: BpeModel,
}

#[derive(Deserialize)]
struct AddedToken {
    id: usize,
    content: String,
    #[serde(default)]
    special: bool,
}

#[derive(Deserialize)]
struct BpeModel {
    unk_token: Option<String>,
    /// Marks SentencePiece.
    #[serde(default)]
    byte_fallback: bool,
    #[serde(default)]
    vocab: BTreeMap<String, usize>,
    #[serde(default)]
    merges: Vec<Merge>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Merge {
    Text(String),
    Pair(String, String),
}

impl Merge {
    fn join(&self, separator: &str) -> String {
        match self {
            Self::Text(text) => text.replacen(' ', separator, 1),
            Self::Pair(left, right) => format!("{left}{separator}{right}"),
        }
    }
}

impl Vocabulary {
    /// Converts the contents of `tokenizer.json`, `tokenizer_config.json` and `chat_template.jinja`.
    pub(super) fn convert(tokenizer: &[u8], config: &[u8], template: Option<Vec<u8>>) -> Option<Self> {
        let file: TokenizerFile = serde_json::from_slice(tokenizer).ok()?;
        let config: Value = serde_json::from_slice(config).ok()?;
        let tokens = file.tokens()?;
        let is_sentence_piece = file.model.byte_fallback;

        let named = |key: &str| config[key].as_str().or(config[key]["content"].as_str());
        let id = |text: Option<&str>| tokens.iter().position(|(token, _)| Some(token.as_str()) == text);
        let merges = file.model.merges.iter().filter(|_| !is_sentence_piece);
        Some(Self {
            model: if is_sentence_piece { "llama" } else { "gpt2" },
            pre: if is_sentence_piece { "" } else { file.pre_tokenizer_name() },
            merges: merges.map(|merge| merge.join(" ")).collect(),
            scores: if is_sentence_piece { file.scores(&tokens) } else { Vec::new() },
            special_ids: [named("bos_token"), named("eos_token"), file.model.unk_token.as_deref()].map(id),
            additions: [
                config["add_bos_token"].as_bool(),
                config["add_eos_token"].as_bool(),
                is_sentence_piece.then(|| file.adds_space()),
            ],
            chat_template: template.map_or_else(
                || default_template(&config["chat_template"]),
                |text| String::from_utf8(text).ok(),
            ),
            tokens,
        })
    }
}

fn default_template(templates: &Value) -> Option<String> {
    let named =
        templates.as_array().and_then(|all| all.iter().find(|template| template["name"] == "default"));
    named.map_or(templates, |template| &template["template"]).as_str().map(str::to_owned)
}

impl TokenizerFile {
    fn tokens(&self) -> Option<Vec<(String, u32)>> {
        let is_byte = |text: &str| {
            let digits = text.strip_prefix("<0x").and_then(|rest| rest.strip_suffix('>'));
            digits.is_some_and(|digits| {
                digits.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
            })
        };

        let plain = self.model.vocab.iter();
        let plain = plain.map(|(text, id)| {
            (*id, text, if self.model.byte_fallback && is_byte(text) { BYTE } else { NORMAL })
        });

        let added = self.added_tokens.iter().map(|token| {
            let special =
                if self.model.unk_token.as_ref() == Some(&token.content) { UNKNOWN } else { CONTROL };
            (token.id, &token.content, if token.special { special } else { USER_DEFINED })
        });

        let all = plain.chain(added);
        let last = all.clone().map(|(id, ..)| id).max().filter(|last| *last < MAX_TOKENS)?;
        let mut tokens = vec![(String::new(), UNUSED); last + 1];
        for (id, text, kind) in all {
            *tokens.get_mut(id)? = (text.clone(), kind);
        }

        Some(tokens)
    }

    /// Tells the four supported pre-tokenizers apart.
    fn pre_tokenizer_name(&self) -> &'static str {
        match self.pre_tokenizer["pretokenizers"][0]["pattern"]["Regex"].as_str() {
            None => "smollm",
            Some(pattern) if pattern.contains(r"\p{Lu}") => "tekken",
            Some(pattern) if pattern.contains(r"\p{N}{1,3}") => "llama-bpe",
            Some(_) => "qwen2",
        }
    }

    fn scores(&self, tokens: &[(String, u32)]) -> Vec<f32> {
        let merges = &self.model.merges;
        let mut ranks = BTreeMap::new();
        for (rank, merge) in merges.iter().enumerate() {
            ranks.entry(merge.join("")).or_insert(rank);
        }
        tokens.iter().map(|(text, _)| -(ranks.get(text).copied().unwrap_or(merges.len()) as f32)).collect()
    }

    fn adds_space(&self) -> bool {
        let steps = self.normalizer["normalizers"].as_array().into_iter().flatten();
        steps.chain([&self.normalizer]).any(|step| step["type"] == "Prepend")
            || (self.pre_tokenizer["type"] == "Metaspace" && self.pre_tokenizer["prepend_scheme"] != "never")
    }
}
