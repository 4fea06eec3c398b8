//! Routing of a request for a LoRA adapter. It goes to a replica that has the adapter, until that one is so busy that a load pays.

use std::time::Duration;

use helixflow_model::WeightsId;

use super::Candidate;
use crate::adapter_fit::check_version;
use crate::state::{Adapter, ClusterState};

/// Assumed time of a load.
const LOAD_TIME: Duration = Duration::from_millis(500);

/// The adapter of a request.
#[derive(Clone, Debug)]
pub struct WantedAdapter<'a> {
    weights: WeightsId,
    /// The versions of its base that can serve it. During a rollout, some may not.
    versions: Vec<&'a str>,
    /// The new version that has yet to load it.
    untried: Option<&'a str>,
    /// The current version, if the adapter works on it.
    proven: Option<&'a str>,
}

impl<'a> WantedAdapter<'a> {
    /// Prepares a pick.
    pub fn new(state: &'a ClusterState, adapter: &Adapter) -> Self {
        let versions = state
            .versions(&adapter.base)
            .into_iter()
            .filter(|(_, spec)| check_version(state, spec, &adapter.weights.traits).is_ok());

        let current = state.adapters().get(&adapter.name);
        let is_current = |version: &&str| {
            state.deployments().get(&adapter.base).is_some_and(|base| base.version == *version)
        };
        Self {
            weights: adapter.weights.id(),
            proven: current.and_then(|current| current.health.works_on.as_deref()).filter(is_current),
            untried: current.and_then(|current| state.untried_version(current)),
            versions: versions.map(|(key, _)| key.version.as_str()).collect(),
        }
    }

    /// A version that was rolled back because of the adapter serves until the restored one is ready. Its error must not look final.
    pub(super) fn can_run_on(&self, candidate: &Candidate) -> bool {
        candidate.shard().is_some_and(|shard| {
            let is_rejected =
                self.proven.is_some_and(|version| version != shard.version) && self.may_fail_on(candidate);
            shard.adapters.is_some() && self.versions.contains(&shard.version.as_str()) && !is_rejected
        })
    }

    /// Returns whether a replica has failed to load it, or has an untried version. Such a replica is asked only if no other can answer.
    pub(super) fn may_fail_on(&self, candidate: &Candidate) -> bool {
        candidate.shard().is_some_and(|shard| {
            shard
                .adapter_load(self.weights)
                .map_or(self.untried == Some(&shard.version), |outcome| outcome.is_err())
        })
    }

    pub(super) fn is_loaded_on(&self, candidate: &Candidate) -> bool {
        candidate
            .shard()
            .and_then(|shard| shard.adapters.as_ref())
            .is_some_and(|loaded| loaded.contains(&self.weights))
    }

    /// Returns the extra time at a replica. It grows with the request's own time, since a load also takes the room of another adapter.
    pub(super) fn cost(&self, candidate: &Candidate, expected: Duration) -> Duration {
        if self.is_loaded_on(candidate) { Duration::ZERO } else { LOAD_TIME + expected / 2 }
    }
}
