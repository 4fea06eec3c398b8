//! The leader's findings about a deployment's versions: the results of their quick checks, a regression, crashes, and measurements.

use std::collections::BTreeMap;
use std::fmt;

use helixflow_model::{ModelId, ModelTask};
use serde::{Deserialize, Serialize};

use super::{
    ClusterState, Command, CommandOutcome, CommandRefusal, CrashId, Deployment, Field, MAX_REASON_BYTES,
    ModelKey, RolloutCrashes,
};

/// The attempts in a row after which a check has failed. A single one also fails by chance, as under a burst of load.
pub const CHECK_ATTEMPTS: u8 = 3;

/// A short request whose answer shows that a version works for agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QuickCheck {
    /// A greedy chat with a known answer.
    Chat,
    /// A question for which the model must call a tool.
    ToolCall,
}

impl QuickCheck {
    /// All checks.
    pub const ALL: [Self; 2] = [Self::Chat, Self::ToolCall];
}

impl fmt::Display for QuickCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Chat { "chat check" } else { "tool call check" })
    }
}

/// The attempts of one version at one check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct CheckRecord {
    attempts: u8,
    /// Why the last attempt has failed.
    failure: Option<String>,
}

impl CheckRecord {
    const fn has_passed(&self) -> bool {
        self.attempts > 0 && self.failure.is_none()
    }

    const fn is_decided(&self) -> bool {
        self.has_passed() || self.attempts >= CHECK_ATTEMPTS
    }
}

/// The findings about a deployment. They are replicated, since the old version may have stopped when a new leader needs its results.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutFindings {
    /// Only of the current and the previous version.
    checks: BTreeMap<String, BTreeMap<QuickCheck, CheckRecord>>,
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
    /// The end of an attempt at a check.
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

/// An attempt at a check that a ready replica of a version is to get.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DueCheck {
    /// The version.
    pub version: ModelKey,
    /// The check.
    pub check: QuickCheck,
    /// The number of earlier attempts.
    pub attempt: u8,
}

impl DueCheck {
    /// Returns the command that records the attempt.
    pub fn outcome(self, mut failure: Option<String>) -> Command {
        // A regression's reason quotes the failure, and needs the other half of the bytes.
        failure.iter_mut().for_each(|text| text.truncate(text.floor_char_boundary(MAX_REASON_BYTES / 2)));
        let Self { version: ModelKey { id, version }, check, attempt } = self;
        Command::RecordFinding { name: id, version, finding: Finding::Check { check, attempt, failure } }
    }
}

impl RolloutFindings {
    pub(super) fn is_empty(&self) -> bool {
        self.checks.is_empty()
            && self.regression.is_none()
            && self.crashes.is_empty()
            && self.measurements.is_empty()
    }

    fn of(&self, version: &str, check: QuickCheck) -> CheckRecord {
        self.checks.get(version).and_then(|checks| checks.get(&check)).cloned().unwrap_or_default()
    }

    /// Returns the findings for a rollout to a version, which an earlier attempt must not judge.
    pub(super) fn before_rollout_to(mut self, version: &str) -> Self {
        self.checks.remove(version);
        self.measurements.remove(version);
        Self { regression: None, crashes: RolloutCrashes::default(), ..self }
    }
}

impl Deployment {
    /// Forgets the checks and the measurements of versions that no rollback leads to.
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

    /// Returns the checks that the previous version has passed, with the records of the current one.
    fn required_checks(&self) -> impl Iterator<Item = (QuickCheck, CheckRecord)> {
        let is_required = |check: &QuickCheck| {
            self.previous.as_ref().is_some_and(|old| self.findings.of(&old.version, *check).has_passed())
        };
        let required = QuickCheck::ALL.into_iter().filter(is_required);
        required.map(|check| (check, self.findings.of(&self.version, check)))
    }

    /// Describes a check that the previous version has passed and the current one has failed.
    pub fn failed_check(&self) -> Option<String> {
        self.required_checks().filter(|(_, record)| record.is_decided()).find_map(|(check, record)| {
            let times = record.attempts;
            let failure = record.failure?;
            Some(format!("failed the {check} {times} times, which the version before it passed: {failure}"))
        })
    }

    /// Returns the undecided checks. A version that serves without a rollout is checked only if the deployment has opted in.
    fn open_checks(&self) -> impl Iterator<Item = (&str, QuickCheck, CheckRecord)> {
        let baseline = match &self.previous {
            Some(previous) if self.is_unproven() => Some(&previous.version),
            _ => self.spec.rollout.rollback_on_regression.then_some(&self.version),
        };
        let all = baseline.into_iter().flat_map(|version| {
            QuickCheck::ALL.map(|check| (version.as_str(), check, self.findings.of(version, check)))
        });

        let required = self.required_checks().filter(move |_| baseline != Some(&self.version));
        all.chain(required.map(|(check, record)| (self.version.as_str(), check, record)))
            .filter(|(.., record)| !record.is_decided())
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

    /// Returns the checks that are to run next.
    pub fn due_checks(&self) -> impl Iterator<Item = DueCheck> {
        self.deployments.keys().flat_map(|name| self.due_checks_of(name))
    }

    /// Returns the checks of one deployment that are to run next.
    pub fn due_checks_of<'a>(&'a self, name: &'a ModelId) -> impl Iterator<Item = DueCheck> {
        let open = self.deployments.get(name).into_iter().flat_map(Deployment::open_checks);
        let due = open.map(|(version, check, record)| DueCheck {
            version: ModelKey { id: name.clone(), version: version.to_owned() },
            check,
            attempt: record.attempts,
        });

        due.filter(|due| {
            let task = self.models.get(&due.version).map(|spec| spec.effective_profile().task);
            task == Some(ModelTask::Generate)
        })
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
                let is_due = |(of, open, record): (&str, QuickCheck, CheckRecord)| {
                    (of, open, record.attempts) == (version, check, attempt)
                };
                if !next.open_checks().any(is_due) {
                    return Err(stale());
                }

                let before = next.failed_check();
                let record = CheckRecord { attempts: attempt + 1, failure };
                next.findings.checks.entry(version.to_owned()).or_default().insert(check, record);
                if let Some(failure) = next.failed_check().filter(|_| before.is_none()) {
                    next.findings.regression = Some(format!("version {} {failure}", next.version));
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
