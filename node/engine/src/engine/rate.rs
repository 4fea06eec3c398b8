//! The smoothed token rate, in integers.

use std::time::Duration;

/// Busy time of one sample: several steps, so that one long prompt does not look like a stall.
const WINDOW: Duration = Duration::from_millis(250);
/// A new sample has a weight of 1 in this many, so that the rate follows a change within about a second of busy time.
const WEIGHT: u64 = 4;

/// An exponentially weighted moving average of the token rate over busy time, including throttling delays.
#[derive(Debug, Default)]
pub struct TokenRate {
    tokens: u64,
    worked: Duration,
    smoothed: u64,
}

impl TokenRate {
    /// Adds a step.
    pub fn observe(&mut self, tokens: u64, took: Duration) {
        self.tokens += tokens;
        self.worked += took;
        if self.worked < WINDOW {
            return;
        }

        let sample = u128::from(self.tokens) * 1_000_000_000 / self.worked.as_micros().max(1);
        let sample = u64::try_from(sample).unwrap_or(u64::MAX / WEIGHT);
        self.smoothed =
            if self.smoothed == 0 { sample } else { (self.smoothed * (WEIGHT - 1) + sample) / WEIGHT };
        self.tokens = 0;
        self.worked = Duration::ZERO;
    }

    /// Returns the rate in thousandths of a token per second; 0 before the first sample.
    pub fn millitokens_per_second(&self) -> u64 {
        self.smoothed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_a_change_smoothly() {
        let mut rate = TokenRate::default();
        rate.observe(9, Duration::from_millis(100));
        assert_eq!(rate.millitokens_per_second(), 0, "the window is not over");

        rate.observe(21, Duration::from_millis(200));
        assert_eq!(rate.millitokens_per_second(), 100_000);

        rate.observe(50, Duration::from_millis(250));
        assert_eq!(rate.millitokens_per_second(), 125_000);

        (0..60).for_each(|_| rate.observe(50, Duration::from_millis(250)));
        assert!((199_000..=200_000).contains(&rate.millitokens_per_second()));
    }
}
