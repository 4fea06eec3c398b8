//! Pools: the replicas of one version that have one role and one shape.
//!
//! A version's own key and spec stand for its main pool. A further pool is added and removed with its version, runs where that may run,
//! and has its own name, such as `NAME:prefill`.

use std::sync::Arc;

use helixflow_model::{Epoch, ModelId, ModelSpec, PoolRole};
use serde::{Deserialize, Serialize};

use super::{
    ClusterState, Command, CommandOutcome, CommandRefusal, Field, MAX_REASON_BYTES, ModelKey, ScalingStep,
};

/// A pool of a version.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaPool<'a> {
    /// The key by which replicas name the pool.
    pub key: &'a ModelKey,
    /// The version.
    pub version: &'a ModelKey,
    /// The work of the replicas.
    pub role: PoolRole,
    /// The shape, the number and the launch options of the replicas.
    pub spec: &'a ModelSpec,
}

/// The record of a pool other than the main one. The spec is stored, so that a later release never starts the replicas differently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FurtherPool {
    pub(super) version: ModelKey,
    pub(super) role: PoolRole,
    pub(super) spec: ModelSpec,
}

fn main_pool<'a>((key, spec): (&'a ModelKey, &'a ModelSpec)) -> ReplicaPool<'a> {
    ReplicaPool { key, version: key, role: PoolRole::Main, spec }
}

fn further_pool<'a>((key, pool): (&'a ModelKey, &'a FurtherPool)) -> ReplicaPool<'a> {
    ReplicaPool { key, version: &pool.version, role: pool.role, spec: &pool.spec }
}

impl ClusterState {
    /// Returns the pools of all versions.
    pub fn pools(&self) -> impl Iterator<Item = ReplicaPool<'_>> {
        self.models.iter().map(main_pool).chain(self.pools.iter().map(further_pool))
    }

    /// Returns the pool with this key.
    pub fn pool(&self, key: &ModelKey) -> Option<ReplicaPool<'_>> {
        self.models
            .get_key_value(key)
            .map(main_pool)
            .or_else(|| self.pools.get_key_value(key).map(further_pool))
    }

    /// Returns the pool of a version that has this role.
    pub fn pool_of(&self, version: &ModelKey, role: PoolRole) -> Option<ReplicaPool<'_>> {
        let further =
            || self.pools.iter().map(further_pool).find(|pool| (pool.version, pool.role) == (version, role));
        if role == PoolRole::Main { self.pool(version) } else { further() }
    }

    /// Returns the model whose further pools have this name; `None` for any other name.
    pub fn pool_owner(&self, name: &ModelId) -> Option<&ModelId> {
        self.pools.iter().find(|(key, _)| key.id == *name).map(|(_, pool)| &pool.version.id)
    }

    /// Refuses a command that would change a pool apart from its model.
    pub(super) fn check_spares_pools(&self, command: &Command) -> Result<(), CommandRefusal> {
        let owner = match command {
            Command::ApplyDeployments { changes, remove } => {
                changes.keys().chain(remove).find_map(|name| self.pool_owner(name))
            }
            Command::AddVersion { spec, .. } => self.pool_owner(&spec.id),
            Command::ScaleModel { model, .. }
            | Command::RemoveModel { model, .. }
            | Command::SetTraffic { model, .. }
            | Command::RollBack { name: model, .. } => self.pool_owner(model),
            _ => None,
        };
        owner.map_or(Ok(()), |model| Err(CommandRefusal::PrefillPool { model: model.clone() }))
    }

    /// Returns the prefill pool that a new version needs, if its name is free.
    pub(super) fn new_pool(&self, version: &ModelSpec) -> Result<Option<FurtherPool>, CommandRefusal> {
        if version.launch.prefill.is_none() && !version.launch.is_prefill {
            return Ok(None);
        }

        let spec = version.prefill_pool().ok_or(CommandRefusal::InvalidField { field: Field::Deployment })?;
        match self.resolve_model(spec.id.as_str()).filter(|_| self.pool_owner(&spec.id).is_none()) {
            Some(model) => Err(CommandRefusal::NameTaken { name: spec.id.to_string(), model: model.clone() }),
            None => Ok(Some(FurtherPool { version: ModelKey::of(version), role: PoolRole::Prefill, spec })),
        }
    }

    /// Gives each further pool the size that follows from its version's part of the deployment.
    pub(super) fn resize_pools(&mut self) {
        for (key, pool) in Arc::clone(&self.pools).iter() {
            let size = self.models.get(&pool.version).map_or(0, |version| self.pool_size(version));
            if size != pool.spec.replicas {
                Arc::make_mut(&mut self.pools)
                    .entry(key.clone())
                    .and_modify(|pool| pool.spec.replicas = size);
            }
        }
    }

    fn pool_size(&self, version: &ModelSpec) -> u32 {
        let Some(deployment) = self.deployments.get(&version.id) else { return version.replicas.min(1) };
        let spec = &deployment.spec;
        let previous = deployment.previous.as_ref();
        let without_roles = previous.filter(|_| spec.template.launch.prefill.is_none());
        let whole = without_roles.map_or(spec.prefill, |previous| previous.prefill).replicas;
        whole.saturating_mul(version.replicas).div_ceil(spec.replicas.max(1)).min(whole)
    }

    /// Applies the autoscaler's decision on the pool of a model.
    pub(super) fn autoscale_pool(
        &mut self,
        model: ModelId,
        expected: Epoch,
        step: &ScalingStep,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let known = self.deployments.get(&model).filter(|deployment| deployment.changed == expected);
        let known =
            known.and_then(|deployment| Some((deployment.clone(), deployment.spec.prefill.autoscaling?)));
        let (mut deployment, limits) =
            known.ok_or_else(|| CommandRefusal::DeploymentChanged { name: model.clone() })?;
        if limits.clamp(step.replicas) != step.replicas || step.reason.len() > MAX_REASON_BYTES {
            return Err(CommandRefusal::InvalidField { field: Field::Deployment });
        }

        if std::mem::replace(&mut deployment.spec.prefill.replicas, step.replicas) == step.replicas {
            return Ok(CommandOutcome::Unchanged);
        }

        self.deployments.insert_mut(model, deployment);
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }
}
