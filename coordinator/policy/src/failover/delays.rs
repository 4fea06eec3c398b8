//! Stream idle timeout: how long a node may send nothing on a stream before it counts as silent.

use std::time::Duration;

use helixflow_model::HEARTBEAT_INTERVAL;

/// The limit for a node whose messages are never late. Busy machines delay messages by some tenths of a second.
const MIN_LIMIT: Duration = Duration::from_secs(1);
/// The highest limit.
const MAX_LIMIT: Duration = Duration::from_secs(10);
/// The limit grows by this multiple of the longest delay.
const DELAY_FACTOR: u32 = 3;
/// A delay counts half after this time.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// The longest delay of a node's messages lately. Times are counted from any fixed moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delays {
    longest: Duration,
    at: Duration,
}

impl Delays {
    /// Records a message that came after this pause.
    pub fn record(&mut self, pause: Duration, now: Duration) {
        let delay = pause.saturating_sub(HEARTBEAT_INTERVAL);
        if delay >= self.longest(now) {
            *self = Self { longest: delay, at: now };
        }
    }

    /// The pause after which the node counts as silent.
    pub fn silence_limit(&self, now: Duration) -> Duration {
        (MIN_LIMIT + self.longest(now).saturating_mul(DELAY_FACTOR)).min(MAX_LIMIT)
    }

    fn longest(&self, now: Duration) -> Duration {
        let half_lives = now.saturating_sub(self.at).as_secs() / HALF_LIFE.as_secs();
        self.longest / 2_u32.saturating_pow(u32::try_from(half_lives).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_was_late_gets_more_time_for_a_while() {
        let seconds = Duration::from_secs;
        let mut delays = Delays::default();
        delays.record(HEARTBEAT_INTERVAL, seconds(1));
        assert_eq!(delays.silence_limit(seconds(1)), MIN_LIMIT);

        delays.record(HEARTBEAT_INTERVAL + seconds(1), seconds(2));
        delays.record(HEARTBEAT_INTERVAL, seconds(3));
        let limits = [3, 12, 22, 1000].map(|at| delays.silence_limit(seconds(at)).as_millis());
        assert_eq!(limits, [4000, 2500, 1750, 1000]);

        delays.record(seconds(60), seconds(1001));
        assert_eq!(delays.silence_limit(seconds(1001)), MAX_LIMIT);
    }
}
