//! What a coordinator remembers of the models: soft state, which begins empty when it starts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{Fence, ModelId, UnixMillis};

use super::ProblemInputs;
use super::replicas::{ModelView, model_views};
use crate::health::Condition;

/// The earlier observations that the rules need.
#[derive(Clone, Debug, Default)]
pub struct FleetHistory {
    /// The replicas that were placed before the first observation, so that their past is unknown; `None` until then.
    inherited: Option<BTreeSet<Fence>>,
    /// The replicas that have answered.
    ready: BTreeSet<Fence>,
    /// The time at which each present condition of a replica was first observed.
    conditions: BTreeMap<(Fence, &'static str), UnixMillis>,
    models: BTreeMap<ModelId, ModelHistory>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ModelHistory {
    /// Since when it cannot answer.
    down_since: Option<Duration>,
    /// Since when a rollout or a drain has work left, and nothing advances.
    stalled_since: Option<Duration>,
    /// The longest start of its latest replicas.
    start_time: Option<Duration>,
}

impl FleetHistory {
    /// Adds an observation.
    pub fn observe(&mut self, inputs: &ProblemInputs<'_>) {
        let state = inputs.state;
        let views = model_views(inputs, self);
        let replicas = || views.iter().flat_map(|view| &view.replicas);
        let placed: BTreeSet<Fence> = replicas().map(|replica| replica.fence).collect();

        let inherited = self.inherited.get_or_insert_with(|| placed.clone());
        inherited.retain(|fence| placed.contains(fence));

        self.ready.retain(|fence| placed.contains(fence));
        self.ready.extend(replicas().filter(|replica| replica.answers()).map(|replica| replica.fence));

        let known = std::mem::take(&mut self.conditions);
        for replica in replicas() {
            for condition in &replica.conditions {
                let key = (replica.fence, condition.kind());
                self.conditions.insert(key, known.get(&key).copied().unwrap_or(inputs.wall_clock));
            }
        }

        let has_drained_node = state.nodes().keys().any(|id| state.is_drained(*id));
        let start_times = start_times(inputs);
        let mut earlier = std::mem::take(&mut self.models);

        for view in &views {
            let before = earlier.remove(view.name).unwrap_or_default();
            let is_stalled = has_work_left(inputs, view, has_drained_node) && !view.advances();

            let history = ModelHistory {
                down_since: view.is_down().then(|| before.down_since.unwrap_or(inputs.now)),
                stalled_since: is_stalled.then(|| before.stalled_since.unwrap_or(inputs.now)),
                start_time: start_times.get(view.name).copied().or(before.start_time),
            };
            self.models.insert(view.name.clone(), history);
        }
    }

    /// Returns the time at which a replica's condition was first observed; `None` before the next observation.
    pub fn condition_since(&self, fence: Fence, condition: &Condition<'_>) -> Option<UnixMillis> {
        self.conditions.get(&(fence, condition.kind())).copied()
    }

    pub(super) fn was_ready(&self, fence: Fence) -> bool {
        self.ready.contains(&fence)
    }

    /// Whether the replica was placed while this coordinator watched, so that a start of it is its first.
    pub(super) fn is_new(&self, fence: Fence) -> bool {
        self.inherited.as_ref().is_some_and(|inherited| !inherited.contains(&fence))
    }

    pub(super) fn down_for(&self, model: &ModelId, now: Duration) -> Duration {
        let since = self.models.get(model).and_then(|history| history.down_since);
        now.saturating_sub(since.unwrap_or(now))
    }

    pub(super) fn stalled_for(&self, model: &ModelId, now: Duration) -> Duration {
        let since = self.models.get(model).and_then(|history| history.stalled_since);
        now.saturating_sub(since.unwrap_or(now))
    }

    pub(super) fn start_time(&self, model: &ModelId) -> Option<Duration> {
        self.models.get(model)?.start_time
    }

    pub(super) fn models(&self) -> impl Iterator<Item = &ModelId> {
        self.models.keys()
    }
}

/// Whether a rollout or a drain is still to start a replica of the model.
fn has_work_left(inputs: &ProblemInputs<'_>, view: &ModelView<'_>, has_drained_node: bool) -> bool {
    let is_short = view.answering() < view.required();
    view.is_rolling_out() || view.on_drained_node(inputs.state).is_some() || (is_short && has_drained_node)
}

/// Returns the longest cold start among the reported replicas of each model.
fn start_times(inputs: &ProblemInputs<'_>) -> BTreeMap<ModelId, Duration> {
    let mut longest: BTreeMap<ModelId, Duration> = BTreeMap::new();
    for shard in inputs.fresh_reports().flat_map(|report| &report.replicas) {
        let Some(start_time) = shard.start_time.filter(|_| !shard.was_woken) else { continue };
        let model = inputs.state.pool_owner(&shard.model).unwrap_or(&shard.model);

        let known = longest.entry(model.clone()).or_default();
        *known = start_time.max(*known);
    }

    longest
}
