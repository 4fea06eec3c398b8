//! Judges the new version of a rollout by what agents get from it: its quick checks, its tool calls and its speed.
//!
//! The statistical tests are repeated in every round of a rollout, so their thresholds are far stricter than those of a single test.
#![expect(clippy::cast_precision_loss, reason = "the counts are far below 2^53")]

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{ModelId, RequestCounts};

use super::health::VersionHealth;
use super::verdict::fails_mostly;
use crate::state::{ClusterState, Deployment, ModelKey, Rejection, RolloutPhase};

/// Fewer broken tool calls prove nothing.
const MIN_BROKEN: u64 = 5;
/// The G statistics of a rate that is clearly higher, and of one that calls for a longer look. They equal z-scores of 4.5 and 2.4, but
/// also hold for a handful of calls.
const CLEAR_G: f64 = 20.0;
const SUSPICIOUS_G: f64 = 6.0;
/// The z-score of a clearly longer time per token.
const CLEAR_Z: f64 = 4.0;
/// The answers from which a rate or a speed is known.
const ENOUGH_ANSWERS: u64 = 20;
/// The longest wait for enough answers. Agents' answers take minutes.
const MAX_OBSERVATION: Duration = Duration::from_secs(600);
/// The longest time for which a canary waits for the old version's checks, which is the time limit of one attempt.
const MAX_BASELINE_HOLD: Duration = Duration::from_secs(120);

/// The two sides of a rollout.
pub(super) struct Comparison<'a> {
    deployment: &'a Deployment,
    versions: &'a BTreeMap<String, VersionHealth>,
    new: VersionHealth,
    old: VersionHealth,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(deployment: &'a Deployment, versions: &'a BTreeMap<String, VersionHealth>) -> Self {
        let others = versions.iter().filter(|(version, _)| **version != deployment.version);
        let old = others.map(|(_, health)| health).fold(VersionHealth::default(), VersionHealth::plus);
        Self {
            deployment,
            versions,
            new: versions.get(&deployment.version).cloned().unwrap_or_default(),
            old,
        }
    }

    /// Whether a regression holds the rollout and rolls it back. A rollback without an old replica that answers would be an outage.
    pub(super) fn is_binding(&self) -> bool {
        self.deployment.spec.rollout.rollback_on_regression
            && self.deployment.is_unproven()
            && self.old_answers()
    }

    /// Returns how the new version's answers to clients are worse than those of the old one, if they clearly are.
    pub(super) fn regression(&self) -> Option<String> {
        if !self.deployment.is_unproven() {
            return None;
        }
        self.broken_calls().or_else(|| self.slowdown())
    }

    /// Describes a check that the new version fails, although the old one has passed it.
    pub(super) fn failed_check(&self, state: &ClusterState, name: &ModelId) -> Option<String> {
        let Rejection { check, detail } = state.rejection(&self.new_version(name))?;
        Some(format!("failed the {check}, which the version before it passed: {detail}"))
    }

    /// Whether the canary must get no requests of clients yet. `age` is the time for which this leader has observed the rollout.
    pub(super) fn awaits_checks(&self, state: &ClusterState, name: &ModelId, age: Duration) -> bool {
        let awaits_baseline = age < MAX_BASELINE_HOLD && self.lacks_baseline(state, name);

        self.is_canary()
            && self.old_answers()
            && (awaits_baseline || state.has_open_checks(&self.new_version(name)))
    }

    /// Whether the old version could answer a check of which nobody knows yet whether it passes it.
    pub(super) fn lacks_baseline(&self, state: &ClusterState, name: &ModelId) -> bool {
        self.deployment.baseline().is_some_and(|version| {
            let can_answer = self.versions.get(version).is_some_and(|health| health.ready > 0);
            can_answer && state.has_open_checks(&ModelKey { id: name.clone(), version: version.to_owned() })
        })
    }

    fn new_version(&self, name: &ModelId) -> ModelKey {
        ModelKey { id: name.clone(), version: self.deployment.version.clone() }
    }

    /// Whether the canary has had too few answers for a verdict, while more are to be expected.
    pub(super) fn awaits_answers(&self, elapsed: Duration) -> bool {
        let new = &self.new;
        let old = &self.old;
        let lacks_calls = old.requests.tool_calls > 0 && new.lifetime.tool_calls < ENOUGH_ANSWERS;
        let awaits_calls =
            self.is_binding() && (lacks_calls || self.evidence_of_broken_calls() >= SUSPICIOUS_G);

        // A limit on the speed is no default, so it may prolong a rollout that only warns.
        let awaits_times = self.deployment.spec.rollout.max_slowdown_percent.is_some()
            && self.old_answers()
            && old.requests.timed > 0
            && self.speeds().is_none_or(|speeds| (0.0..CLEAR_Z).contains(&speeds.z_score));
        self.is_canary()
            && self.deployment.is_unproven()
            && elapsed < MAX_OBSERVATION
            && (awaits_calls || awaits_times)
    }

    const fn old_answers(&self) -> bool {
        self.old.ready > 0 && !fails_mostly(self.old.requests)
    }

    fn is_canary(&self) -> bool {
        self.deployment.rollout.is_some_and(|rollout| rollout.phase == RolloutPhase::Canary)
    }

    fn broken_calls(&self) -> Option<String> {
        let new = self.new.lifetime;
        let old = self.old.lifetime;
        (new.broken_tool_calls >= MIN_BROKEN && self.evidence_of_broken_calls() >= CLEAR_G).then(|| {
            format!(
                "broke the tool calls of {} of {} answers, and the version before it of {} of {}",
                new.broken_tool_calls, new.tool_calls, old.broken_tool_calls, old.tool_calls
            )
        })
    }

    /// Compares with all answers of the old replicas. The rate must also be twice that of their latest ones, since a client with
    /// difficult tools may have arrived lately.
    fn evidence_of_broken_calls(&self) -> f64 {
        let new = self.new.lifetime;
        let old = self.old.lifetime;
        let rate = |counts: RequestCounts| counts.broken_tool_calls as f64 / counts.tool_calls.max(1) as f64;
        if old.tool_calls == 0 || rate(new) <= 2.0 * rate(old).max(rate(self.old.requests)) {
            return 0.0;
        }

        2.0 * (log_likelihood(new) + log_likelihood(old) - log_likelihood(new.plus(old)))
    }

    fn slowdown(&self) -> Option<String> {
        let Speeds { new_ms, old_ms, limit, .. } =
            self.speeds().filter(|speeds| speeds.z_score >= CLEAR_Z)?;
        Some(format!(
            "took {new_ms:.1} ms per token and the version before it {old_ms:.1} ms, beyond the max_slowdown_percent of {limit}"
        ))
    }

    /// After the canary, the two versions no longer have the same load.
    fn speeds(&self) -> Option<Speeds> {
        let limit = self.deployment.spec.rollout.max_slowdown_percent.filter(|_| self.is_canary())?;
        let (new, new_variance) = mean_log_time(self.new.requests)?;
        let (old, old_variance) = mean_log_time(self.old.requests)?;
        let z_score = (new - old - (f64::from(limit) / 100.0).ln_1p()) / (new_variance + old_variance).sqrt();
        Some(Speeds { new_ms: new.exp() / 1000.0, old_ms: old.exp() / 1000.0, limit, z_score })
    }
}

/// The geometric means of the time per token.
struct Speeds {
    new_ms: f64,
    old_ms: f64,
    limit: u32,
    /// The z-score by which the ratio of the means exceeds the limit.
    z_score: f64,
}

/// Returns the log-likelihood of the broken and the sound calls at their own rate.
fn log_likelihood(counts: RequestCounts) -> f64 {
    let term = |count: u64| count as f64 * (count.max(1) as f64 / counts.tool_calls.max(1) as f64).ln();
    term(counts.broken_tool_calls) + term(counts.tool_calls.saturating_sub(counts.broken_tool_calls))
}

/// Returns the mean logarithm of the microseconds per token, and the variance of that mean.
fn mean_log_time(counts: RequestCounts) -> Option<(f64, f64)> {
    let count = counts.timed as f64;
    let unit = RequestCounts::LOG_SCALE;
    let mean = counts.log_token_time as f64 / unit / count;
    let squares = counts.log_token_time_squares as f64 / (unit * unit) / count;
    (counts.timed >= ENOUGH_ANSWERS).then(|| (mean, (squares - mean * mean).max(0.0) / (count - 1.0)))
}
