//! The step function of a rollout.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::ModelId;

use super::availability::percent;
use super::{Availability, RolloutInputs, VersionHealth, verdict};
use crate::state::{
    ClusterState, Command, Deployment, MAX_REASON_BYTES, ModelKey, RolloutPhase, RolloutStep, Traffic,
};

/// The time in which every gateway learns that the old version gets no more requests.
const MIN_DRAIN: Duration = Duration::from_secs(1);
/// Streams that take longer are ended.
const MAX_DRAIN: Duration = Duration::from_secs(600);

/// A version that is being replaced.
struct OldVersion<'a> {
    name: &'a str,
    /// Its desired replicas now.
    replicas: u32,
    health: VersionHealth,
}

/// A rollout at one moment.
struct Progress<'a> {
    deployment: &'a Deployment,
    limits: Availability,
    inputs: &'a RolloutInputs,
    new: VersionHealth,
    /// The newest first.
    versions: Vec<OldVersion<'a>>,
    /// Their sum.
    old: VersionHealth,
}

/// Returns the command that advances the rollout of a deployment or rolls it back; `None` while there is nothing to do.
pub fn next_step(state: &ClusterState, name: &ModelId, inputs: &RolloutInputs) -> Option<Command> {
    let deployment = state.deployments().get(name)?;
    let (rollout, expected) = (deployment.rollout?, deployment.changed);
    let health = |version: &str| inputs.versions.get(version).cloned().unwrap_or_default();
    let others = state.versions(name).into_iter().filter(|(key, _)| key.version != deployment.version);
    let versions: Vec<_> = others
        .map(|(key, spec)| OldVersion {
            name: &key.version,
            replicas: spec.replicas,
            health: health(&key.version),
        })
        .collect();
    let (limits, new, old) =
        (Availability::new(deployment, rollout), health(&deployment.version), sum(&versions));
    if let Some(defect) = verdict::defect(&new, &old).filter(|_| deployment.previous.is_some()) {
        let mut reason = format!("version {} {defect}", deployment.version);
        reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        return Some(Command::RollBack { name: name.clone(), expected, reason: Some(reason) });
    }
    let progress = Progress { deployment, limits, inputs, new, versions, old };
    let phase = progress.next_phase(rollout.phase);
    let step =
        RolloutStep { phase, versions: phase.map(|phase| progress.targets(phase)).unwrap_or_default() };
    let is_current = |(version, target): (&String, &(u32, Traffic))| {
        let key = ModelKey { id: name.clone(), version: version.clone() };
        state
            .models()
            .get(&key)
            .is_some_and(|spec| (spec.replicas, state.version_settings(&key).traffic) == *target)
    };
    let is_new = phase != Some(rollout.phase) || !step.versions.iter().all(is_current);
    is_new.then(|| Command::StepRollout { name: name.clone(), expected, step })
}

fn sum(versions: &[OldVersion<'_>]) -> VersionHealth {
    let mut sum = VersionHealth::default();
    for OldVersion { health, .. } in versions {
        (sum.placed, sum.ready, sum.unknown) =
            (sum.placed + health.placed, sum.ready + health.ready, sum.unknown + health.unknown);
        sum.is_busy |= health.is_busy;
        sum.requests.succeeded = sum.requests.succeeded.saturating_add(health.requests.succeeded);
        sum.requests.failed = sum.requests.failed.saturating_add(health.requests.failed);
    }
    sum
}

impl Progress<'_> {
    /// Returns `None` when the rollout is complete.
    fn next_phase(&self, phase: RolloutPhase) -> Option<RolloutPhase> {
        let Self { deployment, limits, new, old, inputs: RolloutInputs { is_blocked, elapsed, .. }, .. } =
            self;
        let is_stuck = *is_blocked && new.starting == 0 && new.ready > 0;
        let is_complete = new.ready >= deployment.spec.replicas;
        let is_paused = deployment.paused_at().is_some();
        Some(match phase {
            RolloutPhase::Finishing if is_complete || is_stuck => return None,
            // Old replicas that do not serve need no protection, and give a canary no baseline.
            _ if old.ready + old.unknown == 0 && !is_paused => RolloutPhase::Finishing,
            RolloutPhase::Canary if !is_paused && verdict::has_passed(new, old, *elapsed) => {
                RolloutPhase::Replacing
            }
            RolloutPhase::Replacing if is_complete || (is_stuck && limits.floor(new.ready) == 0) => {
                RolloutPhase::Draining
            }
            RolloutPhase::Draining if new.ready + new.unknown == 0 => RolloutPhase::Replacing,
            RolloutPhase::Draining if new.ready > 0 && self.is_drained() => RolloutPhase::Finishing,
            phase => phase,
        })
    }

    fn is_drained(&self) -> bool {
        let (old, elapsed) = (&self.old, self.inputs.elapsed);
        elapsed >= MAX_DRAIN || (elapsed >= MIN_DRAIN && !old.is_busy && old.unknown == 0)
    }

    /// Returns the replicas and the traffic of each version in a phase.
    fn targets(&self, phase: RolloutPhase) -> BTreeMap<String, (u32, Traffic)> {
        let Self { deployment, limits, new, old, .. } = self;
        // Replicas that the new version has displaced are not started again.
        let remaining = old.placed.max(limits.protected(new.ready));
        let (replicas, kept) = match phase {
            RolloutPhase::Canary => (deployment.canary_replicas(), remaining.min(limits.needed(0))),
            RolloutPhase::Replacing => {
                (deployment.spec.replicas, remaining.min(limits.needed(new.ready).max(1)))
            }
            RolloutPhase::Draining => (deployment.spec.replicas, old.placed),
            RolloutPhase::Finishing => (deployment.spec.replicas, 0),
        };
        let mut targets = BTreeMap::new();
        // A version gets its percentage of what the newer ones leave, so these are computed from the oldest.
        let mut older = 0;
        for (version, count) in self.versions.iter().rev().zip(self.allot(kept)) {
            let serving = count.min(version.health.ready + version.health.unknown);
            let is_drained = phase == RolloutPhase::Finishing || !version.health.is_busy;
            let share = if older == 0 { 100 } else { percent(serving.into(), older.into()) };
            targets.insert(
                version.name.to_owned(),
                (count.max(u32::from(!is_drained)).min(version.replicas), traffic(share)),
            );
            older += serving;
        }
        let share = match phase {
            RolloutPhase::Draining | RolloutPhase::Finishing => 100,
            RolloutPhase::Canary | RolloutPhase::Replacing => deployment
                .paused_at()
                .unwrap_or_else(|| limits.percent_of_new(new.ready + new.unknown, older)),
        };
        targets.insert(deployment.version.clone(), (replicas, traffic(share)));
        targets
    }

    /// Divides the replicas that stay among the old versions, the oldest first: first the serving replicas, then the starting
    /// ones, whose GPUs another model would take, then the others. There are several if a rollout has interrupted another.
    fn allot(&self, mut left: u32) -> Vec<u32> {
        let mut counts = vec![0; self.versions.len()];
        let limits: [fn(&OldVersion<'_>) -> u32; 3] = [
            |version| version.replicas.min(version.health.ready + version.health.unknown),
            |version| version.replicas.min(version.health.placed),
            |version| version.replicas,
        ];
        for limit in limits {
            for (version, count) in self.versions.iter().rev().zip(&mut counts) {
                let more = limit(version).saturating_sub(*count).min(left);
                (*count, left) = (*count + more, left - more);
            }
        }
        counts
    }
}

fn traffic(percent: u32) -> Traffic {
    Traffic(percent.min(100) as u8)
}
