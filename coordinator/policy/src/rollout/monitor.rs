//! The leader's observations of rollouts and of starts: soft state, which begins empty after an election.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{Epoch, ModelId, NodeId, NodeReport};

use super::adapters::AdapterLoads;
use super::crashes::{MAX_CRASHES, next_crash};
use super::health::{RequestHistory, VersionHealth};
use super::prefill;
use super::regression::Comparison;
use super::step::{RolloutInputs, bounded, next_step};
use crate::measurement::Measurements;
use crate::placement::{PlacementInputs, PlacementPlan, ShortfallReason};
use crate::state::{ClusterState, Command, Deployment, ModelKey, Move, RolloutPhase, StartStatus};

/// The observations of one deployment.
#[derive(Clone, Debug, Default)]
struct Observation {
    changed: Epoch,
    phase: Option<RolloutPhase>,
    /// The beginning of the observation, and that of its phase.
    began: Duration,
    since: Duration,
    history: RequestHistory,
    /// The time of the crash that calls for a rollback, or else the time at which this leader began to observe.
    suspected: Duration,
}

/// Observes the deployments that are rolled out, have not started yet, or have failed.
#[derive(Clone, Debug, Default)]
pub struct RolloutMonitor(BTreeMap<ModelId, Observation>);

impl RolloutMonitor {
    /// Returns the commands that advance rollouts, roll them back, and record starts and the health of adapters. `plan` was made from
    /// the same state, and `now` counts from an origin that the caller chooses once.
    pub fn steps<'r>(
        &mut self,
        state: &ClusterState,
        observed: &PlacementInputs,
        plan: &PlacementPlan,
        reports: impl Fn(NodeId) -> Option<&'r NodeReport>,
        now: Duration,
    ) -> Vec<Command> {
        let mut known = std::mem::take(&mut self.0);
        let mut steps = Vec::new();
        let failed: BTreeSet<&ModelId> = observed.failures.iter().map(|failure| &failure.model.id).collect();
        let adapters =
            AdapterLoads::observe(state, |node| reports(node).filter(|_| observed.live.contains(&node)));
        steps.extend(adapters.records());

        let shards =
            observed.live.iter().filter_map(|node| reports(*node)).flat_map(|report| &report.replicas);
        steps.extend(Measurements::new(state, shards).records());

        for (name, deployment) in state.deployments() {
            let changed = deployment.changed;
            let phase = deployment.rollout.map(|rollout| rollout.phase);
            if phase.is_none() && deployment.start.is_ready() && !failed.contains(name) {
                continue;
            }

            let known = known.remove(name).filter(|watched| watched.changed == changed && phase.is_some());
            let mut observation = known.unwrap_or_else(|| Observation {
                changed,
                began: now,
                suspected: now,
                ..Observation::default()
            });
            let versions = observation.history.observe(state, name, observed, &reports);
            let current = versions.get(&deployment.version).cloned().unwrap_or_default();

            let age = now.saturating_sub(observation.began);
            let awaits_checks = Comparison::new(deployment, &versions).awaits_checks(state, name, age);
            let is_canary_starting =
                phase == Some(RolloutPhase::Canary) && (current.ready == 0 || awaits_checks);
            if std::mem::replace(&mut observation.phase, phase) != phase || is_canary_starting {
                observation.since = now;
            }

            let key = ModelKey { id: name.clone(), version: deployment.version.clone() };
            let inputs = RolloutInputs {
                versions,
                parts: prefill::judge(state, &key, observed, plan, &reports).max(adapters.judge(name)),
                is_blocked: is_blocked(plan, name, deployment),
                lacks_successor: lacks_successor(plan, &key),
                awaits_checks,
                has_open_checks: state.has_open_checks(&key),
                elapsed: now.saturating_sub(observation.since),
                age,
                tracing_for: now.saturating_sub(observation.suspected),
            };

            // A crash is recorded before anything else is decided, so that the rollout cannot end in the same round.
            let crash = next_crash(state, name, observed, &reports, age);
            let step = match crash {
                Some(finding) => {
                    // Further crashes must not put the rollback off for ever.
                    if deployment.findings.crashes.untraced() < MAX_CRASHES {
                        observation.suspected = now;
                    }
                    Some(Command::RecordFinding { name: name.clone(), version: key.version, finding })
                }
                None => next_step(state, name, &inputs),
            };

            if !matches!(step, Some(Command::RollBack { .. })) {
                steps.extend(record_start(name, deployment, current));
            }

            steps.extend(step);
            self.0.insert(name.clone(), observation);
        }

        steps
    }
}

fn record_start(name: &ModelId, deployment: &Deployment, health: VersionHealth) -> Option<Command> {
    let error = match deployment.start {
        StartStatus::Pending | StartStatus::Failed(_) if health.ready > 0 => None,
        StartStatus::Pending | StartStatus::Ready if health.serving() == 0 => Some(bounded(health.failure?)),
        _ => return None,
    };
    Some(Command::RecordStart { name: name.clone(), version: deployment.version.clone(), error })
}

pub(super) fn is_blocked(plan: &PlacementPlan, name: &ModelId, deployment: &Deployment) -> bool {
    let key = ModelKey { id: name.clone(), version: deployment.version.clone() };
    let places_one = |step: &Move| matches!(step, Move::PlaceReplica { model, version, .. } if (model, version) == (name, &key.version));
    plan.shortfalls.iter().any(|shortfall| shortfall.model == key && !shortfall.reason.is_temporary())
        && !plan.moves.iter().any(places_one)
}

/// Returns whether the new version would get no further replica even if its old ones stopped.
pub(super) fn lacks_successor(plan: &PlacementPlan, new: &ModelKey) -> bool {
    plan.shortfalls
        .iter()
        .any(|shortfall| shortfall.model == *new && shortfall.reason == ShortfallReason::NoSuccessor)
}
