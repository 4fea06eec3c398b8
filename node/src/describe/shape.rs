//! The layers, context length, task and KV cache of a model, from its configuration files or its GGUF metadata.
//!
//! Models are recognised by their keys rather than by their names, so that a new family needs no change here. Where the keys
//! leave the size of the cache open, the larger one is assumed: an engine that gets too little memory does not start.

mod config;
mod context;
mod gguf;
mod kv;
mod layers;
mod layout;
mod speech;
mod task;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::num::Saturating;

use helixflow_model::{ArchitectureName, Bytes, KvProfile, ModelLayout, ModelTask};

use self::config::Config;
pub(super) use self::config::{read_json, standard_json};

/// Maximum number of layers. The deepest published models have fewer than 200, and each layer is computed separately.
const MAX_LAYERS: u32 = 1024;
/// Bytes of a value in a 16-bit cache.
const HALF: Size = Saturating(2);
/// Bytes of a 32-bit value.
const FLOAT: Size = Saturating(4);

/// A dimension or a number of bytes. It comes from an untrusted file, so it must not overflow.
type Size = Saturating<u64>;

/// The properties of a model that placement needs, apart from the size of its weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ModelShape {
    /// `model_type` or `general.architecture`, or `other`. Always a valid [`ArchitectureName`].
    pub(crate) architecture: String,
    pub(crate) layers: u32,
    /// The longest context that the model allows.
    pub(crate) context: u32,
    pub(crate) task: ModelTask,
    pub(crate) kv: KvProfile,
    /// Present for a generative model with a configuration file.
    pub(crate) layout: Option<ModelLayout>,
    /// Assumptions, for the user.
    pub(crate) notes: Vec<String>,
}

/// The files do not describe a language model.
#[derive(Debug, thiserror::Error)]
pub enum ShapeError {
    /// The folder has no configuration file.
    #[error(
        "it has neither config.json nor params.json; use a model in the Hugging Face format, or a GGUF file"
    )]
    NoConfig,
    /// A configuration file is not valid JSON.
    #[error("{file} is not valid JSON; download it again, or use another revision of the model")]
    Json {
        /// The file.
        file: &'static str,
        /// What is wrong with it.
        source: serde_json::Error,
    },
    /// A required key is missing, or is not a positive integer.
    #[error(
        "{file} has no valid `{key}`; check that this is a language model, or use another revision of it"
    )]
    MissingKey {
        /// The file.
        file: &'static str,
        /// The usual name of the key.
        key: String,
    },
    /// The number of layers is not plausible.
    #[error(
        "it declares {0} layers, but at most {MAX_LAYERS} are supported; check the model's configuration"
    )]
    TooManyLayers(u64),
    /// The files are only a difference to another model.
    #[error("it is an adapter, such as LoRA, without its base model; merge the two and add the result")]
    Adapter,
    /// The model is of another kind, which the value names.
    #[error(
        "it is {0}; choose a decoder-only language model, an embedding model, a reranker or a speech recognition model"
    )]
    Unsupported(&'static str),
}

impl ModelShape {
    /// Reads the shape of a model in the Hugging Face or Mistral format, with the KV cache that vLLM allocates for it.
    ///
    /// `files` maps paths in the folder to contents. It is searched for `config.json`, `params.json`, `modules.json`,
    /// `sentence_bert_config.json` and `tokenizer_config.json`; of `adapter_config.json` and `model_index.json` only the presence
    /// matters.
    pub(crate) fn from_folder(files: &BTreeMap<String, Vec<u8>>) -> Result<Self, ShapeError> {
        let config = Config::read(files)?;
        let task = task::read(&config, files)?;
        if task == ModelTask::Transcribe {
            return speech::shape(&config);
        }

        let layers = layers::count(&config)?;
        let is_encoder = task != ModelTask::Generate && task::is_encoder(&config);
        let mut notes = Vec::new();
        let context = context::longest(&config, files, task, is_encoder, &mut notes)?;

        let kv = if is_encoder {
            KvProfile::default()
        } else {
            kv::profile(&config, layers, kv::CacheFormat::DEFAULT, &mut notes)?
        };

        let layout = (task == ModelTask::Generate).then(|| layout::read(&config, layers)).transpose()?;

        // Many layers give the same note.
        notes.sort();
        notes.dedup();
        Ok(Self { architecture: valid_name(&config.architecture), layers, context, task, kv, layout, notes })
    }
}

/// The KV cache of some layers.
#[derive(Clone, Copy, Debug, Default)]
struct CacheSize {
    per_token: Size,
    per_window_token: Size,
    per_sequence: Size,
}

impl CacheSize {
    fn into_profile(self, window: Size) -> KvProfile {
        KvProfile {
            per_token: Bytes(self.per_token.0),
            per_window_token: Bytes(self.per_window_token.0),
            window: if self.per_window_token.0 == 0 { 0 } else { tokens(window.0) },
            per_sequence: Bytes(self.per_sequence.0),
        }
    }
}

/// Whether a layer is the last of a group of `period` layers. With a period of 0, none is.
fn ends_period(layer: usize, period: u64) -> bool {
    (layer as u64 + 1).is_multiple_of(period)
}

fn checked_layers(count: u64) -> Result<u32, ShapeError> {
    u32::try_from(count).ok().filter(|count| *count <= MAX_LAYERS).ok_or(ShapeError::TooManyLayers(count))
}

fn tokens(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn valid_name(architecture: &str) -> String {
    if ArchitectureName::new(architecture).is_ok() { architecture } else { "other" }.to_owned()
}
