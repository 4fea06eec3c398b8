//! The default model of tests, which is version 1 in the catalogue: its file, its vocabulary, and the texts of `data/texts` as tokens.

use std::path::Path;

use anyhow::{Context, Result};
use helixflow_engine::gguf::{GgufFile, Metadata};
use helixflow_model::TokenId;
use helixflow_text::{EncodeOptions, TokenType, Tokenizer, Vocabulary};

use crate::{full_counts, model_file, workspace_root};

/// The tokens of each text that `make test` uses where a sample is enough.
const SAMPLE: usize = 160;

/// A text in the default model's tokens.
#[derive(Clone, Debug)]
pub struct Text {
    /// The file name without its extension.
    pub name: String,
    /// All tokens, or the first ones if a sample is enough.
    pub tokens: Vec<TokenId>,
}

/// Opens the model file.
///
/// # Errors
/// When it is missing or invalid.
pub fn open() -> Result<GgufFile> {
    Ok(GgufFile::open(&model_file()?)?)
}

/// Reads the vocabulary from the model's metadata.
///
/// # Errors
/// When a key is missing or has another type.
pub fn vocabulary(metadata: Metadata<'_>) -> Result<Vocabulary> {
    let key = |name: &str| format!("tokenizer.ggml.{name}");
    let texts = |name: &str| -> Result<Vec<String>> {
        metadata.strings(&key(name))?.map(|text| Ok(String::from_utf8(text.to_vec())?)).collect()
    };

    let id = |name: &str| -> Option<TokenId> {
        metadata.unsigned(&key(name)).ok().and_then(|id| u32::try_from(id).ok()).map(TokenId)
    };

    let types = metadata.signed_integers(&key("token_type"))?;
    let is_bpe = metadata.contains(&key("merges"));
    let has_scores = !is_bpe && metadata.contains(&key("scores"));
    Ok(Vocabulary {
        model: metadata.string(&key("model"))?.to_owned(),
        pre: if is_bpe { metadata.string(&key("pre"))?.to_owned() } else { String::new() },
        tokens: texts("tokens")?,
        token_types: types.map(|kind| TokenType::from_gguf(kind.into())).collect::<Result<_, _>>()?,
        merges: if is_bpe { texts("merges")? } else { Vec::new() },
        scores: if has_scores { metadata.floats(&key("scores"))?.collect() } else { Vec::new() },
        bos: id("bos_token_id"),
        eos: id("eos_token_id"),
        unk: id("unknown_token_id"),
        add_bos: metadata.boolean(&key("add_bos_token")).ok(),
        add_space_prefix: metadata.boolean(&key("add_space_prefix")).ok(),
        chat_template: metadata.string("tokenizer.chat_template").ok().map(str::to_owned),
        ..Vocabulary::default()
    })
}

/// Returns the text of tokens; bytes that are not UTF-8 become U+FFFD.
///
/// # Errors
/// When a token is not in the vocabulary.
pub fn decode(tokenizer: &Tokenizer, ids: &[TokenId]) -> Result<String> {
    let bytes: Result<Vec<&[u8]>, _> = ids.iter().map(|id| tokenizer.token_bytes(*id)).collect();
    Ok(String::from_utf8_lossy(&bytes?.concat()).into_owned())
}

/// Returns every text of `data/texts`: in full if [`full_counts`] is true, else a sample of each.
///
/// # Errors
/// When a file cannot be read or tokenized.
pub fn texts(tokenizer: &Tokenizer) -> Result<Vec<Text>> {
    let mut texts = full_texts(tokenizer)?;
    if !full_counts() {
        texts.iter_mut().for_each(|text| text.tokens.truncate(SAMPLE));
    }
    Ok(texts)
}

/// Returns every text of `data/texts` in full.
///
/// # Errors
/// When a file cannot be read or tokenized.
pub fn full_texts(tokenizer: &Tokenizer) -> Result<Vec<Text>> {
    let folder = workspace_root().join("tests/data/texts");
    let mut texts = Vec::new();
    for entry in std::fs::read_dir(&folder).with_context(|| format!("listing {}", folder.display()))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "txt") {
            texts.push(text(&path, tokenizer)?);
        }
    }

    texts.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(texts)
}

#[expect(clippy::disallowed_methods, reason = "a test reads its data from the source tree")]
fn text(path: &Path, tokenizer: &Tokenizer) -> Result<Text> {
    let text = std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let tokens = tokenizer.encode(&text, EncodeOptions::PROMPT, &|_| true)?;
    Ok(Text { name, tokens })
}
