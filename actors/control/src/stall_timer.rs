//! Decides when the failed probes of a living engine justify its restart.
//!
//! An idle engine gets about 8,000 probes a day, so one of them will fail for no fault of the engine. Only failures that last for the
//! whole stall limit count.

use std::time::Duration;

/// The most time that counts between two observations. A longer gap means that the node's own process was paused, and saw nothing.
const MAX_GAP: Duration = Duration::from_secs(2);

/// The result of one health check of an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineSign {
    /// It has answered a probe, or has computed something for another request.
    Working,
    /// A probe has failed, or has no answer yet.
    Failing,
    /// It cannot show that it works, because a member of its group is out of contact, or because its node cannot call it.
    Unknown,
}

/// Measures for how long an engine has failed its probes without a break.
#[derive(Clone, Copy, Debug)]
pub struct StallTimer {
    limit: Duration,
    failing_for: Duration,
    /// The time of the last observation, if that was a failure.
    last_failure: Option<Duration>,
}

impl StallTimer {
    /// Returns the timer of an engine that works.
    pub const fn new(limit: Duration) -> Self {
        Self { limit, failing_for: Duration::ZERO, last_failure: None }
    }

    /// Adds an observation. `now` counts from any fixed moment.
    pub fn observe(&mut self, sign: EngineSign, now: Duration) {
        if sign != EngineSign::Failing {
            *self = Self::new(self.limit);
            return;
        }

        let previous = self.last_failure.replace(now).unwrap_or(now);
        self.failing_for += now.saturating_sub(previous).min(MAX_GAP);
    }

    /// Whether the engine has failed for the whole limit.
    pub fn has_expired(&self) -> bool {
        self.last_failure.is_some() && self.failing_for >= self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::EngineSign::{Failing, Unknown, Working};
    use super::*;

    /// Returns the second at which a timer of a minute expires, given one observation in each of these seconds.
    fn expiry(seconds: impl IntoIterator<Item = u64>, sign: impl Fn(u64) -> EngineSign) -> Option<u64> {
        let mut timer = StallTimer::new(Duration::from_secs(60));
        seconds.into_iter().find(|second| {
            timer.observe(sign(*second), Duration::from_secs(*second));
            timer.has_expired()
        })
    }

    #[test]
    fn it_expires_after_the_limit_of_unbroken_failures() {
        assert_eq!(expiry(0..1000, |second| if second < 100 { Working } else { Failing }), Some(160));
    }

    #[test]
    fn one_success_within_each_limit_keeps_the_engine() {
        assert_eq!(expiry(0..1000, |second| if second % 60 == 0 { Working } else { Failing }), None);
    }

    #[test]
    fn a_group_gets_the_whole_limit_after_contact_has_returned() {
        assert_eq!(
            expiry(0..1000, |second| if (30..500).contains(&second) { Unknown } else { Failing }),
            Some(560)
        );
    }

    #[test]
    fn a_pause_of_the_node_is_no_failure_of_its_engine() {
        assert_eq!(expiry([0, 1, 600, 601], |_| Failing), None);
    }
}
