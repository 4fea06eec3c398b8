//! LoRA adapters in the state. An adapter has names and tenants like a model, but neither versions nor replicas.

use std::collections::BTreeSet;

use helixflow_model::{
    AdapterLoad, AdapterWeights, DeploymentSpec, Epoch, ModelId, ReplicaTemplate, TenantId,
};
use serde::{Deserialize, Serialize};

use super::members::check_limit;
use super::models::{is_sha256, is_source_valid};
use super::{
    ClusterState, CommandOutcome, CommandRefusal, DeploymentChange, Field, MAX_MODELS, MAX_REASON_BYTES,
    MAX_SOURCE_BYTES, ModelKey, Resource, SharedMap,
};

/// The most adapters of one base that its replicas try again after a failure.
const MAX_RETRIES: usize = 16;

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
    /// The leader's findings on these weights.
    #[serde(default, skip_serializing_if = "AdapterHealth::is_unknown")]
    pub health: AdapterHealth,
}

/// The outcome of the attempts to load an adapter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterHealth {
    /// The latest version of its base that has loaded it. With one, the adapter is in use, and each new version must load it too.
    pub works_on: Option<String>,
    /// The node and the error of a replica whose last attempt has failed.
    pub failure: Option<String>,
}

impl AdapterHealth {
    fn is_unknown(&self) -> bool {
        *self == Self::default()
    }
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

    /// Returns the new version of an adapter's base, if the adapter is in use and that version has yet to load it.
    pub fn untried_version(&self, adapter: &Adapter) -> Option<&str> {
        let new = &self.deployments.get(&adapter.base).filter(|base| base.is_unproven())?.version;
        (adapter.health.works_on.as_ref()? != new).then_some(new)
    }

    /// Returns the adapters that the replicas of a pool load without a request: the next untried ones, and those that have failed.
    pub fn adapter_trials(&self, pool: &ModelKey) -> Vec<&Adapter> {
        let Some(pool) = self.pool(pool).filter(|pool| pool.spec.launch.lora.is_some()) else {
            return Vec::new();
        };

        let own = self.adapters.values().filter(|adapter| adapter.base == pool.version.id);
        let (mut untried, others): (Vec<_>, Vec<_>) =
            own.partition(|adapter| self.untried_version(adapter) == Some(&pool.version.version));
        untried.truncate(AdapterLoad::MAX_TRIALS);
        untried
            .extend(others.into_iter().filter(|adapter| adapter.health.failure.is_some()).take(MAX_RETRIES));
        untried
    }

    pub(super) fn record_adapter(
        &mut self,
        name: ModelId,
        expected: Epoch,
        health: AdapterHealth,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if health.works_on.iter().chain(&health.failure).any(|text| text.len() > MAX_REASON_BYTES) {
            return Err(CommandRefusal::InvalidField { field: Field::Deployment });
        }

        match self.adapters.get(&name).filter(|adapter| adapter.changed == expected) {
            None => Err(CommandRefusal::DeploymentChanged { name }),
            Some(known) if known.health == health => Ok(CommandOutcome::Unchanged),
            Some(known) => {
                self.adapters.insert_mut(name, Adapter { health, ..known.clone() });
                Ok(CommandOutcome::Applied)
            }
        }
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

        let same = before.filter(|before| (&before.base, &before.weights) == (&base, weights));
        let mut adapter = Adapter {
            health: same.map(|before| before.health.clone()).unwrap_or_default(),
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
