//! Backoff for flapping nodes: other nodes get replicas first, for a time that grows with each loss.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{Backoff, Epoch, NodeId};

use crate::state::{ClusterState, NodeHealth};

/// The time for which a node is avoided from its second loss on. After the longest time, its earlier losses are forgotten too.
const AVOIDED: Backoff = Backoff { first: Duration::from_secs(60), longest: Duration::from_secs(3600) };

/// The losses of a node.
#[derive(Clone, Copy, Debug)]
struct Losses {
    count: u32,
    /// The log index of the last one.
    epoch: Epoch,
    /// When that was noticed.
    at: Duration,
}

/// The recent losses of nodes: soft state of the leader.
#[derive(Clone, Debug, Default)]
pub struct LossLog(BTreeMap<NodeId, Losses>);

impl LossLog {
    /// Records the nodes that are lost; `now` counts from an origin that the caller chooses once.
    pub fn record(&mut self, state: &ClusterState, now: Duration) {
        self.0.retain(|_, losses| now.saturating_sub(losses.at) < AVOIDED.longest);
        for (id, node) in state.nodes().iter().filter(|(_, node)| node.health == NodeHealth::Lost) {
            let count = match self.0.get(id) {
                Some(known) if known.epoch == node.health_since => continue,
                known => known.map_or(1, |losses| losses.count.saturating_add(1)),
            };
            self.0.insert(*id, Losses { count, epoch: node.health_since, at: now });
        }
    }

    /// Returns the nodes to avoid.
    pub fn unsteady(&self, now: Duration) -> BTreeSet<NodeId> {
        let is_avoided = |losses: &Losses| {
            losses.count > 1 && now.saturating_sub(losses.at) < AVOIDED.pause(losses.count - 1)
        };
        self.0.iter().filter(|(_, losses)| is_avoided(losses)).map(|(id, _)| *id).collect()
    }
}
