//! Reads `config.json` as transformers does: Python's JSON, the section of the language model, and the defaults of omitted keys.

use std::collections::BTreeMap;
use std::num::Saturating;

use serde_json::Value;

use super::{ShapeError, Size};

/// Where multimodal models keep the configuration of their language model.
const TEXT_SECTIONS: [&str; 4] = ["text_config", "llm_config", "language_config", "thinker_config"];
/// The context length that vLLM assumes for a `params.json` without one.
const MISTRAL_CONTEXT: u64 = 128_000;
/// Larger floats do not hold an exact integer. Tokenizers write 1e30 for "no limit".
const MAX_EXACT_FLOAT: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// Names of the width of the residual stream.
pub(super) const HIDDEN_SIZE: &[&str] = &["hidden_size", "n_embd", "n_embed", "d_model", "dim", "model_dim"];
/// Names of the number of query heads.
pub(super) const HEADS: &[&str] = &["num_attention_heads", "n_head", "n_heads", "num_query_heads"];

type KeyValues = &'static [(&'static str, u64)];

/// Values that published files leave to the configuration classes of transformers, by the `model_type` of the language model.
/// A `sliding_window_pattern` of 0 stands for a window in every layer.
const DEFAULTS: &[(&[&str], KeyValues)] = &[
    (
        &["llama", "mistral", "qwen2"],
        &[("num_hidden_layers", 32), ("hidden_size", 4096), ("num_attention_heads", 32)],
    ),
    (&["mistral"], &[("num_key_value_heads", 8), ("max_position_embeddings", 131_072)]),
    (&["qwen2"], &[("max_position_embeddings", 32_768)]),
    (&["mistral", "mixtral", "phi3", "phimoe", "starcoder2"], &[("sliding_window_pattern", 0)]),
    (&["gemma", "gemma2"], &[("head_dim", 256), ("max_position_embeddings", 8192)]),
    (&["gemma2", "gpt_oss"], &[("sliding_window_pattern", 2)]),
    (&["cohere2"], &[("sliding_window_pattern", 4)]),
    (
        &["gemma3", "gemma3_text"],
        &[
            ("num_hidden_layers", 26),
            ("num_attention_heads", 8),
            ("num_key_value_heads", 4),
            ("head_dim", 256),
            ("max_position_embeddings", 131_072),
            ("sliding_window", 4096),
            ("sliding_window_pattern", 6),
        ],
    ),
    (&["llama4_text"], &[("attention_chunk_size", 8192), ("no_rope_layer_interval", 4)]),
];

/// The configuration of a model.
pub(super) struct Config {
    file: &'static str,
    /// The `model_type` of the whole model.
    pub(super) architecture: String,
    /// The first of its `architectures`, such as `LlamaForCausalLM`.
    pub(super) class: String,
    /// The keys of the language model.
    text: Value,
    /// The keys of the whole model.
    root: Value,
}

impl Config {
    /// Reads `config.json`, or else Mistral's `params.json`.
    pub(super) fn read(files: &BTreeMap<String, Vec<u8>>) -> Result<Self, ShapeError> {
        if let Some(root) = read_json(files, "config.json")? {
            return Ok(Self::new("config.json", &root).with_defaults());
        }

        if let Some(root) = read_json(files, "params.json")? {
            let mut config = Self::new("params.json", &root);
            "mistral".clone_into(&mut config.architecture);
            let context = config.size(&["max_seq_len"]).map_or(MISTRAL_CONTEXT, |length| length.0);
            config.set_default("max_position_embeddings", context);
            config.set_default("sliding_window_pattern", 0);
            return Ok(config);
        }

        Err(if files.contains_key("adapter_config.json") {
            ShapeError::Adapter
        } else if files.contains_key("model_index.json") {
            ShapeError::Unsupported("a diffusion model")
        } else {
            ShapeError::NoConfig
        })
    }

    fn new(file: &'static str, root: &Value) -> Self {
        let mut text = root;
        while let Some(section) = text_section(text) {
            text = section;
        }

        let outermost = |path| [root, text].into_iter().find_map(|keys| keys.pointer(path)?.as_str());
        let [architecture, class] =
            ["/model_type", "/architectures/0"].map(|path| outermost(path).unwrap_or_default().to_owned());
        Self { file, architecture, class, text: text.clone(), root: root.clone() }
    }

    fn with_defaults(mut self) -> Self {
        let model_type = self.model_type().to_owned();
        let rows = DEFAULTS.iter().filter(|(types, _)| types.contains(&model_type.as_str()));
        for (key, value) in rows.flat_map(|(_, values)| *values) {
            self.set_default(key, *value);
        }
        self
    }

    /// An explicit null is kept, since it turns a feature off.
    fn set_default(&mut self, key: &str, value: u64) {
        if let Some(keys) = self.text.as_object_mut() {
            keys.entry(key).or_insert(value.into());
        }
    }

    /// Returns the `model_type` of the language model.
    pub(super) fn model_type(&self) -> &str {
        self.get("model_type").and_then(Value::as_str).unwrap_or(&self.architecture)
    }

    /// Returns a value unless it is null. The parts of a nested key are separated by `/`.
    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        key.split('/').try_fold(&self.text, |value, part| value.get(part)).filter(|value| !value.is_null())
    }

    /// Returns a value of the language model, or else of the whole model.
    pub(super) fn anywhere(&self, key: &str) -> Option<&Value> {
        self.get(key).or_else(|| self.root.get(key).filter(|value| !value.is_null()))
    }

    pub(super) fn has_any(&self, keys: &[&str]) -> bool {
        keys.iter().any(|key| self.get(key).is_some())
    }

    pub(super) fn flag(&self, key: &str) -> Option<bool> {
        self.get(key)?.as_bool()
    }

    /// Returns the first positive integer among the alternative names of a key.
    pub(super) fn size(&self, keys: &[&str]) -> Option<Size> {
        keys.iter().find_map(|key| size(self.get(key)?))
    }

    /// Returns the first list that is not empty among the alternative names of a key.
    pub(super) fn list(&self, keys: &[&str]) -> Option<&[Value]> {
        keys.iter()
            .find_map(|key| self.get(key)?.as_array().filter(|list| !list.is_empty()))
            .map(Vec::as_slice)
    }

    /// Returns the entry of a layer in a list. A short list is a pattern that repeats.
    pub(super) fn entry(&self, keys: &[&str], layer: usize) -> Option<&Value> {
        self.list(keys).and_then(|list| list.get(layer % list.len()))
    }

    /// Returns the letter of a layer in a pattern such as `LLLG`.
    pub(super) fn letter(&self, key: &str, layer: usize) -> Option<u8> {
        let pattern = self.get(key)?.as_str()?.as_bytes();
        pattern.get(layer.checked_rem(pattern.len())?).copied()
    }

    pub(super) fn missing(&self, key: &str) -> ShapeError {
        ShapeError::MissingKey { file: self.file, key: key.to_owned() }
    }
}

/// Returns a positive integer, which may be written as a float.
pub(super) fn size(value: &Value) -> Option<Size> {
    let float = || value.as_f64().filter(|float| *float < MAX_EXACT_FLOAT).map(|float| float as u64);
    value.as_u64().or_else(float).filter(|size| *size > 0).map(Saturating)
}

fn text_section(keys: &Value) -> Option<&Value> {
    let has_keys = |section: &&Value| section.as_object().is_some_and(|section| !section.is_empty());
    let is_causal = |section: &&Value| {
        section
            .pointer("/architectures/0")
            .and_then(Value::as_str)
            .is_some_and(|class| class.ends_with("ForCausalLM"))
    };

    let named = TEXT_SECTIONS.iter().find_map(|name| keys.get(name).filter(has_keys));
    // A model with layers of its own may also describe a draft model or a speech decoder.
    named.or_else(|| {
        keys.as_object().filter(|keys| !keys.contains_key("num_hidden_layers"))?.values().find(is_causal)
    })
}

/// Parses a file, if the folder has it.
pub(in crate::describe) fn read_json(
    files: &BTreeMap<String, Vec<u8>>,
    file: &'static str,
) -> Result<Option<Value>, ShapeError> {
    let parse = |bytes: &Vec<u8>| serde_json::from_slice(&standard_json(bytes));
    files.get(file).map(parse).transpose().map_err(|source| ShapeError::Json { file, source })
}

/// Removes a byte order mark, and replaces the `Infinity` and `NaN` that Python writes with null.
pub(in crate::describe) fn standard_json(bytes: &[u8]) -> Vec<u8> {
    let mut rest = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    let mut json = Vec::with_capacity(rest.len());
    let mut is_in_string = false;
    let mut is_escaped = false;
    while let Some((&byte, tail)) = rest.split_first() {
        let mut words = ["-Infinity", "Infinity", "NaN"].into_iter();
        if !is_in_string && let Some(tail) = words.find_map(|word| rest.strip_prefix(word.as_bytes())) {
            json.extend(b"null");
            rest = tail;
            continue;
        }

        is_in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        json.push(byte);
        rest = tail;
    }

    json
}
