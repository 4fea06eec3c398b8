//! The results of the quick checks for each version: the one record by which rollouts and single replicas are judged.
//!
//! For example, version 1 has passed both checks, and an admin rolls out version 2. Both checks are now *open* for version 2, so its canary
//! gets no requests. The canary passes the chat check, but keeps failing the tool call check. That *rejects* version 2: none of its
//! replicas gets a request, and the rollout is rolled back.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use helixflow_model::ModelTask;
use serde::{Deserialize, Serialize};

use super::{ClusterState, CommandOutcome, Deployment, ModelKey, SharedMap};

/// The failures in a row after which a check has failed. A single one also happens by chance, as under a burst of load.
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

/// Some checks of each version.
pub(super) type CheckSets = SharedMap<ModelKey, BTreeSet<QuickCheck>>;
/// The checks that each version has failed in a rollout and never passed, each with a description of the last attempt.
pub(super) type FailedChecks = SharedMap<ModelKey, BTreeMap<QuickCheck, String>>;

/// A check that a version fails, although the version before it has passed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection<'a> {
    /// The check.
    pub check: QuickCheck,
    /// A description of the last attempt.
    pub detail: &'a str,
}

impl Deployment {
    /// Returns the version whose checks the new one has to pass: the one to which a rollback would return.
    pub(crate) fn baseline(&self) -> Option<&str> {
        let is_checked = self.is_unproven() && self.rollout.is_some_and(|rollout| !rollout.skips_checks);
        let previous = self.previous.as_ref().filter(|previous| is_checked && !previous.is_unproven)?;

        Some(&previous.version)
    }
}

impl ClusterState {
    /// Whether any replica of a version has passed a check.
    pub fn has_passed(&self, version: &ModelKey, check: QuickCheck) -> bool {
        self.verdicts.passed.get(version).is_some_and(|checks| checks.contains(&check))
    }

    /// Whether a version passes a check only sometimes, so that a miss says nothing about a replica.
    pub fn is_unreliable(&self, version: &ModelKey, check: QuickCheck) -> bool {
        self.verdicts.unreliable.get(version).is_some_and(|checks| checks.contains(&check))
    }

    /// Whether a version has to pass a check, because the version that it replaces has.
    pub(crate) fn is_required_by_rollout(&self, version: &ModelKey, check: QuickCheck) -> bool {
        let Some(deployment) = self.deployments.get(&version.id) else { return false };

        // A version that has been rolled back stays rejected until its replicas are gone.
        let baseline = if deployment.version == version.version {
            deployment.baseline()
        } else {
            deployment.rollback_reason.as_ref().map(|_| deployment.version.as_str())
        };

        baseline.is_some_and(|baseline| {
            self.has_passed(&ModelKey { id: version.id.clone(), version: baseline.to_owned() }, check)
        })
    }

    /// Whether a rollout waits for the result of a check at its new version, or at the one that it replaces.
    pub(crate) fn is_check_open(&self, version: &ModelKey, check: QuickCheck) -> bool {
        let Some(deployment) = self.deployments.get(&version.id) else { return false };
        let Some(baseline) = deployment.baseline() else { return false };

        let matters = baseline == version.version
            || (deployment.version == version.version && self.is_required_by_rollout(version, check));
        let is_decided = self.has_passed(version, check) || self.failure(version, check).is_some();

        matters
            && !is_decided
            && self.models.get(version).is_some_and(|spec| spec.task() == ModelTask::Generate)
    }

    /// Whether a rollout waits for the result of any check at a version.
    pub fn has_open_checks(&self, version: &ModelKey) -> bool {
        QuickCheck::ALL.into_iter().any(|check| self.is_check_open(version, check))
    }

    /// Returns the check for which a version gets no requests, and is rolled back.
    pub fn rejection(&self, version: &ModelKey) -> Option<Rejection<'_>> {
        QuickCheck::ALL.into_iter().find_map(|check| {
            let detail = self.failure(version, check)?;
            self.is_required_by_rollout(version, check).then_some(Rejection { check, detail })
        })
    }

    fn failure(&self, version: &ModelKey, check: QuickCheck) -> Option<&str> {
        let detail = self.verdicts.failed.get(version)?.get(&check)?;
        (!self.has_passed(version, check)).then_some(detail)
    }

    pub(super) fn record_failure(
        &mut self,
        version: ModelKey,
        check: QuickCheck,
        detail: String,
    ) -> CommandOutcome {
        if !self.is_check_open(&version, check) {
            return CommandOutcome::Unchanged;
        }

        let mut checks = self.verdicts.failed.get(&version).cloned().unwrap_or_default();
        checks.insert(check, detail);
        self.verdicts.failed.insert_mut(version, checks);

        // A plan from before must not stop an old replica in reliance on this version.
        self.mark_changed();
        CommandOutcome::Applied
    }
}

/// Adds a check to the set of a version.
pub(super) fn add_check(sets: &mut CheckSets, version: ModelKey, check: QuickCheck) -> CommandOutcome {
    let mut checks = sets.get(&version).cloned().unwrap_or_default();
    if !checks.insert(check) {
        return CommandOutcome::Unchanged;
    }

    sets.insert_mut(version, checks);
    CommandOutcome::Applied
}
