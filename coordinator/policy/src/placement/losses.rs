//! Backoff for flapping nodes: other nodes get replicas first, for a time that grows with each loss.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{Epoch, NodeId};

use crate::state::{ClusterState, NodeHealth};

/// How long a node is avoided after its second loss. Each further loss doubles it.
const AVOIDED: Duration = Duration::from_secs(60);
/// The longest time, after which its earlier losses are forgotten too.
const MEMORY: Duration = Duration::from_secs(3600);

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
        self.0.retain(|_, losses| now.saturating_sub(losses.at) < MEMORY);
        for (id, node) in state.nodes().iter().filter(|(_, node)| node.health == NodeHealth::Lost) {
            let count = match self.0.get(id) {
                Some(known) if known.epoch == node.health_since => continue,
                known => known.map_or(1, |known| known.count.saturating_add(1)),
            };
            self.0.insert(*id, Losses { count, epoch: node.health_since, at: now });
        }
    }

    /// Returns the nodes to avoid.
    pub fn unsteady(&self, now: Duration) -> BTreeSet<NodeId> {
        let is_avoided = |losses: &Losses| {
            let doublings = losses.count.checked_sub(2)?;
            let time = AVOIDED.saturating_mul(1_u32.checked_shl(doublings).unwrap_or(u32::MAX)).min(MEMORY);
            (now.saturating_sub(losses.at) < time).then_some(())
        };
        self.0.iter().filter_map(|(id, losses)| is_avoided(losses).map(|()| *id)).collect()
    }
}
