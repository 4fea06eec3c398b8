//! The history of each node's recorded health, as one failure detector (judge) knows it. Soft state.
//!
//! After a network partition inside a region, two coordinators may judge the same node and receive different reports.
//! If each one considered only silence, they would override each other in every round, and replicas would move each
//! time.

use std::{collections::BTreeMap, time::Duration};

use helixflow_model::{Epoch, NodeId};

use super::HealthRecord;
use crate::state::{ClusterState, NodeHealth};

/// A recovery is forgotten after this time without another one: well above the longest recovery time.
const RECENT: Duration = Duration::from_secs(600);

/// The recorded health of one node.
#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The log index of the last change.
    since: Epoch,
    /// When this judge learned of it.
    changed_at: Duration,
    /// The number of recent recoveries.
    recoveries: u32,
    /// When this judge learned of the last one.
    recovered_at: Duration,
}

/// The recorded health of all nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct HealthHistory(BTreeMap<NodeId, Entry>);

impl HealthHistory {
    /// Takes in the current state; new changes count from now.
    pub(super) fn update(&mut self, state: &ClusterState, now: Duration) {
        self.0.retain(|id, _| state.nodes().contains_key(id));
        for (id, node) in state.nodes() {
            let since = node.health_since;
            let new = Entry { since, changed_at: now, recoveries: 0, recovered_at: now };
            let entry = self.0.entry(*id).or_insert(new);
            if now.saturating_sub(entry.recovered_at) >= RECENT {
                entry.recoveries = 0;
            }

            if entry.since != since {
                entry.since = since;
                entry.changed_at = now;
                if node.health == NodeHealth::Live {
                    entry.recoveries = entry.recoveries.saturating_add(1);
                    entry.recovered_at = now;
                }
            }
        }
    }

    /// The health record of every node.
    pub(super) fn records(&self, now: Duration) -> BTreeMap<NodeId, HealthRecord> {
        let record = |entry: &Entry| HealthRecord {
            unchanged: now.saturating_sub(entry.changed_at),
            recoveries: entry.recoveries,
        };
        self.0.iter().map(|(id, entry)| (*id, record(entry))).collect()
    }
}
