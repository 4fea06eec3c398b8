//! Sliding window for rate limits: the usage within the last minute.

use std::collections::VecDeque;
use std::time::Duration;

/// What a window forgets at once.
const SLOT: Duration = Duration::from_millis(250);
/// The slots of a minute.
const SLOTS: u128 = 240;

/// A sliding window of a minute. Each use counts for a minute, and for up to a slot longer.
#[derive(Clone, Debug, Default)]
pub(super) struct Window {
    /// The number of a slot since the origin, and what was used in it.
    slots: VecDeque<(u128, u64)>,
    total: u64,
}

const fn slot(now: Duration) -> u128 {
    now.as_millis() / SLOT.as_millis()
}

impl Window {
    pub(super) fn add(&mut self, amount: u64, now: Duration) {
        if amount == 0 {
            return;
        }

        self.total = self.total.saturating_add(amount);
        match self.slots.back_mut() {
            Some((last, used)) if *last >= slot(now) => *used = used.saturating_add(amount),
            _ => self.slots.push_back((slot(now), amount)),
        }
    }

    /// Adds what is missing to this total.
    pub(super) fn raise_to(&mut self, total: u64, now: Duration) {
        let missing = total.saturating_sub(self.total(now));
        self.add(missing, now);
    }

    /// Returns what was used within the last minute.
    pub(super) fn total(&mut self, now: Duration) -> u64 {
        while let Some((_, used)) = self.slots.pop_front_if(|(old, _)| *old + SLOTS < slot(now)) {
            self.total = self.total.saturating_sub(used);
        }
        self.total
    }

    /// Returns the time until less than `limit` counts; zero if that is so already.
    pub(super) fn free_in(&mut self, limit: u64, now: Duration) -> Duration {
        let mut total = self.total(now);
        for (old, used) in &self.slots {
            if total < limit {
                break;
            }

            total = total.saturating_sub(*used);
            if total < limit {
                let free_at = SLOT * u32::try_from(old + SLOTS + 1).unwrap_or(u32::MAX);
                return free_at.saturating_sub(now);
            }
        }

        // Nothing is ever free under a limit of zero.
        if total < limit { Duration::ZERO } else { SLOT * SLOTS as u32 }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_use_counts_for_a_minute_and_at_most_a_slot_longer(
            uses in prop::collection::vec((0_u64..30_000, 1_u64..100), 1..40)
        ) {
            let mut window = Window::default();
            let mut now = Duration::ZERO;
            let mut all = Vec::new();
            for (pause, amount) in uses {
                now += Duration::from_millis(pause);
                window.add(amount, now);
                all.push((now, amount));

                let since = |age: Duration| -> u64 {
                    all.iter().filter(|(at, _)| *at + age > now).map(|(_, amount)| amount).sum()
                };
                let least = since(SLOT * 240);
                let most = since(SLOT * 241);
                let total = window.total(now);
                prop_assert!((least..=most).contains(&total), "{least} <= {total} <= {most}");

                let free = window.free_in(total.max(1), now);
                prop_assert!(window.clone().total(now + free) < total.max(1));

                if free > Duration::ZERO {
                    prop_assert!(window.clone().total(now + free - Duration::from_millis(1)) >= total.max(1));
                }
            }
        }
    }
}
