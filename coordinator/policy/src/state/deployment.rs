//! The record of a deployment, and the one that a model implies if it was added without any.

use std::collections::BTreeMap;

use helixflow_model::{
    AdapterWeights, DeploymentSpec, Epoch, ModelId, ModelSource, ModelSpec, PrefillScaling, ReplicaTemplate,
    RolloutStrategy, TenantId, VersionCheck, WeightChunk,
};
use serde::{Deserialize, Serialize};

use super::{ClusterState, ModelKey, NOBODY, RolloutFindings, ScalingRecord, SharedMap, Traffic};

/// The desired state of one model name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    /// The admin's settings.
    pub spec: DeploymentSpec,
    /// The model version that the template stands for.
    pub version: String,
    /// Where a rollback leads.
    pub previous: Option<Revision>,
    /// The rollout in progress.
    pub rollout: Option<Rollout>,
    /// Why the last rollout was rolled back automatically.
    pub rollback_reason: Option<String>,
    /// The log index of the last change other than a step of a rollout or of the autoscaler; 0 for an implied deployment.
    pub changed: Epoch,
    /// The autoscaler's record.
    #[serde(default, skip_serializing_if = "ScalingRecord::is_empty")]
    pub scaling: ScalingRecord,
    /// Whether the version can start.
    #[serde(default, skip_serializing_if = "StartStatus::is_ready")]
    pub start: StartStatus,
    /// The results of quick checks and regression tests of the deployment's versions.
    #[serde(default, skip_serializing_if = "RolloutFindings::is_empty")]
    pub findings: RolloutFindings,
}

/// Result of the latest start of a deployment's version. It outlives the replicas, which autoscaling or another model may remove.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartStatus {
    /// A replica has been ready, or an earlier release deployed the version.
    #[default]
    Ready,
    /// No replica has been ready or has failed yet.
    Pending,
    /// A replica has failed with this error, and none has been ready since.
    Failed(String),
}

impl StartStatus {
    /// Whether a replica has been ready.
    pub const fn is_ready(&self) -> bool {
        matches!(self, Self::Ready)
    }
}

/// Target of a rollback. It has no aliases, tenants or priority, so that a rollback never widens access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// The template.
    pub template: ReplicaTemplate,
    /// The model version.
    pub version: String,
    /// The number of replicas. It follows later scaling.
    pub replicas: u32,
    /// Whether its own rollout was never completed, so that a return to it begins with a canary.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unproven: bool,
    /// The size of its prefill pool, for a return from a version without one.
    #[serde(default, skip_serializing_if = "PrefillScaling::is_default")]
    pub prefill: PrefillScaling,
}

/// The progress of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The phase.
    pub phase: RolloutPhase,
    /// The deployment's size in replicas of the old version, which may be larger or smaller than the new ones.
    pub old_replicas: u32,
    /// Whether it returns to an earlier version.
    pub is_rollback: bool,
    /// Whether the last old replica may stop before its successor is ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allows_downtime: bool,
    /// Whether the new version may serve even if it fails the quick checks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skips_checks: bool,
}

/// The phases of a rollout, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutPhase {
    /// The first new replicas start, and their error rate is observed.
    Canary,
    /// New replicas replace old ones.
    Replacing,
    /// The new version gets all new requests. The last old replicas finish their streams, which cannot move to another version.
    Draining,
    /// The old versions are stopped, and the last new replicas start.
    Finishing,
}

/// The new settings of a deployment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeploymentChange {
    /// Compare and set: the [`Deployment::changed`] that the version was chosen with; 0 for a new deployment.
    pub expected: Epoch,
    /// The settings.
    pub spec: DeploymentSpec,
    /// The model version that the template stands for.
    pub version: TargetVersion,
    /// The parts of the change that are no settings.
    #[serde(default, skip_serializing_if = "ChangeOptions::is_empty")]
    pub options: ChangeOptions,
}

/// The parts of a change that hold for its version or its rollout alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeOptions {
    /// The engine check that nodes make for the version from now on; `None` leaves it as it is.
    pub engine_check: Option<VersionCheck>,
    /// Whether the rollout may stop the last old replica before its successor is ready.
    pub allows_downtime: bool,
    /// Whether the new version may serve even if it fails the quick checks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skips_checks: bool,
    /// Whether a rollout that a crash has halted goes on.
    pub resumes: bool,
    /// Compare and set for an implied deployment, which records no changes: its version and its replicas.
    pub expected_implied: Option<(String, u32)>,
}

impl ChangeOptions {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The model version of a changed deployment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TargetVersion {
    /// A version that the state has, by its name.
    Known(String),
    /// A new version, or a known one with further aliases.
    Described {
        /// The model.
        spec: Box<ModelSpec>,
        /// The chunks of its file.
        chunks: Vec<WeightChunk>,
    },
    /// The weights of an adapter.
    Adapter(Box<AdapterWeights>),
}

/// One step of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutStep {
    /// The next phase; `None` completes the rollout.
    pub phase: Option<RolloutPhase>,
    /// The number of replicas and the traffic of each version.
    pub versions: BTreeMap<String, (u32, Traffic)>,
}

impl Rollout {
    pub(super) const fn new(phase: RolloutPhase, old_replicas: u32, is_rollback: bool) -> Self {
        Self { phase, old_replicas, is_rollback, allows_downtime: false, skips_checks: false }
    }
}

impl TargetVersion {
    /// Returns the version's name.
    pub fn name(&self) -> &str {
        match self {
            Self::Known(name) => name,
            Self::Adapter(weights) => weights.version(),
            Self::Described { spec, .. } => &spec.version,
        }
    }
}

impl Deployment {
    pub(super) fn revision(&self) -> Revision {
        Revision {
            template: self.spec.template.clone(),
            version: self.version.clone(),
            replicas: self.spec.replicas,
            prefill: self.spec.prefill,
            is_unproven: false,
        }
    }

    pub(super) fn restore(&mut self, Revision { template, version, replicas, prefill, .. }: Revision) {
        if template.launch.prefill.is_some() != self.spec.template.launch.prefill.is_some() {
            self.spec.prefill = prefill;
        }
        self.spec.template = template;
        self.version = version;
        self.spec.replicas = replicas;
    }

    /// Whether a rollout still has to prove the version.
    pub fn is_unproven(&self) -> bool {
        self.rollout.is_some_and(|rollout| !rollout.is_rollback)
    }

    /// Returns the crash that has halted the rollout, until an admin resumes it.
    pub fn halt_reason(&self) -> Option<&str> {
        self.findings.crashes.halt_reason.as_deref().filter(|_| self.is_unproven())
    }

    /// Returns the percentage of requests at which the rollout pauses. A rollback never does.
    pub fn paused_at(&self) -> Option<u32> {
        self.spec.rollout.canary_percent.filter(|_| self.is_unproven() && self.previous.is_some())
    }

    /// Returns whether nothing is left to wait for, given the ready replicas of the version and of the others.
    pub fn is_settled(&self, ready: u32, others_ready: u32) -> bool {
        let is_paused = self.paused_at().is_some();
        match (self.spec.replicas, self.rollout) {
            (0, _) if self.spec.autoscaling.is_none() => true,
            (0, rollout) => self.start.is_ready() && (rollout.is_none() || is_paused),
            (size, None) => ready >= size,
            (_, Some(_)) => is_paused && ready >= self.canary_replicas() && others_ready > 0,
        }
    }

    /// Returns the number of replicas of a canary.
    pub fn canary_replicas(&self) -> u32 {
        let DeploymentSpec { replicas, rollout, .. } = &self.spec;
        let needed = rollout.canary_percent.map_or(1, |percent| (replicas * percent).div_ceil(100));
        rollout.canary_replicas.unwrap_or(needed).min(*replicas)
    }
}

impl ClusterState {
    /// The deployments that admins have applied. [`Self::deployment`] also knows the other models.
    pub fn deployments(&self) -> &SharedMap<ModelId, Deployment> {
        &self.deployments
    }

    /// The versions of a model, the newest first.
    pub fn versions(&self, id: &ModelId) -> Vec<(&ModelKey, &ModelSpec)> {
        let first = ModelKey { id: id.clone(), version: String::new() };
        let mut versions: Vec<_> = self.models.range(first..).take_while(|(key, _)| key.id == *id).collect();
        // The first release did not record the order. Like routing, this takes its names for numbers if they are.
        versions.sort_by_key(|(key, _)| (self.added(key), key.version.parse::<u64>().unwrap_or(u64::MAX)));
        versions.reverse();
        versions
    }

    /// The deployment of a model, or the one that its versions imply; `None` if the model is not served.
    pub fn deployment(&self, id: &ModelId) -> Option<Deployment> {
        self.deployments.get(id).cloned().or_else(|| self.implied_deployment(id))
    }

    /// The priority of a model or a pool.
    pub fn priority(&self, id: &ModelId) -> i32 {
        self.deployments
            .get(self.pool_owner(id).unwrap_or(id))
            .map_or(0, |deployment| deployment.spec.priority)
    }

    /// Whether a tenant may use a model. None may call a prefill pool.
    pub fn may_use(&self, tenant: &TenantId, id: &ModelId) -> bool {
        let own = self.adapters.get(id).map(|adapter| &adapter.tenants).filter(|tenants| !tenants.is_empty());
        let allowed =
            own.or_else(|| self.deployments.get(self.base_of(id)).map(|deployment| &deployment.spec.tenants));
        self.pool_owner(id).is_none()
            && allowed.is_none_or(|allowed| {
                allowed.is_empty() || (allowed.contains(tenant) && tenant.as_str() != NOBODY)
            })
    }

    /// Describes the newest version that has replicas.
    pub(super) fn implied_deployment(&self, id: &ModelId) -> Option<Deployment> {
        let mut versions = self.versions(id);
        versions.sort_by_key(|(_, spec)| spec.replicas == 0);

        let (key, spec) = *versions.first()?;
        let settings = self.version_settings(key);
        let has_others = versions.get(1).is_some_and(|(_, other)| other.replicas > 0);
        let canary_percent =
            Some(u32::from(settings.traffic.0)).filter(|percent| has_others && (1..100).contains(percent));

        let previous = versions.get(1).map(|(key, other)| Revision {
            template: self.implied_template(key, other),
            version: key.version.clone(),
            replicas: if has_others { other.replicas } else { spec.replicas },
            prefill: PrefillScaling::default(),
            is_unproven: false,
        });

        let spec = DeploymentSpec {
            template: self.implied_template(key, spec),
            replicas: spec.replicas,
            max_staleness_s: settings.max_staleness_s,
            rollout: RolloutStrategy { canary_percent, ..RolloutStrategy::default() },
            ..DeploymentSpec::default()
        };

        Some(Deployment {
            spec,
            version: key.version.clone(),
            previous,
            rollout: None,
            rollback_reason: None,
            changed: Epoch(0),
            scaling: ScalingRecord::default(),
            start: StartStatus::Ready,
            findings: RolloutFindings::default(),
        })
    }

    fn implied_template(&self, key: &ModelKey, spec: &ModelSpec) -> ReplicaTemplate {
        let settings = self.version_settings(key);
        let model = match spec.sources.first() {
            Some(ModelSource::Path(path)) => path.clone(),
            // What follows the first hyphen are the options that the version was added with.
            Some(ModelSource::Store(store)) => {
                format!("{store}#{}@{}", spec.id, spec.version.split('-').next().unwrap_or_default())
            }
            Some(source) => source.to_string(),
            None => spec.id.to_string(),
        };

        ReplicaTemplate {
            model,
            engine: spec.requires.engine().map(str::to_owned),
            gpus: spec.gpus.filter(|_| spec.parallelism.is_none()),
            parallelism: spec.parallelism.map(Into::into).unwrap_or_default(),
            context: spec.version.contains("-context-").then_some(spec.context),
            quantize: spec.quantization,
            launch: spec.launch.clone(),
            regions: settings.regions.clone(),
            node_selector: settings.node_selector.clone(),
        }
    }
}
