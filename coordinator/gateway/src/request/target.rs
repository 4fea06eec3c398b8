//! The model that a request is for.

use std::sync::Arc;

use helixflow_model::ModelId;
use helixflow_policy::state::Adapter;
use helixflow_proto::v1::ShardAdapter;

/// A model, and the replicas of it that may answer.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) model: ModelId,
    /// The adapter of that model, with the weights that it had when the request arrived.
    pub(crate) adapter: Option<Arc<Adapter>>,
    /// `None` selects the newest that is ready.
    pub(crate) version: Option<String>,
    /// Only replicas of this numerics class can answer; any if empty.
    pub(crate) numerics_class: String,
}

impl Target {
    /// Returns the name for clients and records.
    pub(crate) fn name(&self) -> &ModelId {
        self.adapter.as_ref().map_or(&self.model, |adapter| &adapter.name)
    }

    /// Returns the adapter's hash; empty without one.
    pub(crate) fn adapter_sha256(&self) -> &str {
        self.adapter.as_ref().map_or("", |adapter| &adapter.weights.sha256)
    }

    pub(crate) fn shard_adapter(&self) -> Option<ShardAdapter> {
        let Adapter { name, weights, .. } = self.adapter.as_deref()?;
        Some(ShardAdapter::new(name, weights))
    }
}
