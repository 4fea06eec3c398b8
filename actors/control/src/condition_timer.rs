//! A condition timer: measures how long a condition has held across readings.

use std::time::Duration;

/// The time between two readings counts for at most this: during a longer gap the condition is unknown.
const LONGEST_GAP: Duration = Duration::from_secs(3);

/// Returns how much of the time between two readings counts.
pub(crate) fn counted_gap(from: Duration, to: Duration) -> Duration {
    to.saturating_sub(from).min(LONGEST_GAP)
}

/// Measures how long a condition has held.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConditionTimer {
    last_reading: Duration,
    /// None until a reading at which the condition holds.
    held_for: Option<Duration>,
}

impl ConditionTimer {
    /// Records that the condition holds at `now`. Returns for how long it has, counted from the first reading at which
    /// it did.
    pub(crate) fn hold(&mut self, now: Duration) -> Duration {
        let gap = counted_gap(self.last_reading, now);
        let held_for = self.held_for.map_or(Duration::ZERO, |held_for| held_for.saturating_add(gap));
        self.held_for = Some(held_for);
        held_for
    }

    /// Starts again from zero.
    pub(crate) const fn reset(&mut self) {
        self.held_for = None;
    }

    /// Returns how long the condition has held so far.
    pub(crate) fn elapsed(&self) -> Duration {
        self.held_for.unwrap_or_default()
    }

    /// Records that there was a reading, whether the condition held or not: the next gap begins here.
    pub(crate) const fn end_reading(&mut self, now: Duration) {
        self.last_reading = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn read(timer: &mut ConditionTimer, holds: bool, now: Duration) -> Duration {
        let held_for = if holds { timer.hold(now) } else { timer.elapsed() };
        timer.end_reading(now);
        held_for
    }

    #[test]
    fn only_readings_at_which_the_condition_holds_count_and_a_gap_counts_for_three_seconds() {
        let mut timer = ConditionTimer::default();
        let readings = [(true, 5, 0), (true, 6, 1), (false, 8, 1), (true, 9, 2), (true, 100, 5)];
        for (holds, now, held_for) in readings {
            assert_eq!(read(&mut timer, holds, at(now)), at(held_for), "at {now} s");
        }

        timer.reset();
        assert_eq!(read(&mut timer, true, at(101)), Duration::ZERO, "starts again");
    }
}
