//! The time of each node's last report: soft state of the coordinator that runs failure detection.
//!
//! Times are durations since an origin that the caller chooses once. They never leave the process.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use helixflow_model::NodeId;

use super::{Lease, Leases, health_history::HealthHistory};
use crate::state::ClusterState;

/// The maximum time between two rounds. After a longer one the judge was stalled, and its knowledge may be outdated,
/// so it listens for a whole lease before it judges again.
pub const MAX_ROUND_INTERVAL: Duration = Duration::from_secs(3);

/// The times of a node's reports.
#[derive(Clone, Copy, Debug)]
struct Times {
    /// The last report.
    last: Duration,
    /// The first one since the last gap as long as the lease.
    first: Duration,
}

/// The report times of all nodes.
#[derive(Clone, Debug)]
pub struct ReportTimes {
    lease: Duration,
    started_at: Duration,
    last_round: Duration,
    cut_off_at: Option<Duration>,
    isolated_at: Option<Duration>,
    members: BTreeSet<NodeId>,
    reports: BTreeMap<NodeId, Times>,
    health: HealthHistory,
}

impl ReportTimes {
    /// Begins to record, when this coordinator becomes the judge. Earlier silence does not count.
    pub fn begin(lease: Duration, state: &ClusterState, now: Duration) -> Self {
        let members = state.nodes().keys().copied().collect();
        let mut health = HealthHistory::default();
        health.update(state, now);
        Self {
            lease,
            started_at: now,
            last_round: now,
            cut_off_at: None,
            isolated_at: None,
            members,
            reports: BTreeMap::new(),
            health,
        }
    }

    /// Records that a node reported.
    pub fn record(&mut self, node: NodeId, now: Duration) {
        let times = self.reports.entry(node).or_insert(Times { last: now, first: now });
        if now.saturating_sub(times.last) >= self.lease {
            times.first = now;
        }
        times.last = now;
    }

    /// Records that this coordinator is [cut off](Leases::since_cut_off) in the current round, also in the leases of that round.
    pub const fn record_cut_off(&mut self, leases: &mut Leases) {
        self.cut_off_at = Some(self.last_round);
        leases.since_cut_off = Some(Duration::ZERO);
    }

    /// Records that this coordinator has no quorum in the current round, also in the leases of that round.
    pub const fn record_isolation(&mut self, leases: &mut Leases) {
        self.isolated_at = Some(self.last_round);
        leases.since_isolated = Some(Duration::ZERO);
    }

    /// The leases for a round of judging. A node that joined since the last round counts as if it had just reported.
    /// After a late round, the observation starts again.
    pub fn leases(&mut self, state: &ClusterState, now: Duration) -> Leases {
        if now.saturating_sub(self.last_round) > MAX_ROUND_INTERVAL {
            self.started_at = now;
        }

        self.last_round = now;
        for node in state.nodes().keys() {
            if self.members.insert(*node) {
                self.record(*node, now);
            }
        }

        self.reports.retain(|node, _| state.nodes().contains_key(node));
        self.health.update(state, now);

        let lease = |times: &Times| Lease {
            silent: now.saturating_sub(times.last),
            steady: times.last.saturating_sub(times.first),
        };
        Leases {
            observed_for: now.saturating_sub(self.started_at),
            since_cut_off: self.cut_off_at.map(|at| now.saturating_sub(at)),
            since_isolated: self.isolated_at.map(|at| now.saturating_sub(at)),
            nodes: self.reports.iter().map(|(node, times)| (*node, lease(times))).collect(),
            health: self.health.records(now),
            elsewhere: None,
        }
    }
}
