//! The leader's findings about a deployment's versions: a regression, crashes, and measurements.

use std::collections::BTreeMap;

use helixflow_model::ModelId;
use serde::{Deserialize, Serialize};

use super::legacy::CheckRecords;
use super::{
    ClusterState, CommandOutcome, CommandRefusal, CrashId, Deployment, Field, MAX_REASON_BYTES, ModelKey,
    QuickCheck, RolloutCrashes,
};

/// The findings about a deployment. They are replicated, since the old version may have stopped when a new leader needs its results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutFindings {
    /// Only the logs of earlier releases fill this.
    pub(super) checks: CheckRecords,
    /// How the current version is worse than the previous one. The next `apply` dismisses it.
    pub regression: Option<String>,
    /// The crashes of the current version during its rollout.
    #[serde(default, skip_serializing_if = "RolloutCrashes::is_empty")]
    pub crashes: RolloutCrashes,
    /// The last measurements of the current and the previous version.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    measurements: BTreeMap<String, Measurement>,
}

/// The room that the engines of a version have found in their GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measurement {
    /// The longest sequence in tokens.
    pub context: u32,
    /// The tokens that the GPUs' cache of one replica holds, if the engine reports them.
    pub kv_tokens: Option<u64>,
}

impl Measurement {
    /// Returns the smaller of each figure.
    pub(crate) fn min(self, other: Self) -> Self {
        Self {
            context: self.context.min(other.context),
            kv_tokens: self.kv_tokens.into_iter().chain(other.kv_tokens).min(),
        }
    }
}

/// One result of the leader's observations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Finding {
    /// The end of an attempt at a check, in the log of an earlier release.
    Check {
        /// The check.
        check: QuickCheck,
        /// Compare and set: the number of earlier attempts.
        attempt: u8,
        /// The reason of the failure, or `None` if the check has passed.
        failure: Option<String>,
    },
    /// The version is worse than the previous one, and is not rolled back for it.
    Regression(String),
    /// The ready engines of the version have this much room.
    Measurement(Measurement),
    /// An engine of the version has crashed before its rollout was complete.
    Crash {
        /// The crash.
        id: CrashId,
        /// The node and the error of the crash.
        description: String,
    },
}

impl RolloutFindings {
    pub(super) fn is_empty(&self) -> bool {
        self.checks.is_empty()
            && self.regression.is_none()
            && self.crashes.is_empty()
            && self.measurements.is_empty()
    }

    /// Returns the findings for a rollout to a version, which an earlier attempt must not judge.
    pub(super) fn before_rollout_to(mut self, version: &str) -> Self {
        self.checks.remove(version);
        self.measurements.remove(version);
        Self { regression: None, crashes: RolloutCrashes::default(), ..self }
    }
}

impl Deployment {
    /// Forgets the attempts and the measurements of versions that no rollback leads to.
    pub(super) fn prune_findings(&mut self) {
        let mut findings = std::mem::take(&mut self.findings);
        findings.checks.retain(|version, _| self.leads_to(version));
        findings.measurements.retain(|version, _| self.leads_to(version));
        self.findings = findings;
    }

    /// Returns whether a version is the current one, or that of a rollback.
    fn leads_to(&self, version: &str) -> bool {
        self.version == version || self.previous.as_ref().is_some_and(|previous| previous.version == version)
    }
}

impl ClusterState {
    /// Returns the last recorded measurement of a version.
    pub fn measurement(&self, key: &ModelKey) -> Option<Measurement> {
        self.deployments.get(&key.id)?.findings.measurements.get(&key.version).copied()
    }

    /// Returns whether the measurement of a version can be recorded. One that was added without a deployment has no place for it.
    pub(crate) fn keeps_measurement(&self, key: &ModelKey) -> bool {
        self.deployments.get(&key.id).is_some_and(|deployment| deployment.leads_to(&key.version))
    }

    /// Returns a deployment as it is after a finding.
    pub(super) fn with_finding(
        &self,
        name: &ModelId,
        version: &str,
        finding: Finding,
    ) -> Result<Deployment, CommandRefusal> {
        let stale = || CommandRefusal::DeploymentChanged { name: name.clone() };
        let mut next = self.deployments.get(name).cloned().ok_or_else(stale)?;
        match finding {
            Finding::Regression(text)
            | Finding::Check { failure: Some(text), .. }
            | Finding::Crash { description: text, .. }
                if text.len() > MAX_REASON_BYTES =>
            {
                return Err(CommandRefusal::InvalidField { field: Field::Deployment });
            }
            Finding::Regression(text) if next.version == version => next.findings.regression = Some(text),
            Finding::Crash { id, description } if next.version == version && next.is_unproven() => {
                next.findings.crashes.record(id, description);
            }
            Finding::Measurement(measurement) if next.leads_to(version) => {
                next.findings.measurements.insert(version.to_owned(), measurement);
            }
            Finding::Regression(_) | Finding::Crash { .. } | Finding::Measurement(_) => return Err(stale()),
            Finding::Check { check, attempt, failure } => {
                if !next.replay_check(version, check, attempt, failure) {
                    return Err(stale());
                }
            }
        }

        Ok(next)
    }

    /// Leaves [`Deployment::changed`] as it is, so that an admin's concurrent change is not refused.
    pub(super) fn record_finding(
        &mut self,
        name: ModelId,
        version: &str,
        finding: Finding,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let next = self.with_finding(&name, version, finding)?;
        if self.deployments.get(&name) == Some(&next) {
            return Ok(CommandOutcome::Unchanged);
        }
        self.deployments.insert_mut(name, next);
        Ok(CommandOutcome::Applied)
    }
}
