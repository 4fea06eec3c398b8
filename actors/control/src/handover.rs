//! A draining replica's wait for the gateways that hand its conversations over.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{CoordinatorId, HandoverProgress};

/// A replica does not wait for a gateway that has been silent for this long. One in another region learns of a drain within two seconds.
const LEASE: Duration = Duration::from_secs(3);
/// The time in which reports bring the last progress to the leader, and the conversations' new places to all gateways.
const SETTLING: Duration = Duration::from_millis(1500);
/// More than a cluster has at once. Replaced coordinators get new ids.
const MAX_GATEWAYS: usize = 256;

/// The gateways that keep conversations of one replica.
#[derive(Debug, Default)]
pub struct HandoverLeases {
    gateways: BTreeMap<CoordinatorId, Option<Update>>,
    is_closed: bool,
}

#[derive(Clone, Copy, Debug)]
struct Update {
    progress: HandoverProgress,
    received: Duration,
    changed: Duration,
}

impl Update {
    fn is_current(self, now: Duration) -> bool {
        now < self.received + LEASE
    }
}

impl HandoverLeases {
    /// Records that a gateway keeps a conversation of the replica.
    pub fn record_turn(&mut self, gateway: CoordinatorId) {
        if !self.gateways.contains_key(&gateway) {
            if self.gateways.len() >= MAX_GATEWAYS {
                self.gateways.pop_first();
            }
            self.gateways.insert(gateway, None);
        }
    }

    /// Records a gateway's progress.
    pub fn update(&mut self, gateway: CoordinatorId, progress: HandoverProgress, now: Duration) {
        if self.progress(now).is_none() {
            self.gateways.values_mut().for_each(|earlier| *earlier = None);
        }

        self.record_turn(gateway);
        let before = self.gateways.get(&gateway).copied().flatten();
        let changed =
            before.filter(|before| before.progress == progress).map_or(now, |before| before.changed);
        self.gateways.insert(gateway, Some(Update { progress, received: now, changed }));
    }

    /// Returns the progress of all gateways together; `None` unless one of them is handing conversations over.
    pub fn progress(&self, now: Duration) -> Option<HandoverProgress> {
        let updates = || self.gateways.values().flatten();
        let known = |update: &Update| {
            if update.is_current(now) && !self.is_closed { update.progress } else { update.progress.ended() }
        };
        updates()
            .any(|update| update.is_current(now))
            .then(|| updates().map(known).reduce(HandoverProgress::plus))?
    }

    /// Returns whether a drain that began at this time still waits for a gateway.
    pub fn is_awaited(&self, began: Duration, now: Duration) -> bool {
        self.gateways.values().any(|update| match update.filter(|latest| latest.is_current(began)) {
            None => now < began + LEASE,
            Some(update) => {
                (update.progress.pending > 0 && update.is_current(now)) || now < update.changed + SETTLING
            }
        })
    }

    /// Returns whether the replica takes the next turns of its conversations while it drains.
    pub fn takes_turns(&self) -> bool {
        !self.is_closed && !self.gateways.is_empty()
    }

    /// Ends the handover.
    pub const fn close(&mut self) {
        self.is_closed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAYS: [CoordinatorId; 2] = [CoordinatorId(1), CoordinatorId(2)];
    const BEGAN: Duration = Duration::from_secs(100);

    fn after(seconds: u64) -> Duration {
        BEGAN + Duration::from_secs(seconds)
    }

    fn counts(pending: u32, warm: u32, cold: u32) -> HandoverProgress {
        HandoverProgress { pending, warm, cold, ..HandoverProgress::default() }
    }

    #[test]
    fn a_drain_waits_only_for_gateways_that_keep_conversations_and_go_on_reporting() {
        let mut leases = HandoverLeases::default();
        assert!(!leases.is_awaited(BEGAN, BEGAN) && !leases.takes_turns());

        GATEWAYS.into_iter().for_each(|gateway| leases.record_turn(gateway));
        assert_eq!([2, 3].map(|seconds| leases.is_awaited(BEGAN, after(seconds))), [true, false]);

        leases.update(GATEWAYS[0], counts(2, 1, 0), after(2));
        leases.update(GATEWAYS[1], counts(1, 0, 0), after(4));
        assert_eq!(leases.progress(after(4)), Some(counts(3, 1, 0)));
        assert_eq!(leases.progress(after(6)), Some(counts(1, 1, 2)), "the first gateway is lost");
        assert!(leases.is_awaited(BEGAN, after(6)));

        [6, 7].into_iter().for_each(|seconds| leases.update(GATEWAYS[1], counts(0, 1, 0), after(seconds)));
        assert_eq!([7, 8].map(|seconds| leases.is_awaited(BEGAN, after(seconds))), [true, false]);

        leases.close();
        assert!(!leases.takes_turns());
    }

    #[test]
    fn an_earlier_handover_counts_neither_as_progress_nor_as_an_answer() {
        let mut leases = HandoverLeases::default();
        leases.update(GATEWAYS[0], counts(0, 5, 0), Duration::ZERO);
        assert!(leases.progress(BEGAN).is_none() && leases.is_awaited(BEGAN, after(1)));
        leases.update(GATEWAYS[1], counts(1, 0, 0), after(1));
        assert_eq!(leases.progress(after(1)), Some(counts(1, 0, 0)));
    }
}
