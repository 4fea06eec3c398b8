//! Prefill pools. Each is added and removed with its version, and its size follows that version's part of the deployment.

use std::sync::Arc;

use helixflow_model::{Epoch, ModelId, ModelSpec, decode_model_id, prefill_pool_id};

use super::{
    ClusterState, Command, CommandOutcome, CommandRefusal, Field, MAX_REASON_BYTES, ModelKey, ScalingStep,
};

impl ClusterState {
    /// Returns the model of a prefill pool; `None` for any other name.
    pub fn pool_owner(&self, pool: &ModelId) -> Option<ModelId> {
        decode_model_id(pool).filter(|_| self.versions(pool).iter().any(|(_, spec)| spec.launch.is_prefill))
    }

    /// Returns the prefill pool of a version, or the version of a prefill pool.
    pub fn other_role(&self, key: &ModelKey) -> Option<(&ModelKey, &ModelSpec)> {
        let launch = &self.models.get(key).filter(|spec| spec.launch.prefill.is_some())?.launch;
        let id = if launch.is_prefill { decode_model_id(&key.id) } else { prefill_pool_id(&key.id) }?;
        self.models.get_key_value(&ModelKey { id, version: key.version.clone() })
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
        owner.map_or(Ok(()), |model| Err(CommandRefusal::PrefillPool { model }))
    }

    /// Returns the pool that a new version needs, if its name is free.
    pub(super) fn new_pool(&self, spec: &ModelSpec) -> Result<Option<ModelSpec>, CommandRefusal> {
        if spec.launch.prefill.is_none() && !spec.launch.is_prefill {
            return Ok(None);
        }
        let pool = spec.prefill_pool().ok_or(CommandRefusal::InvalidField { field: Field::Deployment })?;
        match self.resolve_model(pool.id.as_str()).filter(|_| self.pool_owner(&pool.id).is_none()) {
            Some(model) => Err(CommandRefusal::NameTaken { name: pool.id.to_string(), model: model.clone() }),
            None => Ok(Some(pool)),
        }
    }

    /// Gives each pool its size, and the regions and labels of its version.
    pub(super) fn update_pools(&mut self) {
        let pools = self.models.iter().filter(|(_, spec)| spec.launch.is_prefill);
        let wanted = |(key, _): (&ModelKey, _)| {
            let (version, spec) = self.other_role(key)?;
            Some((key.clone(), self.pool_size(spec), self.version_settings(version).clone()))
        };
        for (key, size, settings) in pools.filter_map(wanted).collect::<Vec<_>>() {
            if self.models.get(&key).is_some_and(|pool| pool.replicas != size) {
                Arc::make_mut(&mut self.models).entry(key.clone()).and_modify(|pool| pool.replicas = size);
            }
            self.put_version_settings(key, settings);
        }
    }

    fn pool_size(&self, version: &ModelSpec) -> u32 {
        let Some(deployment) = self.deployments.get(&version.id) else { return version.replicas.min(1) };
        let (spec, previous) = (&deployment.spec, deployment.previous.as_ref());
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
        let known = self.deployments.get(&model).filter(|known| known.changed == expected);
        let known = known.and_then(|known| Some((known.clone(), known.spec.prefill.autoscaling?)));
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
