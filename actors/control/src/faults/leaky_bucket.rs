//! A leaky bucket: counts events against a rate.

use std::time::Duration;

/// Events counted against a rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeakyBucket {
    capacity: u64,
    /// The time in which a full bucket empties.
    window: Duration,
    /// The level, in nanoseconds of leaking: whole numbers, so nothing is lost to rounding.
    level: u128,
    updated: Duration,
}

impl LeakyBucket {
    /// Returns an empty bucket, which overflows on more than `capacity` events at once, or on a higher rate than that
    /// over `window` for long.
    pub(super) const fn new(capacity: u64, window: Duration) -> Self {
        Self { capacity, window, level: 0, updated: Duration::ZERO }
    }

    /// Adds events, and returns whether the bucket overflows.
    pub(super) fn add(&mut self, events: u64, now: Duration) -> bool {
        let leaked = now.saturating_sub(self.updated).as_nanos();
        self.updated = self.updated.max(now);

        let per_event = self.window.as_nanos() / u128::from(self.capacity.max(1));
        let full = self.window.as_nanos();
        self.level = self.level.saturating_sub(leaked);

        // Bounded, so that the bucket recovers from any number of events within twice the window.
        self.level = self.level.saturating_add(u128::from(events).saturating_mul(per_event)).min(2 * full);
        events > 0 && self.level > full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_below_the_bound_never_overflows_and_one_above_does() {
        let overflows = |events_a_minute: u64| {
            let mut bucket = LeakyBucket::new(60, Duration::from_secs(3600));
            (0..600).any(|minute| bucket.add(events_a_minute, Duration::from_secs(60 * minute)))
        };
        assert!(!overflows(1));
        assert!(overflows(2));
    }

    #[test]
    fn many_events_at_once_overflow_the_bucket_and_no_number() {
        let mut bucket = LeakyBucket::new(5, Duration::from_secs(3600));
        assert!(!bucket.add(5, Duration::ZERO));
        assert!(bucket.add(1, Duration::ZERO));
        assert!(bucket.add(u64::MAX, Duration::MAX));
    }
}
