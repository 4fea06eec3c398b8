//! The context and the cache that engines have measured, which replace the estimates of their version.
//!
//! For example, a version is estimated to hold 463,872 tokens. vLLM loads the weights, finds less free memory, and fits 350,000. Clients
//! are then told 350,000, so that agents compact in time. The leader records the figure, so it also holds while the model has no replica.

use std::collections::BTreeMap;

use helixflow_model::{ShardPhase, ShardReport};

use crate::state::{ClusterState, Command, Finding, Measurement, ModelKey};

/// The measurements of the replicas that are ready now.
pub struct Measurements<'a> {
    state: &'a ClusterState,
    live: BTreeMap<&'a ModelKey, Measurement>,
}

impl<'a> Measurements<'a> {
    /// Takes the smallest figures of each version, since a request may reach any of its replicas.
    pub fn new<'r>(state: &'a ClusterState, shards: impl IntoIterator<Item = &'r ShardReport>) -> Self {
        let mut live = BTreeMap::new();

        for shard in shards.into_iter().filter(|shard| shard.phase == ShardPhase::Ready) {
            let Some((context, replica)) = shard.context.zip(state.replicas().get(&shard.fence.replica))
            else {
                continue;
            };
            let Some(pool) = state.pool(&replica.model) else { continue };

            // A prompt must also fit into a prefill replica, whose cache keeps no conversations.
            let is_main = pool.key == pool.version;
            let kv_tokens = Some(shard.cache.gpu_tokens).filter(|tokens| *tokens > 0 && is_main);

            let own = Measurement { context, kv_tokens };
            live.entry(pool.version)
                .and_modify(|least: &mut Measurement| *least = least.min(own))
                .or_insert(own);
        }

        Self { state, live }
    }

    /// Returns the measurement of a version's ready replicas, or else the last recorded one.
    pub fn of(&self, version: &ModelKey) -> Option<Measurement> {
        self.live.get(version).copied().or_else(|| self.state.measurement(version))
    }

    /// Returns the context of a version that has ready replicas.
    pub fn live_context(&self, version: &ModelKey) -> Option<u32> {
        self.live.get(version).map(|measurement| measurement.context)
    }

    /// Returns whether the context of a version may still turn out shorter. One that an admin has chosen holds, or fails the start.
    pub fn is_estimate(&self, version: &ModelKey) -> bool {
        let sizing = self.state.models().get(version).and_then(|spec| spec.sizing.as_ref());
        sizing.is_some_and(|sizing| sizing.fits_context) && self.of(version).is_none()
    }

    /// Returns the commands that record the measurements which have changed.
    pub(crate) fn records(&self) -> Vec<Command> {
        let mut records = Vec::new();

        for (version, live) in self.live.iter().filter(|(version, _)| self.state.keeps_measurement(version)) {
            // A node reads the size of the cache a moment after the start.
            let recorded = self.state.measurement(version);
            let kv_tokens = live.kv_tokens.or(recorded.and_then(|recorded| recorded.kv_tokens));
            let measurement = Measurement { kv_tokens, ..*live };

            if recorded != Some(measurement) {
                let ModelKey { id: name, version } = ModelKey::clone(version);
                records.push(Command::RecordFinding {
                    name,
                    version,
                    finding: Finding::Measurement(measurement),
                });
            }
        }

        records
    }
}
