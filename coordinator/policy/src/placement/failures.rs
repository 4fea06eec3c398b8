//! Backoff after replica failures, so that a model that cannot run does not move from node to node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use helixflow_model::{Fence, NodeId, NodeReport, ShardPhase};

use crate::state::ModelKey;

/// After this time a node may be tried again: the weights may have been downloaded again, or the disk may have space.
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// A failed replica, as reported by its node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardFailure {
    /// The model.
    pub model: ModelKey,
    /// The node where it failed.
    pub node: NodeId,
    /// The replica, at the generation that failed.
    pub fence: Fence,
}

/// The recent failures, at most one for each model on each node: soft state of the leader.
#[derive(Clone, Debug, Default)]
pub struct FailureLog {
    failures: BTreeMap<(ModelKey, NodeId), (Fence, Duration)>,
}

impl FailureLog {
    /// Records the failures in a report; `now` counts from an origin that the caller chooses once. A model that is
    /// ready on the node has recovered there.
    pub fn record(&mut self, report: &NodeReport, now: Duration) {
        for replica in &report.replicas {
            let model = ModelKey { id: replica.model.clone(), version: replica.version.clone() };
            match replica.phase {
                ShardPhase::Failed => {
                    self.failures.insert((model, report.node), (replica.fence, now));
                }
                ShardPhase::Ready => {
                    self.failures.remove(&(model, report.node));
                }
                ShardPhase::Fetching | ShardPhase::Loading | ShardPhase::Draining => {}
            }
        }
    }

    /// Returns the failures that still count, and forgets the others.
    pub fn recent(&mut self, now: Duration) -> BTreeSet<ShardFailure> {
        self.failures.retain(|_, (_, reported)| now.saturating_sub(*reported) < RETRY_AFTER);
        let failure = |((model, node), (fence, _)): (&(ModelKey, NodeId), &(Fence, Duration))| ShardFailure {
            model: model.clone(),
            node: *node,
            fence: *fence,
        };
        self.failures.iter().map(failure).collect()
    }
}
