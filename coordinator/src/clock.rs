//! The coordinator's calendar time: that of its machine, unless most coordinators agree on another.
//!
//! Much that cannot be undone goes by the calendar, such as the removal of old backups, records and CAs, and the month of a quota. With
//! three coordinators or more, one wrong clock therefore does not count. Nodes have no say, since time also ends keys and sign-ins.

use std::sync::Arc;

use helixflow_env::WallClock;
use helixflow_policy::problems::{CLOCK_TOLERANCE, agreed_time};
use parking_lot::RwLock;
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct AgreedClock {
    machine: Arc<dyn WallClock>,
    /// The majority's time at a moment of the monotonic clock. It also shows at once that the machine's clock has jumped.
    agreed: RwLock<Option<(Instant, i64)>>,
}

impl AgreedClock {
    pub(crate) const fn new(machine: Arc<dyn WallClock>) -> Self {
        Self { machine, agreed: RwLock::new(None) }
    }

    /// Returns the time by the machine's own clock.
    pub(crate) fn machine_unix_ms(&self) -> i64 {
        self.machine.now_unix_ms()
    }

    /// Compares the machine's clock with the present readings of the other coordinators.
    pub(crate) fn compare(&self, others: impl Iterator<Item = i64>) {
        let readings: Vec<i64> = std::iter::once(self.machine_unix_ms()).chain(others).collect();
        let is_majority = |(_, count): &(i64, usize)| readings.len() >= 3 && 2 * count > readings.len();

        *self.agreed.write() =
            agreed_time(&readings).filter(is_majority).map(|(time, _)| (Instant::now(), time));
    }
}

impl WallClock for AgreedClock {
    fn now_unix_ms(&self) -> i64 {
        let own = self.machine_unix_ms();
        let Some((at, then)) = *self.agreed.read() else { return own };

        let agreed = then.saturating_add(at.elapsed().as_millis() as i64);
        if u128::from(own.abs_diff(agreed)) > CLOCK_TOLERANCE.as_millis() { agreed } else { own }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

    use super::*;

    const NOW: i64 = 1_800_000_000_000;
    const SIX_HOURS: i64 = 6 * 3_600_000;

    #[derive(Debug)]
    struct MachineClock(AtomicI64);

    impl WallClock for MachineClock {
        fn now_unix_ms(&self) -> i64 {
            self.0.load(Relaxed)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_jumps_counts_only_if_the_others_follow() {
        let machine = Arc::new(MachineClock(NOW.into()));
        let clock = AgreedClock::new(Arc::clone(&machine) as _);
        clock.compare([NOW, NOW].into_iter());

        machine.0.store(NOW + SIX_HOURS, Relaxed);
        assert_eq!(clock.now_unix_ms(), NOW, "before the next comparison");

        clock.compare([NOW, NOW].into_iter());
        assert_eq!(clock.now_unix_ms(), NOW, "against two others");

        clock.compare([NOW, NOW + SIX_HOURS].into_iter());
        assert_eq!(clock.now_unix_ms(), NOW + SIX_HOURS, "with one of them");
    }

    #[tokio::test(start_paused = true)]
    async fn one_other_coordinator_overrules_nobody() {
        let clock = AgreedClock::new(Arc::new(MachineClock(NOW.into())));
        clock.compare([NOW + SIX_HOURS].into_iter());

        assert_eq!(clock.now_unix_ms(), NOW);
    }
}
