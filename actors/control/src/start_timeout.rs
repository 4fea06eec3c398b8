//! The startup timeout of an attached engine. A large model loads and compiles for an unknown time, so only a start without progress
//! times out soon.

use std::time::Duration;

/// The longest start that makes progress. An engine may also log while it hangs.
const MAX_START_TIME: Duration = Duration::from_hours(6);

/// The timeout of one start. Times count from its beginning.
#[derive(Clone, Copy, Debug)]
pub struct StartTimeout {
    hard_limit: Option<Duration>,
    stall_limit: Duration,
    last_progress: Duration,
}

/// The limit that a start has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartLimit {
    /// The configured hard limit, or the ceiling.
    Total(Duration),
    /// The time without progress.
    Stall(Duration),
}

impl StartTimeout {
    /// Returns the timeout of a new start. A hard limit replaces both the stall limit and the ceiling.
    pub const fn new(hard_limit: Option<Duration>, stall_limit: Duration) -> Self {
        Self { hard_limit, stall_limit, last_progress: Duration::ZERO }
    }

    /// Returns the longest time that a start with this hard limit may take.
    pub fn ceiling(hard_limit: Option<Duration>) -> Duration {
        hard_limit.unwrap_or(MAX_START_TIME)
    }

    /// Records that the engine has made progress.
    pub const fn record_progress(&mut self, now: Duration) {
        self.last_progress = now;
    }

    /// Returns the time at which the start fails unless it makes progress, and the limit that ends it then.
    pub fn deadline(&self) -> (Duration, StartLimit) {
        let stalled_at = self.last_progress.saturating_add(self.stall_limit);
        match self.hard_limit {
            None if stalled_at < MAX_START_TIME => (stalled_at, StartLimit::Stall(self.stall_limit)),
            limit => {
                let limit = Self::ceiling(limit);
                (limit, StartLimit::Total(limit))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALL: Duration = Duration::from_mins(15);

    #[test]
    fn progress_extends_a_start_up_to_the_ceiling() {
        let mut timeout = StartTimeout::new(None, STALL);
        assert_eq!(timeout.deadline(), (STALL, StartLimit::Stall(STALL)));
        timeout.record_progress(Duration::from_hours(2));
        assert_eq!(timeout.deadline(), (Duration::from_hours(2) + STALL, StartLimit::Stall(STALL)));
        timeout.record_progress(MAX_START_TIME);
        assert_eq!(timeout.deadline(), (MAX_START_TIME, StartLimit::Total(MAX_START_TIME)));
    }

    #[test]
    fn a_hard_limit_holds_with_and_without_progress() {
        for limit in [Duration::from_secs(5), Duration::from_hours(12)] {
            let mut timeout = StartTimeout::new(Some(limit), STALL);
            assert_eq!(timeout.deadline(), (limit, StartLimit::Total(limit)));
            timeout.record_progress(limit / 2);
            assert_eq!(timeout.deadline(), (limit, StartLimit::Total(limit)));
        }
    }
}
