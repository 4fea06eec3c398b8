//! Gaps in a model's service: whether a request that finds no replica should wait for one.
//!
//! For example, the only replica's machine is cut off. For two minutes, new requests are held, since the engine is probably warm and about
//! to return. Then the machine turns out to have rebooted, and its engine starts in half an hour. Now requests are refused at once, and are
//! told the time that is left. In the last half minute of that start they are held again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{ModelId, NodeId, Region, ReplicaId, ShardPhase};

use super::availability::ReplicaAvailability;
use super::{RoutingTable, TimedReport};
use crate::state::{ClusterState, Replica};

/// The longest time for which a request is held in a gap. A running stream waits as long for another replica.
pub const GAP_WAIT: Duration = Duration::from_secs(30);
/// A replica that has been away for longer is not expected within the wait of a request. A switch reboots in less.
const SHORT_GAP: Duration = Duration::from_mins(2);

/// A start may take a quarter and this much longer than the last one. After that, something is wrong with it.
const START_SLACK: Duration = Duration::from_secs(5);

/// A cautious estimate of the time in which another replica computes one token of a prompt.
const PREFILL_TIME_PER_TOKEN: Duration = Duration::from_micros(250);
/// The least and the most time for which a stream waits for its node's restart. No restart is quicker than the first.
const RESTART_WAITS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// Returns how long a stream with this many tokens waits for its own engine after its node has closed the connection.
///
/// A dead machine is silent, so a closed connection means that only the node's process has ended. Its successor adopts the engine with its
/// cache. The stream waits no longer than it would take another replica to compute the tokens again.
pub fn restart_wait(tokens: u32) -> Duration {
    let (least, most) = RESTART_WAITS;
    let prefill_time = PREFILL_TIME_PER_TOKEN * tokens;

    if prefill_time < least { Duration::ZERO } else { prefill_time.min(most) }
}

/// When a replica is expected to take requests again, the earliest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    /// At any moment, so a request waits.
    Soon,
    /// When its start has ended, in about this time.
    After(Duration),
}

/// Why a replica that may return takes no requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Absence {
    Silent,
    Starting,
}

impl Absence {
    pub(super) const fn of(availability: &ReplicaAvailability<'_>) -> Option<Self> {
        match availability {
            ReplicaAvailability::Unavailable => Some(Self::Silent),
            ReplicaAvailability::Loading => Some(Self::Starting),
            _ => None,
        }
    }
}

/// A replica that takes no requests now, and is expected to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AwaitedReplica {
    version: String,
    region: Region,
    outlook: Outlook,
}

/// A gateway's memory of the replicas that have served.
#[derive(Debug, Default)]
pub struct GapMemory {
    last_ready: BTreeMap<ReplicaId, LastReady>,
}

/// A replica's last report as ready.
#[derive(Clone, Copy, Debug)]
struct LastReady {
    at: Duration,
    /// The time that its start had taken, which a restarted node no longer knows.
    start_time: Option<Duration>,
}

impl GapMemory {
    /// Adds the awaited replicas to a new table. `now` counts from any fixed moment.
    pub fn apply(
        &mut self,
        table: &mut RoutingTable,
        state: &ClusterState,
        reports: &BTreeMap<NodeId, TimedReport>,
        now: Duration,
    ) {
        self.last_ready.retain(|_, last| now.saturating_sub(last.at) < SHORT_GAP);

        let mut ready = BTreeSet::new();
        for candidate in table.candidates() {
            ready.insert(candidate.fence.replica);

            let at = now.saturating_sub(candidate.age);
            let start_time = candidate.shard().and_then(|shard| shard.start_time);
            self.last_ready.insert(candidate.fence.replica, LastReady { at, start_time });
        }

        for (id, absence) in table.absent.iter().filter(|(id, _)| !ready.contains(id)) {
            let Some(replica) = state.replicas().get(id) else { continue };

            let last_ready = self.last_ready.get(id).copied();
            let outlook = match absence {
                Absence::Silent => last_ready.map(|_| Outlook::Soon),
                Absence::Starting => start_outlook(state, reports, *id, replica, last_ready),
            };

            let head = replica.head().and_then(|head| state.nodes().get(&head));
            let Some((outlook, head)) = outlook.zip(head) else { continue };

            let version = replica.model.version.clone();
            let awaited = AwaitedReplica { version, region: head.region.clone(), outlook };
            table.awaited.entry(replica.model.id.clone()).or_default().push(awaited);
        }
    }
}

/// Returns the outlook of a starting replica. A model's first start has none, since nobody knows how long it takes.
fn start_outlook(
    state: &ClusterState,
    reports: &BTreeMap<NodeId, TimedReport>,
    id: ReplicaId,
    replica: &Replica,
    last_ready: Option<LastReady>,
) -> Option<Outlook> {
    let report = replica.head().and_then(|head| reports.get(&head));
    let shard = report.and_then(|timed| timed.report.replicas.iter().find(|shard| shard.fence.replica == id));

    let elapsed = shard.and_then(|shard| match shard.phase {
        ShardPhase::Fetching => Some(Duration::ZERO),
        _ => shard.loading_for,
    });

    // The log has only the starts of a minute or more.
    let own_start = shard.and_then(|shard| shard.start_time).or(last_ready.and_then(|last| last.start_time));
    let expected = state.problem_log().start_time(&replica.model.id).or(own_start);
    let Some((expected, elapsed)) = expected.zip(elapsed) else {
        return last_ready.map(|_| Outlook::Soon);
    };

    let left = expected.saturating_sub(elapsed);
    if left > GAP_WAIT {
        return Some(Outlook::After(left));
    }

    // A replica that has not begun to load may be downloading for hours, unless it has just served.
    let is_under_way = last_ready.is_some() || !elapsed.is_zero();
    let is_on_time = elapsed < expected + expected / 4 + START_SLACK;
    (is_under_way && is_on_time).then_some(Outlook::Soon)
}

impl RoutingTable {
    /// Returns when the first of a model's absent replicas is expected, of one version or any, and within the permitted regions.
    pub fn outlook(
        &self,
        model: &ModelId,
        version: Option<&str>,
        permitted: Option<&BTreeSet<Region>>,
    ) -> Option<Outlook> {
        let could_answer = |awaited: &&AwaitedReplica| {
            version.is_none_or(|version| version == awaited.version)
                && permitted.is_none_or(|regions| regions.contains(&awaited.region))
        };

        self.awaited.get(model)?.iter().filter(could_answer).map(|awaited| awaited.outlook).min()
    }

    /// Whether a replica that could serve the request was lately reported as ready, and so is worth asking again.
    pub fn has_recent_replica(
        &self,
        model: &ModelId,
        version: Option<&str>,
        permitted: Option<&BTreeSet<Region>>,
    ) -> bool {
        let versions = self.versions(model).unwrap_or_default().iter();
        let versions = versions.filter(|known| version.is_none_or(|version| version == known.name));

        let mut recent =
            versions.flat_map(|known| &known.ready).filter(|candidate| candidate.age < SHORT_GAP);
        recent.any(|candidate| permitted.is_none_or(|regions| regions.contains(candidate.region())))
    }
}
