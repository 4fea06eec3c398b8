//! The step function of a rollout: its next phase, or its rollback.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::ModelId;

use super::division::{Division, Version};
use super::health::{PartsHealth, VersionHealth};
use super::regression::Comparison;
use super::{Availability, crashes, verdict};
use crate::state::{ClusterState, Command, Finding, MAX_REASON_BYTES, RolloutPhase, RolloutStep};

/// The time in which every gateway learns that the old version gets no more requests.
const MIN_DRAIN: Duration = Duration::from_secs(1);
/// Streams that take longer are ended.
const MAX_DRAIN: Duration = Duration::from_secs(600);
/// The longest wait for the checks of an old version that the canary may displace. A replica that drains still finishes them.
const MAX_BASELINE_WAIT: Duration = Duration::from_secs(10);

/// Inputs of a step, beside the state.
pub(super) struct RolloutInputs {
    /// By the name of the version.
    pub(super) versions: BTreeMap<String, VersionHealth>,
    /// The prefill pool and the adapters of the new version.
    pub(super) parts: PartsHealth,
    /// Whether placement has no room for a further replica of the new version.
    pub(super) is_blocked: bool,
    /// Whether it would have none even if the old replicas stopped.
    pub(super) lacks_successor: bool,
    /// Whether the canary has yet to pass its checks.
    pub(super) awaits_checks: bool,
    /// Whether the new version has a check without a result.
    pub(super) has_open_checks: bool,
    /// The time in this phase; for a canary, since it is ready.
    pub(super) elapsed: Duration,
    /// The time for which this leader has observed the rollout.
    pub(super) age: Duration,
    /// The time that gateways have had to trace the crashes of the new version to a request.
    pub(super) tracing_for: Duration,
}

/// Returns the command that advances the rollout of a deployment, warns of it or rolls it back; `None` while there is nothing to do.
pub(super) fn next_step(state: &ClusterState, name: &ModelId, inputs: &RolloutInputs) -> Option<Command> {
    let deployment = state.deployments().get(name)?;
    let rollout = deployment.rollout?;
    let expected = deployment.changed;

    let versions = state.versions(name).into_iter().rev().map(|(key, spec)| Version {
        name: &key.version,
        replicas: spec.replicas,
        traffic: state.version_settings(key).traffic,
        health: inputs.versions.get(&key.version).cloned().unwrap_or_default(),
    });
    let (mut new, others): (Vec<_>, Vec<_>) =
        versions.partition(|version| version.name == deployment.version);
    let mut new = new.pop()?;

    // A node gives up on an engine that keeps crashing, also if requests are the cause.
    if deployment.findings.crashes.traced > 0 && deployment.halt_reason().is_some() {
        new.health.failure = None;
    }

    let old =
        others.iter().map(|version| &version.health).fold(VersionHealth::default(), VersionHealth::plus);
    let can_return = deployment.previous.as_ref().is_some_and(|previous| !previous.is_unproven);
    let defect = match &inputs.parts {
        PartsHealth::Defective(defect) if deployment.is_unproven() => Some(defect.clone()),
        _ => crashes::defect(deployment, &new.health, inputs.tracing_for)
            .or_else(|| verdict::defect(&new.health, &old, inputs.elapsed)),
    };

    let comparison = Comparison::new(deployment, &inputs.versions);
    let regression = comparison.regression();
    let describe = |defect: String| bounded(format!("version {} {defect}", deployment.version));
    let defect = comparison.failed_check(state, name).or(defect);
    let defect = defect.or_else(|| regression.clone().filter(|_| comparison.is_binding()));
    if let Some(defect) = defect.filter(|_| can_return) {
        return Some(Command::RollBack { name: name.clone(), expected, reason: Some(describe(defect)) });
    }

    if let Some(regression) = regression.filter(|_| deployment.findings.regression.is_none()) {
        let version = deployment.version.clone();
        let finding = Finding::Regression(describe(regression));
        return Some(Command::RecordFinding { name: name.clone(), version, finding });
    }

    let limits = Availability::new(deployment, rollout);
    let may_lose_baseline = new.replicas == 0 && limits.floor(0) == 0 && inputs.age < MAX_BASELINE_WAIT;
    if may_lose_baseline && comparison.lacks_baseline(state, name) {
        return None;
    }

    let awaits_checks = inputs.awaits_checks;
    let is_held = awaits_checks || comparison.awaits_answers(inputs.elapsed);
    let division = Division { deployment, limits, new, others, old, awaits_checks };
    let phase = next_phase(&division, rollout.phase, inputs, is_held);
    let versions = phase.map(|phase| division.targets(phase)).unwrap_or_default();
    let is_current =
        |version: &Version<'_>| versions.get(version.name) == Some(&(version.replicas, version.traffic));
    let is_new =
        phase != Some(rollout.phase) || !division.others.iter().chain([&division.new]).all(is_current);

    is_new.then(|| Command::StepRollout {
        name: name.clone(),
        expected,
        step: RolloutStep { phase, versions },
    })
}

/// Cuts an engine's error to the size that the state accepts.
pub(super) fn bounded(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(MAX_REASON_BYTES));
    text
}

/// Returns `None` when the rollout is complete.
fn next_phase(
    division: &Division<'_>,
    phase: RolloutPhase,
    inputs: &RolloutInputs,
    is_held: bool,
) -> Option<RolloutPhase> {
    let Division { deployment, limits, new: Version { health: new, .. }, old, .. } = division;
    let size = deployment.spec.replicas;
    let elapsed = inputs.elapsed;
    let is_halted = deployment.halt_reason().is_some();
    let is_doubtful = is_halted
        || (deployment.is_unproven()
            && (inputs.parts == PartsHealth::Pending || verdict::is_doubtful(new, old)));

    // An old replica stops only where its successor can run, unless an admin is taking an unproven version back.
    let leaves_unproven = deployment.previous.as_ref().is_none_or(|previous| previous.is_unproven);
    let keeps_old = inputs.lacks_successor && (deployment.is_unproven() || !leaves_unproven);
    let is_stuck = inputs.is_blocked && new.starting == 0 && new.ready > 0 && !keeps_old;
    let is_complete = new.ready >= size;
    let is_drained = elapsed >= MAX_DRAIN || (elapsed >= MIN_DRAIN && old.open == 0 && old.unknown == 0);

    let lacks_checks = inputs.awaits_checks || inputs.has_open_checks;

    // Old replicas that do not serve need no protection.
    let is_alone = old.serving() == 0;
    Some(match phase {
        _ if deployment.paused_at().is_some() => RolloutPhase::Canary,
        // A model that stops without a verdict gets one when it next starts.
        _ if size == 0 && deployment.is_unproven() && (new.ready == 0 || is_doubtful || lacks_checks) => {
            RolloutPhase::Canary
        }
        _ if size == 0 => return None,
        RolloutPhase::Draining if (new.serving() == 0 || is_halted || keeps_old) && !is_alone => {
            RolloutPhase::Replacing
        }
        phase if is_doubtful => phase,
        RolloutPhase::Canary if is_held || !verdict::has_passed(new, old, elapsed) => RolloutPhase::Canary,
        // The verdict on a version is part of its rollout, for which commands wait.
        RolloutPhase::Finishing if inputs.has_open_checks && new.ready > 0 => RolloutPhase::Finishing,
        RolloutPhase::Finishing if is_complete || is_stuck => return None,
        _ if is_alone => RolloutPhase::Finishing,
        RolloutPhase::Canary => RolloutPhase::Replacing,
        RolloutPhase::Replacing if is_complete || (is_stuck && limits.floor(new.ready) == 0) => {
            RolloutPhase::Draining
        }
        RolloutPhase::Draining if new.ready > 0 && is_drained => RolloutPhase::Finishing,
        phase => phase,
    })
}
