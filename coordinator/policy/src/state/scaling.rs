//! The size of a deployment: its changes, the autoscaler's decisions, and what the next leader needs to know of them.

use std::collections::BTreeSet;

use helixflow_model::{Autoscaling, DeploymentSpec, Epoch, ModelId, ReplicaId, ReplicaTemplate};
use serde::{Deserialize, Serialize};

use super::{
    ClusterState, CommandOutcome, CommandRefusal, Deployment, Field, MAX_NODES, MAX_REASON_BYTES,
    MAX_REPLICAS, ModelKey, Rollout,
};

/// The autoscaler's record of a deployment, beside its number of replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingRecord {
    /// The measured time from placing a replica until it is ready, in milliseconds.
    pub start_time_ms: Option<u32>,
    /// The replicas that get no new requests, and are removed once their running ones have ended. Streams could move instead, but
    /// an attached engine may not repeat their tokens, and a last replica has no successor.
    pub draining: BTreeSet<ReplicaId>,
}

/// A decision of the autoscaler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingStep {
    /// The number of replicas.
    pub replicas: u32,
    /// The new record.
    pub record: ScalingRecord,
    /// The reason, for the event.
    pub reason: String,
}

impl ScalingRecord {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Returns the number of replicas of a deployment that gets these settings and this version. With autoscaling it keeps its replicas.
/// A new version gets at least one, so that its weights are downloaded and its errors show before a request waits for it.
pub fn replicas_after_change(before: Option<&Deployment>, spec: &DeploymentSpec, version: &str) -> u32 {
    let Some(limits) = spec.autoscaling else { return spec.replicas };
    limits.clamp(before.map_or(1, |before| before.spec.replicas.max(u32::from(before.version != version))))
}

impl ClusterState {
    /// The autoscaling settings of a model; `None` if its number of replicas is fixed.
    pub fn autoscaling(&self, id: &ModelId) -> Option<Autoscaling> {
        self.deployments.get(id)?.spec.autoscaling
    }

    /// Whether the autoscaler drains a replica of a model.
    pub fn is_scaling_away(&self, id: &ModelId, replica: ReplicaId) -> bool {
        self.deployments.get(id).is_some_and(|deployment| deployment.scaling.draining.contains(&replica))
    }

    /// Sets the size of a deployment. The old version of a rollout and the target of a rollback follow it.
    pub(super) fn resize(&self, deployment: &mut Deployment, size: u32) {
        let Deployment { spec, previous, rollout, .. } = deployment;
        let before = std::mem::replace(&mut spec.replicas, size);
        let is_elastic = spec.autoscaling.is_some();
        if !self.scales_rollouts() || (size == before && !is_elastic) {
            return;
        }

        let size_of = |template: &ReplicaTemplate| (template.gpus, template.parallelism);
        let has_other_gpus =
            previous.as_ref().is_some_and(|old| size_of(&old.template) != size_of(&spec.template));
        let follow = |old: u32| match before {
            1.. if has_other_gpus && !is_elastic => {
                old.saturating_mul(size).div_ceil(before).min(MAX_NODES as u32)
            }
            _ => size,
        };

        previous.iter_mut().for_each(|old| old.replicas = follow(old.replicas));
        if let Some(Rollout { old_replicas: old, .. }) = rollout {
            // Scaling up must not stop replicas of an old version that had more.
            *old = follow(*old).max(if size > before && !is_elastic { *old } else { 0 });
        }
    }

    /// Leaves [`Deployment::changed`] as it is, so that an admin's concurrent change is not refused.
    pub(super) fn autoscale(
        &mut self,
        name: &ModelId,
        expected: Epoch,
        step @ ScalingStep { replicas, record, reason }: &ScalingStep,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if let Some(model) = self.pool_owner(name).cloned() {
            return self.autoscale_pool(model, expected, step);
        }

        let known = self.deployments.get(name).filter(|deployment| deployment.changed == expected);
        let known = known.filter(|deployment| deployment.rollout.is_none() || self.scales_rollouts());
        let known = known.and_then(|deployment| Some((deployment.clone(), deployment.spec.autoscaling?)));
        let (mut deployment, limits) =
            known.ok_or_else(|| CommandRefusal::DeploymentChanged { name: name.clone() })?;
        if limits.clamp(*replicas) != *replicas
            || reason.len() > MAX_REASON_BYTES
            || record.draining.len() > MAX_REPLICAS
        {
            return Err(CommandRefusal::InvalidField { field: Field::Deployment });
        }

        if (deployment.spec.replicas, &deployment.scaling) == (*replicas, record) {
            return Ok(CommandOutcome::Unchanged);
        }

        // The next step of a rollout divides the size among the versions.
        if deployment.rollout.is_none() {
            self.scale_version(
                ModelKey { id: name.clone(), version: deployment.version.clone() },
                *replicas,
            )?;
        }

        self.resize(&mut deployment, *replicas);
        deployment.scaling = record.clone();
        self.deployments.insert_mut(name.clone(), deployment);
        Ok(CommandOutcome::Applied)
    }
}
