//! Errors of loading a model, and which of them are transient.

use helixflow_actors::ShardError;
use helixflow_engine::EngineStartError;
use helixflow_engine::compute::LoadError;

use crate::shard::text::TextError;
use crate::weights::FetchError;

/// The model could not be loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum ModelLoadError {
    #[error("the model's file cannot be used")]
    File(#[from] FetchError),
    #[error(
        "the node needs a tokenizer for this model, but {0}; choose a copy of the model that has a tokenizer.json"
    )]
    NoTokenizer(String),
    #[error("the model cannot be loaded")]
    Load(#[from] LoadError),
    #[error("the model's tokenizer cannot be used")]
    Text(#[from] TextError),
    #[error(
        "the file has {actual} layers, but the model's description says {expected}; correct it and add the model again"
    )]
    LayerCount { actual: u32, expected: u32 },
    #[error("the engine cannot start")]
    Start(#[from] EngineStartError),
    #[error("loading the model panicked; report this with the model's name")]
    Panicked,
}

impl From<ModelLoadError> for ShardError {
    fn from(error: ModelLoadError) -> Self {
        match error {
            // Memory and threads may be available later; a defective file stays defective.
            ModelLoadError::Load(LoadError::Resources { .. } | LoadError::Gpu(_))
            | ModelLoadError::File(FetchError::File { .. })
            | ModelLoadError::Start(_)
            | ModelLoadError::Panicked => Self::transient(error),
            _ => Self::permanent(error),
        }
    }
}
