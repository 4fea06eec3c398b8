//! Leader placement: selects the successor to which a leader should transfer its leadership.
//!
//! Leadership moves only to a voter in a strictly more preferred region, so it never moves back and forth between two
//! regions. If a fault reverts a transfer, the next attempt follows after a pause.

use std::{collections::BTreeMap, time::Duration};

use helixflow_model::CoordinatorId;

use crate::state::ClusterState;

/// The minimum time between two transfers, and between an election and a transfer. An election interrupts writes for
/// a second, and an unstable region must not cause more than two a minute.
pub const TRANSFER_INTERVAL: Duration = Duration::from_secs(30);
/// The same for a leader in a region that is being evacuated.
const EVACUATION_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of log entries that a successor may lag behind: what a busy log appends within a round trip. It
/// receives them before it takes over.
pub const MAX_LAG: u64 = 1_000;
/// A voter that has not answered for this long may be down: several heartbeats with any usual timings.
pub const MAX_SILENCE: Duration = Duration::from_secs(2);

/// Another voter, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterView {
    /// The number of the leader's log entries that it has not acknowledged.
    pub lag: u64,
    /// The time since its last answer; `None` if it never answered.
    pub silent: Option<Duration>,
}

/// The group, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupView {
    /// The leader itself.
    pub leader: CoordinatorId,
    /// The time since it was elected, or since its last attempt to transfer its leadership.
    pub since_change: Duration,
    /// The other voters.
    pub voters: BTreeMap<CoordinatorId, VoterView>,
}

/// Returns the voter that should lead instead, according to the regions that are preferred or evacuated; `None` if the leader should stay,
/// or if it is too early.
///
/// The successor is in a strictly more preferred region, answers, and has almost the whole log. Among several, the
/// most preferred region wins, then the smallest lag.
pub fn successor(state: &ClusterState, group: &GroupView) -> Option<CoordinatorId> {
    let current = rank(state, group.leader)?;
    let interval = if current.is_leaving { EVACUATION_INTERVAL } else { TRANSFER_INTERVAL };
    if group.since_change < interval {
        return None;
    }

    let is_eligible = |(_, view): &(&CoordinatorId, &VoterView)| {
        view.lag <= MAX_LAG && view.silent.is_some_and(|silent| silent < MAX_SILENCE)
    };
    let ranked = |(id, view): (&CoordinatorId, &VoterView)| Some((rank(state, *id)?, view.lag, *id));
    let better =
        group.voters.iter().filter(is_eligible).filter_map(ranked).filter(|(rank, ..)| *rank < current);
    better.min().map(|(.., id)| id)
}

/// The order in which coordinators are to lead, the first one best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether its region is being evacuated, or counts as lost.
    is_leaving: bool,
    /// The position of its region among the preferred ones. All other regions come last, with equal rank.
    preference: usize,
}

fn rank(state: &ClusterState, id: CoordinatorId) -> Option<Rank> {
    let region = &state.coordinators().get(&id)?.region;
    let regions = state.leader_regions();
    let preference = regions.iter().position(|preferred| preferred == region).unwrap_or(regions.len());
    let is_leaving = !state.region(region).status.scheduling().keeps_shards();
    Some(Rank { is_leaving, preference })
}
