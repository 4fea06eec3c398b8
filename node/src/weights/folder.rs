//! Safetensors models: folders in the Hugging Face layout, which attached engines read.
//!
//! A folder is read as one file, so that it has one size and one hash like any other model: a GGUF header without tensors, which has
//! the vocabulary and the names of the files, and then the files in the order of their names.
#![expect(clippy::disallowed_methods, reason = "weights are on the real disk")]

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use helixflow_engine::gguf::Segment;
use helixflow_model::Architecture;
use helixflow_text::{HuggingFaceError, Vocabulary};
use serde::Deserialize;
use serde_json::Value;

/// The endings of the files that engines read. Others, such as a README or weights in an older format, do not belong to the model.
const ENDINGS: [&str; 6] = ["safetensors", "json", "jinja", "model", "txt", "py"];
/// The largest file that is read whole: vocabularies have some ten megabytes.
const MAX_TEXT_BYTES: u64 = 256 << 20;

/// Whether a file in a folder or repository belongs to the model.
pub(super) fn is_read_by_engines(name: &str) -> bool {
    !name.contains('/') && name.rsplit_once('.').is_some_and(|(_, ending)| ENDINGS.contains(&ending))
}

/// A model's folder.
pub(crate) struct ModelFolder {
    /// The files by their names, with their sizes.
    files: BTreeMap<String, (PathBuf, u64)>,
    /// The header of the file that the folder is read as.
    pub(crate) header: Vec<u8>,
    pub(crate) shape: FolderShape,
}

/// What `config.json` tells of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FolderShape {
    pub(crate) layers: u32,
    pub(crate) context: u32,
    /// Bytes of the KV cache for one token, with values of 16 bits.
    pub(crate) kv_bytes: u64,
}

/// The folder is not a supported model.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    /// A file is missing.
    #[error("it has no {0}; download the whole repository of the model")]
    Missing(&'static str),
    /// A file cannot be read.
    #[error("cannot read {0}")]
    Read(String, #[source] std::io::Error),
    /// `config.json` is not that of a language model.
    #[error("config.json does not describe a language model; download it again")]
    Config(#[source] serde_json::Error),
    /// The tokenizer is not supported.
    #[error(transparent)]
    Tokenizer(#[from] HuggingFaceError),
}

/// The keys of `config.json` that matter here.
#[derive(Deserialize)]
struct Config {
    num_hidden_layers: u32,
    max_position_embeddings: u32,
    hidden_size: u64,
    num_attention_heads: u64,
    num_key_value_heads: Option<u64>,
    head_dim: Option<u64>,
}

impl ModelFolder {
    /// Reads the small files of a folder, and the sizes of the others.
    pub(crate) fn read(path: &Path) -> Result<Self, FolderError> {
        let read_error = |error| FolderError::Read(path.display().to_string(), error);
        let files = sizes(path, &ENDINGS).map_err(read_error)?;
        if !files.keys().any(|name| name.ends_with(".safetensors")) {
            return Err(FolderError::Missing("file that ends with .safetensors"));
        }
        let text = |name: &'static str| {
            let Some((path, _)) = files.get(name) else { return Ok(None) };
            let read = read_text(path, MAX_TEXT_BYTES);
            read.map(Some).map_err(|error| FolderError::Read(name.to_owned(), error))
        };
        let needed = |name| text(name)?.ok_or(FolderError::Missing(name));
        let shape = shape(&needed("config.json")?)?;
        let vocabulary = Vocabulary::from_hugging_face(
            needed("tokenizer.json")?.as_bytes(),
            needed("tokenizer_config.json")?.as_bytes(),
            text("chat_template.jinja")?,
        )?;
        let header = header(&vocabulary, &files);
        Ok(Self { files, header, shape })
    }

    /// Returns the pieces of the file that the folder is read as.
    pub(super) fn segments(self) -> Vec<Segment> {
        let part = |(path, size): (PathBuf, u64)| Segment::Part {
            path,
            range: 0..usize::try_from(size).unwrap_or(usize::MAX),
        };
        std::iter::once(Segment::Bytes(self.header)).chain(self.files.into_values().map(part)).collect()
    }
}

fn shape(config: &str) -> Result<FolderShape, FolderError> {
    let value: Value = serde_json::from_str(config).map_err(FolderError::Config)?;
    // Models that also read pictures have the part for text in an object of its own.
    let text = value.get("text_config").cloned().unwrap_or(value);
    let config: Config = serde_json::from_value(text).map_err(FolderError::Config)?;
    let head = config.head_dim.unwrap_or_else(|| config.hidden_size / config.num_attention_heads.max(1));
    let heads = config.num_key_value_heads.unwrap_or(config.num_attention_heads);
    // Keys and values, two bytes each.
    let kv_bytes = [4, heads, head, config.num_hidden_layers.into()].into_iter().fold(1, u64::saturating_mul);
    Ok(FolderShape { layers: config.num_hidden_layers, context: config.max_position_embeddings, kv_bytes })
}

/// Writes the header: the keys of GGUF for the vocabulary, and the names of the files.
fn header(vocabulary: &Vocabulary, files: &BTreeMap<String, (PathBuf, u64)>) -> Vec<u8> {
    let mut keys = Keys::default();
    keys.string("general.architecture", Architecture::Other.as_str());
    // So that the files follow each other without gaps.
    keys.number("general.alignment", 1);
    keys.strings("helixflow.files", files.iter().map(|(name, (_, size))| format!("{size} {name}")));
    keys.string("tokenizer.ggml.model", &vocabulary.model);
    keys.string("tokenizer.ggml.pre", &vocabulary.pre);
    keys.strings("tokenizer.ggml.tokens", vocabulary.tokens.iter());
    keys.integers("tokenizer.ggml.token_type", vocabulary.token_types.iter().map(|kind| kind.to_gguf()));
    keys.strings("tokenizer.ggml.merges", vocabulary.merges.iter());
    keys.floats("tokenizer.ggml.scores", &vocabulary.scores);
    for (key, id) in [("bos", vocabulary.bos), ("eos", vocabulary.eos), ("unknown", vocabulary.unk)] {
        if let Some(id) = id {
            keys.number(&format!("tokenizer.ggml.{key}_token_id"), id.0);
        }
    }
    for (key, adds) in [
        ("bos_token", vocabulary.add_bos),
        ("eos_token", vocabulary.add_eos),
        ("space_prefix", vocabulary.add_space_prefix),
    ] {
        if let Some(adds) = adds {
            keys.boolean(&format!("tokenizer.ggml.add_{key}"), adds);
        }
    }
    if let Some(template) = &vocabulary.chat_template {
        keys.string("tokenizer.chat_template", template);
    }
    keys.into_header()
}

/// The metadata of a GGUF file.
#[derive(Default)]
struct Keys {
    count: u64,
    bytes: Vec<u8>,
}

/// The numbers of GGUF's types of values.
const UINT32: u32 = 4;
const INT32: u32 = 5;
const FLOAT32: u32 = 6;
const BOOL: u32 = 7;
const STRING: u32 = 8;
const ARRAY: u32 = 9;

impl Keys {
    fn key(&mut self, key: &str, kind: u32) {
        self.count += 1;
        self.text(key);
        self.bytes.extend(kind.to_le_bytes());
    }

    fn text(&mut self, text: &str) {
        self.bytes.extend((text.len() as u64).to_le_bytes());
        self.bytes.extend(text.as_bytes());
    }

    fn string(&mut self, key: &str, value: &str) {
        self.key(key, STRING);
        self.text(value);
    }

    fn number(&mut self, key: &str, value: u32) {
        self.key(key, UINT32);
        self.bytes.extend(value.to_le_bytes());
    }

    fn boolean(&mut self, key: &str, value: bool) {
        self.key(key, BOOL);
        self.bytes.push(value.into());
    }

    fn array(&mut self, key: &str, kind: u32, length: usize) {
        self.key(key, ARRAY);
        self.bytes.extend(kind.to_le_bytes());
        self.bytes.extend((length as u64).to_le_bytes());
    }

    fn strings(&mut self, key: &str, values: impl ExactSizeIterator<Item = impl AsRef<str>>) {
        self.array(key, STRING, values.len());
        values.for_each(|value| self.text(value.as_ref()));
    }

    fn integers(&mut self, key: &str, values: impl ExactSizeIterator<Item = i32>) {
        self.array(key, INT32, values.len());
        values.for_each(|value| self.bytes.extend(value.to_le_bytes()));
    }

    fn floats(&mut self, key: &str, values: &[f32]) {
        self.array(key, FLOAT32, values.len());
        values.iter().for_each(|value| self.bytes.extend(value.to_le_bytes()));
    }

    fn into_header(self) -> Vec<u8> {
        let tensors = 0_u64;
        [&b"GGUF\x03\0\0\0"[..], &tensors.to_le_bytes(), &self.count.to_le_bytes(), &self.bytes].concat()
    }
}

/// Returns the files in a folder that have one of these endings, by name, with their sizes. Links are followed.
fn sizes(folder: &Path, endings: &[&str]) -> io::Result<BTreeMap<String, (PathBuf, u64)>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let ending = path.extension().and_then(OsStr::to_str).unwrap_or_default();
        let name = path.file_name().and_then(OsStr::to_str).filter(|_| endings.contains(&ending));
        if let (Some(name), Some(file)) = (name, fs::metadata(&path).ok().filter(fs::Metadata::is_file)) {
            files.insert(name.to_owned(), (path.clone(), file.len()));
        }
    }
    Ok(files)
}

/// Reads a text file of at most `limit` bytes.
fn read_text(path: &Path, limit: u64) -> io::Result<String> {
    let mut text = String::new();
    File::open(path)?.take(limit).read_to_string(&mut text)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use helixflow_engine::gguf::GgufFile;

    use super::*;
    use crate::shard::ModelText;

    const FILES: [(&str, &str); 6] = [
        (
            "config.json",
            r#"{"model_type": "deepseek", "num_hidden_layers": 3, "max_position_embeddings": 4096,
                "hidden_size": 64, "num_attention_heads": 4, "num_key_value_heads": 2}"#,
        ),
        (
            "tokenizer.json",
            r#"{"added_tokens": [{"id": 2, "content": "<|end|>", "special": true}],
                "pre_tokenizer": {"type": "Sequence", "pretokenizers": [
                    {"type": "Digits", "individual_digits": true}, {"type": "ByteLevel"}]},
                "model": {"type": "BPE", "vocab": {"a": 0, "b": 1}, "merges": []}}"#,
        ),
        ("tokenizer_config.json", r#"{"eos_token": "<|end|>"}"#),
        ("chat_template.jinja", "{{ messages[0].content }}"),
        ("model.safetensors", "weights"),
        ("README.md", "not a part of the model"),
    ];

    fn folder(without: &str) -> tempfile::TempDir {
        let folder = tempfile::tempdir().expect("a temporary folder");
        for (name, text) in FILES.iter().filter(|(name, _)| *name != without) {
            std::fs::write(folder.path().join(name), text).expect("a file");
        }
        folder
    }

    #[test]
    fn a_folder_is_read_as_one_file_with_its_vocabulary() {
        let folder = folder("");
        let model = ModelFolder::read(folder.path()).expect("a model");
        let shape = FolderShape { layers: 3, context: 4096, kv_bytes: 4 * 2 * 16 * 3 };
        assert_eq!(model.shape, shape);
        let file = GgufFile::from_bytes(model.header.clone()).expect("a header");
        let text = ModelText::read(file.metadata()).expect("a tokenizer");
        assert!(text.template.is_ok() && text.tokenizer.ends().len() == 1);
        assert_eq!(model.segments().len(), 6, "the header and five files");
    }

    #[test]
    fn an_incomplete_folder_is_refused_by_the_missing_file() {
        for (name, _) in
            FILES.iter().filter(|(name, _)| !name.starts_with("README") && !name.ends_with("jinja"))
        {
            let folder = folder(name);
            let message = ModelFolder::read(folder.path()).err().map(|error| error.to_string());
            let named = name.strip_prefix("model").unwrap_or(name);
            assert!(message.is_some_and(|message| message.contains(named)), "{name}");
        }
    }
}
