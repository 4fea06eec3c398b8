//! Peer liveness: the last heartbeat of each other coordinator in the region, and the last digest of each other region. Used
//! to choose the regional reporter and to detect region failures.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{CoordinatorId, Region};
use helixflow_policy::failover::{REPORTER_LEASE, RegionContact, RegionPeers};
use helixflow_policy::state::ClusterState;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A coordinator whose rounds come later than this was stalled and may have missed heartbeats: it starts over.
const MAX_ROUND_INTERVAL: Duration = REPORTER_LEASE;

/// The heartbeats of the region's coordinators. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct PeerLiveness(Arc<Mutex<Heartbeats>>);

#[derive(Default)]
struct Heartbeats {
    started: Option<Instant>,
    last_round: Option<Instant>,
    /// The last heartbeat of each peer within the lease. Only coordinators in the state are recorded.
    last: BTreeMap<CoordinatorId, Instant>,
    /// The digests of each other region.
    digests: BTreeMap<Region, Digests>,
}

/// When the digests of a region arrived.
struct Digests {
    /// The first one since the last gap.
    first: Instant,
    last: Instant,
}

impl PeerLiveness {
    /// Starts to observe: earlier silence does not count.
    pub(super) fn start(&self, now: Instant) {
        let mut heartbeats = self.0.lock();
        heartbeats.started = Some(now);
        heartbeats.last_round = Some(now);
    }

    /// Records a heartbeat.
    pub(super) fn record(&self, id: CoordinatorId, now: Instant) {
        self.0.lock().last.insert(id, now);
    }

    /// Records a digest of another region.
    pub(super) fn record_digest(&self, region: Region, now: Instant) {
        let mut heartbeats = self.0.lock();
        let digests = heartbeats.digests.entry(region).or_insert(Digests { first: now, last: now });
        if now.saturating_duration_since(digests.last) >= REPORTER_LEASE {
            digests.first = now;
        }
        digests.last = now;
    }

    /// Returns the contact with each region, for a leader in region `own` that has led for this time. After a stall of this process nothing
    /// is known of the others: its own silence is no sign of theirs.
    pub(crate) fn regions(
        &self,
        state: &ClusterState,
        own: &Region,
        led_for: Duration,
        now: Instant,
    ) -> BTreeMap<Region, RegionContact> {
        let mut heartbeats = self.0.lock();
        let last_round = heartbeats.last_round;
        let is_stalled = last_round.is_none_or(|at| now.saturating_duration_since(at) > MAX_ROUND_INTERVAL);
        let started = heartbeats.started.filter(|_| !is_stalled);
        let with_coordinators: BTreeSet<&Region> =
            state.coordinators().values().map(|coordinator| &coordinator.region).collect();
        heartbeats.digests.retain(|region, _| with_coordinators.contains(region));

        let mut contact = |region: &Region| {
            if region == own || !with_coordinators.contains(region) {
                // This leader hears its own nodes, and those of regions without coordinators.
                return Some(RegionContact { silent: Duration::ZERO, steady: led_for });
            }

            let started = started?;
            let digests =
                heartbeats.digests.entry(region.clone()).or_insert(Digests { first: now, last: now });
            let silent = now.saturating_duration_since(digests.last);
            let steady = digests.last.saturating_duration_since(digests.first);
            Some(RegionContact {
                silent: silent.min(now.saturating_duration_since(started)),
                steady: if silent < REPORTER_LEASE { steady } else { Duration::ZERO },
            })
        };

        let unhealthy = state.unhealthy_regions().map(|(region, _)| region);
        let regions: BTreeSet<&Region> = unhealthy.chain(with_coordinators.iter().copied()).collect();
        regions.into_iter().filter_map(|region| Some((region.clone(), contact(region)?))).collect()
    }

    /// Returns how long each peer has been silent, for the round that begins now.
    pub(super) fn snapshot(&self, now: Instant) -> RegionPeers {
        let mut heartbeats = self.0.lock();
        let previous = heartbeats.last_round.replace(now).unwrap_or(now);
        if now.saturating_duration_since(previous) > MAX_ROUND_INTERVAL {
            heartbeats.started = Some(now);
        }

        // A peer that was silent for longer counts like one that never sent a heartbeat, and may have left the cluster.
        heartbeats.last.retain(|_, at| now.saturating_duration_since(*at) < REPORTER_LEASE);

        let silent = heartbeats.last.iter().map(|(id, at)| (*id, now.saturating_duration_since(*at)));
        let started = heartbeats.started.unwrap_or(now);
        RegionPeers { listening: now.saturating_duration_since(started), silent: silent.collect() }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{ClusterId, Incarnation};
    use helixflow_policy::state::{Command, Coordinator, FEATURE_LEVEL};

    use super::*;

    fn after(started: Instant, seconds: u64) -> Instant {
        started + Duration::from_secs(seconds)
    }

    #[tokio::test]
    async fn a_late_round_starts_the_observation_over() {
        let liveness = PeerLiveness::default();
        let started = Instant::now();
        liveness.start(started);
        liveness.record(CoordinatorId(1), started);

        let peers = liveness.snapshot(after(started, 2));
        assert_eq!(peers.listening, Duration::from_secs(2));
        assert_eq!(peers.silent[&CoordinatorId(1)], Duration::from_secs(2));
        assert_eq!(liveness.snapshot(after(started, 4)).listening, Duration::from_secs(4));
        assert_eq!(liveness.snapshot(after(started, 8)).listening, Duration::ZERO);
    }

    #[tokio::test]
    async fn a_region_is_silent_from_its_last_digest_on_and_unknown_after_a_stall() {
        let state = state_with_regions(&["eu-1", "us-1"]);
        let liveness = PeerLiveness::default();
        let started = Instant::now();
        let contact = |seconds: u64, name: &str| {
            let led_for = Duration::from_secs(seconds);
            let known = liveness.regions(&state, &region("eu-1"), led_for, after(started, seconds));
            known.get(&region(name)).map(|contact| (contact.silent.as_secs(), contact.steady.as_secs()))
        };

        assert_eq!(
            (contact(4, "eu-1"), contact(4, "us-1")),
            (Some((0, 4)), None),
            "no digests are exchanged yet"
        );

        liveness.start(started);
        for second in 1..=4 {
            liveness.record_digest(region("us-1"), after(started, second));
            liveness.snapshot(after(started, second));
        }

        assert_eq!((contact(4, "eu-1"), contact(4, "us-1")), (Some((0, 4)), Some((0, 3))));
        assert_eq!(contact(8, "us-1"), None, "this process was stalled");

        liveness.snapshot(after(started, 6));
        liveness.snapshot(after(started, 9));
        assert_eq!(contact(9, "us-1"), Some((5, 0)), "earlier digests do not count any more");
    }

    fn region(name: &str) -> Region {
        Region::new(name).expect("a valid name")
    }

    fn state_with_regions(names: &[&str]) -> ClusterState {
        let cluster = ClusterId::new("alpha").expect("a valid name");
        let bootstrap = Command::Bootstrap { cluster, incarnation: Incarnation(1) };
        let register = |(id, name): (u64, &&str)| {
            let address = format!("127.0.0.1:{id}");
            let grpc = address.clone();
            let raft = address;
            let coordinator = Coordinator { region: region(name), grpc, raft, level: FEATURE_LEVEL };
            Command::RegisterCoordinator { id: CoordinatorId(id), coordinator }
        };

        let mut state = ClusterState::default();
        for command in std::iter::once(bootstrap).chain((1..).zip(names).map(register)) {
            state.apply(state.epoch().0 + 1, command);
        }

        state
    }

    #[tokio::test]
    async fn a_peer_that_was_silent_for_a_lease_is_removed() {
        let liveness = PeerLiveness::default();
        let started = Instant::now();
        liveness.record(CoordinatorId(1), started);
        liveness.record(CoordinatorId(2), started + REPORTER_LEASE / 2);

        let peers = liveness.snapshot(started + REPORTER_LEASE);
        assert_eq!(peers.silent.into_keys().collect::<Vec<_>>(), [CoordinatorId(2)]);
        assert_eq!(liveness.0.lock().last.len(), 1);
    }
}
