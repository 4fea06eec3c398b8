//! The model that a request is for.

use helixflow_model::ModelId;

/// A model, and the replicas of it that may answer.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) model: ModelId,
    /// `None` selects the newest that is ready.
    pub(crate) version: Option<String>,
    /// Only replicas of this numerics class can answer; any if empty.
    pub(crate) numerics_class: String,
}
