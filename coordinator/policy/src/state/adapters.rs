//! LoRA adapters in the state. An adapter has names and tenants like a model, but neither versions nor replicas.

use std::collections::BTreeSet;

use helixflow_model::{AdapterWeights, DeploymentSpec, Epoch, ModelId, ReplicaTemplate, TenantId};
use serde::{Deserialize, Serialize};

use super::members::check_limit;
use super::models::{is_sha256, is_source_valid};
use super::{
    ClusterState, CommandRefusal, DeploymentChange, Field, MAX_MODELS, MAX_SOURCE_BYTES, Resource, SharedMap,
};

/// A served adapter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adapter {
    /// Its name in requests.
    pub name: ModelId,
    /// The model whose replicas serve it.
    pub base: ModelId,
    /// Its weights as the admin named them.
    pub model: String,
    /// Its other names.
    pub aliases: BTreeSet<String>,
    /// The tenants that may use it; those of the base if empty.
    pub tenants: BTreeSet<TenantId>,
    /// Its current weights.
    pub weights: AdapterWeights,
    /// The log index of its last change.
    pub changed: Epoch,
}

impl Adapter {
    /// Returns its entry in a deployment file.
    pub fn spec(&self) -> DeploymentSpec {
        let Self { base, model, aliases, tenants, .. } = self.clone();
        let template = ReplicaTemplate { model, ..ReplicaTemplate::default() };
        DeploymentSpec {
            template,
            base: Some(base),
            aliases,
            tenants,
            replicas: 1,
            ..DeploymentSpec::default()
        }
    }
}

impl ClusterState {
    /// Every adapter, by its name.
    pub fn adapters(&self) -> &SharedMap<ModelId, Adapter> {
        &self.adapters
    }

    /// Returns the model whose replicas serve a name: the base of an adapter, or else the model itself.
    pub fn base_of<'a>(&'a self, id: &'a ModelId) -> &'a ModelId {
        self.adapters.get(id).map_or(id, |adapter| &adapter.base)
    }

    pub(super) fn put_adapter(
        &mut self,
        name: &ModelId,
        before: Option<&Adapter>,
        change: &DeploymentChange,
        weights: &AdapterWeights,
    ) -> Result<(), CommandRefusal> {
        let DeploymentSpec { base, template, aliases, tenants, .. } = change.spec.clone();
        let is_valid = change.spec.check_limits().is_ok()
            && weights.files.iter().map(|file| file.path.as_str()).eq(AdapterWeights::FILES)
            && weights
                .files
                .iter()
                .map(|file| &file.sha256)
                .chain([&weights.sha256])
                .all(|hash| is_sha256(hash))
            && is_source_valid(&weights.source)
            && weights.traits.trained_on.len() <= MAX_SOURCE_BYTES;
        let base =
            base.filter(|_| is_valid).ok_or(CommandRefusal::InvalidField { field: Field::Deployment })?;
        if self.pools().any(|pool| pool.key.id == *name) {
            return Err(CommandRefusal::NameTaken { name: name.to_string(), model: name.clone() });
        }
        if before.map_or(Epoch(0), |before| before.changed) != change.expected {
            return Err(CommandRefusal::DeploymentChanged { name: name.clone() });
        }
        self.check_names(name, &aliases)?;
        check_limit(self.adapters.size(), MAX_MODELS, Resource::Models)?;
        let mut adapter = Adapter {
            name: name.clone(),
            base,
            model: template.model,
            aliases,
            tenants,
            weights: weights.clone(),
            changed: change.expected,
        };
        if before != Some(&adapter) {
            adapter.changed = self.epoch;
        }
        self.adapters.insert_mut(name.clone(), adapter);
        Ok(())
    }

    /// Refuses a change that would leave an adapter without its base.
    pub(super) fn check_bases(&self, is_missing: impl Fn(&ModelId) -> bool) -> Result<(), CommandRefusal> {
        match self.adapters.values().find(|adapter| is_missing(&adapter.base)) {
            Some(adapter) => {
                Err(CommandRefusal::MissingBase { adapter: adapter.name.clone(), base: adapter.base.clone() })
            }
            None => Ok(()),
        }
    }
}
