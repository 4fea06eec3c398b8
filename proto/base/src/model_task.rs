//! The tasks of models.

use serde::{Deserialize, Serialize};

/// The task of a model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ModelTask {
    /// Text generation.
    #[default]
    Generate,
    /// Embeddings.
    Embed,
    /// The relevance of a document to a query: the model is a cross-encoder.
    Rerank,
    /// Speech-to-text transcription. Only attached engines run such a model.
    Transcribe,
}
