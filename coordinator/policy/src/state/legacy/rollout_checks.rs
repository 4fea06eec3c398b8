//! Replays the attempts at quick checks that releases up to 0.1.6 have recorded for rollouts. Only the regression that they lead to is read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::state::{Deployment, QuickCheck};

/// The attempts in a row after which those releases took a check for failed.
const ATTEMPTS: u8 = 3;

/// The attempts of each version at each check.
pub(in crate::state) type CheckRecords = BTreeMap<String, BTreeMap<QuickCheck, CheckRecord>>;

/// The attempts of one version at one check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct CheckRecord {
    attempts: u8,
    /// Why the last attempt has failed.
    failure: Option<String>,
}

impl CheckRecord {
    const fn has_passed(&self) -> bool {
        self.attempts > 0 && self.failure.is_none()
    }

    const fn is_decided(&self) -> bool {
        self.has_passed() || self.attempts >= ATTEMPTS
    }
}

impl Deployment {
    /// Records an attempt, and returns whether it was the one that was due.
    pub(in crate::state) fn replay_check(
        &mut self,
        version: &str,
        check: QuickCheck,
        attempt: u8,
        failure: Option<String>,
    ) -> bool {
        let baseline = match &self.previous {
            Some(previous) if self.is_unproven() => Some(previous.version.as_str()),
            _ => self.spec.rollout.rollback_on_regression.then_some(self.version.as_str()),
        };

        let record = self.record_of(version, check);
        let was_asked =
            baseline == Some(version) || (version == self.version && self.previous_has_passed(check));
        if !was_asked || record.is_decided() || record.attempts != attempt {
            return false;
        }

        let had_failed = self.failed_check().is_some();
        let record = CheckRecord { attempts: attempt + 1, failure };
        self.findings.checks.entry(version.to_owned()).or_default().insert(check, record);

        if let Some(failure) = self.failed_check().filter(|_| !had_failed) {
            self.findings.regression = Some(format!("version {} {failure}", self.version));
        }

        true
    }

    fn record_of(&self, version: &str, check: QuickCheck) -> CheckRecord {
        self.findings.checks.get(version).and_then(|checks| checks.get(&check)).cloned().unwrap_or_default()
    }

    fn previous_has_passed(&self, check: QuickCheck) -> bool {
        self.previous.as_ref().is_some_and(|previous| self.record_of(&previous.version, check).has_passed())
    }

    /// Describes a check that the previous version has passed and the current one has failed.
    fn failed_check(&self) -> Option<String> {
        QuickCheck::ALL.into_iter().filter(|check| self.previous_has_passed(*check)).find_map(|check| {
            let record = self.record_of(&self.version, check);
            let times = record.attempts;
            let failure = record.failure.as_ref().filter(|_| record.is_decided())?;

            Some(format!("failed the {check} {times} times, which the version before it passed: {failure}"))
        })
    }
}
