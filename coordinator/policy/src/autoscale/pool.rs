//! Sizes a prefill pool by the time that its prompts take.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{Epoch, Fence, LoadReport, ModelId, ShardPhase, ShardReport, prefill_pool_id};

use super::tracker::DEFAULT_START_TIME;
use super::{Autoscaler, Observation, Scaling};
use crate::state::{Command, Deployment, ScalingRecord, ScalingStep};

/// The observations of one pool.
#[derive(Clone, Debug, Default)]
pub(super) struct PoolTracker {
    /// The change of the deployment that the observations belong to.
    changed: Epoch,
    observed: Duration,
    autoscaler: Autoscaler,
    finished: BTreeMap<Fence, u64>,
    /// When each replica that is not ready yet was first reported.
    starting: BTreeMap<Fence, Duration>,
    start_time: Option<Duration>,
    decision: Option<Scaling>,
}

impl PoolTracker {
    pub(super) fn observe(&mut self, deployment: &Deployment, shards: &[&ShardReport], now: Duration) {
        if self.changed != deployment.changed {
            *self = Self {
                changed: deployment.changed,
                observed: now,
                start_time: self.start_time,
                ..Self::default()
            };
        }

        let (ready, others): (Vec<&ShardReport>, Vec<_>) =
            shards.iter().partition(|shard| shard.phase == ShardPhase::Ready);
        let started = ready.iter().filter_map(|shard| self.starting.get(&shard.fence)).min();
        self.start_time = started.map(|since| now.saturating_sub(*since)).or(self.start_time);

        let loading = others.iter().filter(|shard| shard.phase < ShardPhase::Ready);
        self.starting = loading
            .map(|shard| (shard.fence, self.starting.get(&shard.fence).copied().unwrap_or(now)))
            .collect();

        let counts = ready.iter().map(|shard| (shard.fence, shard.requests.total())).collect();
        let before = std::mem::replace(&mut self.finished, counts);
        let growth =
            self.finished.iter().filter_map(|(fence, count)| Some(count.saturating_sub(*before.get(fence)?)));
        let seen = Observation {
            elapsed: now.saturating_sub(std::mem::replace(&mut self.observed, now)),
            replicas: deployment.spec.prefill.replicas,
            loads: &ready.iter().map(|shard| only_prompts(&shard.load)).collect::<Vec<_>>(),
            finished: growth.fold(0, u64::saturating_add),
            held: 0,
            is_in_use: false,
            is_starting: ready.is_empty() && !self.starting.is_empty(),
            start_time: self.start_time.unwrap_or(DEFAULT_START_TIME),
        };

        self.decision =
            deployment.spec.prefill.autoscaling.and_then(|rule| self.autoscaler.decide(&rule, &seen));
    }

    /// Returns the command that scales the pool of this model, if its size is to change.
    pub(super) fn step(&self, model: &ModelId) -> Option<Command> {
        let Scaling { replicas, reason } = self.decision?;
        let step = ScalingStep { replicas, record: ScalingRecord::default(), reason: reason.to_string() };
        Some(Command::Autoscale { name: prefill_pool_id(model)?, expected: self.changed, step })
    }
}

/// Returns a load without a limit on the batch, so that only the need for prefill counts.
fn only_prompts(load: &LoadReport) -> LoadReport {
    let active = load.active.saturating_add(load.queued);
    let prefill_backlog = load.prefill_backlog;
    LoadReport { active, prefill_backlog, sequences: u32::MAX, ..LoadReport::default() }
}
