//! Regional reporting: the coordinators that receive a node's reports, the one that sends digests, and the one that
//! judges the node.
//!
//! A node reports to the coordinators of its region, because they are near and serve near clients. One of them, the
//! regional reporter, sends digests to the other regions. It alone judges the region's nodes: in digests, a network
//! fault between regions would look like a silent node. The reporter is the live coordinator with the lowest id. Each
//! one sends heartbeats to those with higher ids, and takes over after a lease without one from a lower id. A
//! partition inside a region can leave two reporters, which may receive different reports. Then the state refuses
//! duplicate judgements, and health changes become ever rarer.
//!
//! In a cluster of one region there are no digests, and the leader judges: it receives every report and proposes on
//! the shortest path.
//!
//! The reporter's lease is held in memory and not in the log, so it works without a quorum. The nodes of a region without a live
//! reporter are not judged one by one: [`judge_regions`](super::judge_regions) judges the region as a whole.

use std::{collections::BTreeMap, time::Duration};

use helixflow_model::{CoordinatorId, Region};

use crate::state::{ClusterState, Coordinator};

/// The interval of heartbeats and of digests.
pub const DIGEST_INTERVAL: Duration = Duration::from_secs(1);
/// A coordinator that sends no heartbeat for this long is skipped: three missed ones. This is well below a node's
/// lease, so that digests continue before any node counts as silent.
pub const REPORTER_LEASE: Duration = Duration::from_secs(3);

/// The coordinators to which a node of this region reports: those of the region, or all if it has none.
pub fn report_targets<'a>(state: &'a ClusterState, region: &Region) -> Vec<&'a Coordinator> {
    let is_near = |coordinator: &&Coordinator| coordinator.region == *region;
    let all = state.coordinators().values();
    let near: Vec<&Coordinator> = all.clone().filter(is_near).collect();
    if near.is_empty() { all.collect() } else { near }
}

/// Whether there are coordinators in several regions, which exchange digests.
pub fn spans_regions(state: &ClusterState) -> bool {
    let mut regions = state.coordinators().values().map(|coordinator| &coordinator.region);
    let first = regions.next();
    regions.any(|region| Some(region) != first)
}

/// The heartbeats that a coordinator has received from its own region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionPeers {
    /// The time for which it has been listening without a pause; earlier silence does not count.
    pub listening: Duration,
    /// The time since the last heartbeat of each other coordinator.
    pub silent: BTreeMap<CoordinatorId, Duration>,
}

/// Whether coordinator `us` is the regional reporter: no coordinator of its region with a lower id is live. An
/// unregistered coordinator never is.
pub fn is_reporter(state: &ClusterState, us: CoordinatorId, peers: &RegionPeers) -> bool {
    let Some(ours) = state.coordinators().get(&us) else { return false };
    let silence = |id| peers.silent.get(&id).copied().unwrap_or(peers.listening).min(peers.listening);
    let mut lower =
        state.coordinators().range(..us).filter(|(_, coordinator)| coordinator.region == ours.region);
    lower.all(|(id, _)| silence(*id) >= REPORTER_LEASE)
}

/// The nodes that a coordinator judges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthScope<'a> {
    /// The nodes of all regions.
    all: bool,
    /// The nodes of the region whose reporter it is.
    own: Option<&'a Region>,
    /// The nodes of regions without a coordinator, which report to all; given by the state with the other regions.
    orphaned: Option<&'a ClusterState>,
}

impl<'a> HealthScope<'a> {
    /// The scope of coordinator `us`, given whether it is the leader and whether it is its region's reporter.
    pub fn of(state: &'a ClusterState, us: CoordinatorId, leads: bool, reports: bool) -> Self {
        if !spans_regions(state) {
            return Self { all: leads, ..Self::default() };
        }
        let ours = state.coordinators().get(&us).map(|coordinator| &coordinator.region);
        Self { all: false, own: ours.filter(|_| reports), orphaned: leads.then_some(state) }
    }

    /// Whether it judges no nodes.
    pub fn is_empty(&self) -> bool {
        !self.all && self.own.is_none() && self.orphaned.is_none()
    }

    /// Whether it judges the nodes of a region.
    pub fn includes(&self, region: &Region) -> bool {
        let has_no_coordinator =
            |state: &ClusterState| state.coordinators().values().all(|c| c.region != *region);
        self.all || self.own == Some(region) || self.orphaned.is_some_and(has_no_coordinator)
    }
}
