//! Leases: the time since each node's last report.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use helixflow_model::NodeId;

use crate::state::ClusterState;

/// The default time without a report after which a node is lost, if the judge itself has been listening for as long.
///
/// Ten reports at the slowest rate of one a second: a busy machine misses several in a row, a dead one all of them.
/// Streams do not wait for it, because gateways retry on another replica when a call fails.
pub const NODE_LEASE: Duration = Duration::from_secs(10);

/// Whether a coordinator is isolated, given the time since its last contact with a quorum. The limit is half a lease, so that a
/// judge knows of its isolation before the lease of any node ends because of it.
pub fn is_isolated(quorum_age: Option<Duration>, lease: Duration) -> bool {
    quorum_age.is_none_or(|age| age >= lease / 2)
}

/// The reports of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The time since its last report.
    pub silent: Duration,
    /// The time, up to its last report, for which it has reported without a gap as long as the lease.
    pub steady: Duration,
}

/// The recorded health of a node, as this judge knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthRecord {
    /// The time since the judge learned of the current health.
    pub unchanged: Duration,
    /// The number of recent recoveries.
    pub recoveries: u32,
}

/// The leases of every node at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leases {
    /// How long this coordinator has observed the nodes without a pause. Silence from before does not count.
    pub observed_for: Duration,
    /// The time since this coordinator was last cut off, that is, [isolated](is_isolated) while [many nodes were silent](super::are_many_silent).
    /// `None` if it has not been since it began to judge.
    pub since_cut_off: Option<Duration>,
    /// The time since this coordinator was last [isolated](is_isolated), whatever the nodes did. `None` if it has not been.
    pub since_isolated: Option<Duration>,
    /// The nodes that have reported; an absent one has been silent for all of `observed_for`.
    pub nodes: BTreeMap<NodeId, Lease>,
    /// The silence of the nodes as other coordinators know it, once the judge has asked them; a node that nobody could tell of is absent.
    /// `None` if it has no reason to ask, or if there are no others.
    pub elsewhere: Option<BTreeMap<NodeId, Duration>>,
    /// The recorded health of the nodes; that of an absent one has not changed for all of `observed_for`.
    pub health: BTreeMap<NodeId, HealthRecord>,
}

impl Leases {
    /// The time for which a node has been silent, as far as this judge knows.
    pub fn silence(&self, node: NodeId) -> Duration {
        self.nodes.get(&node).map_or(self.observed_for, |lease| lease.silent)
    }

    /// Returns the time for which each lost node has been silent while this judge has heard another one, and has had a quorum. Silence
    /// from any other time may have been its own.
    pub fn witnessed_silences(&self, state: &ClusterState, lease: Duration) -> BTreeMap<NodeId, Duration> {
        let heard = self.nodes.values().filter(|node| node.silent < lease);
        let hearing_for = heard.map(|node| node.steady).max().unwrap_or_default();
        let witnessed = hearing_for.min(self.since_isolated.unwrap_or(Duration::MAX));

        let lost = state.nodes().iter().filter(|(_, node)| state.is_lost(node));
        lost.map(|(id, _)| (*id, self.silence(*id).min(witnessed))).collect()
    }

    /// The recorded health of a node.
    pub(super) fn health_of(&self, node: NodeId) -> HealthRecord {
        self.health
            .get(&node)
            .copied()
            .unwrap_or(HealthRecord { unchanged: self.observed_for, recoveries: 0 })
    }

    /// The nodes that reported within `lease`, on which replicas may be placed.
    pub fn live(&self, lease: Duration) -> BTreeSet<NodeId> {
        self.nodes.iter().filter(|(_, node)| node.silent < lease).map(|(node, _)| *node).collect()
    }
}
