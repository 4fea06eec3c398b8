//! The read history of a GPU: recent read attempts, and what missing readings imply for the GPU and its driver.
//!
//! Each missing reading lowers the weight of its GPU, and several of the last ones fence it. Where no GPU can be
//! read the driver is suspect, and each GPU is judged by whether its shards still compute.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How long a reading may take. A healthy one takes milliseconds, and this is two intervals of an active GPU, so a
/// blocked call is noticed within them.
pub const READING_DEADLINE: Duration = Duration::from_millis(200);

/// The number of attempts that are remembered …
const ATTEMPTS: u32 = 10;

/// … of which so many fence the GPU, if their readings are missing by its fault.
const FENCING_ATTEMPTS: u32 = 4;

/// The weight lost with each remembered attempt that brought no reading, and the least weight, permille.
const LOST_WEIGHT: u16 = 150;
const LEAST_WEIGHT: u16 = 100;

/// After this time without a reading a GPU counts as hot: its die can heat up by ten degrees meanwhile.
const BLIND_AFTER: Duration = Duration::from_secs(3);

/// The state of a GPU's driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriverState {
    /// It reads at least one GPU.
    #[default]
    Healthy,
    /// It can read none of its GPUs.
    Suspect {
        /// Whether the shards of this GPU still compute, or there are none: then nothing speaks against the GPU.
        progressing: bool,
    },
    /// The reading waits while it sets this GPU's clock for us, or serves an engine.
    Busy,
}

impl DriverState {
    /// Returns whether a missing reading is the driver's fault and not the GPU's.
    pub(super) const fn is_at_fault(self) -> bool {
        matches!(self, Self::Suspect { progressing: true } | Self::Busy)
    }
}

/// The last attempts to read one GPU.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadHistory {
    /// A bit for each attempt that brought no reading, the last attempt in the lowest bit.
    missing: u32,
    /// The same for those that were the GPU's fault.
    failed: u32,
    /// When a reading last succeeded, or was missing without the GPU's fault. At first the time of the first attempt.
    last_seen: Option<Duration>,
}

impl ReadHistory {
    /// Records an attempt to read the GPU.
    pub(super) fn record(&mut self, succeeded: bool, driver: DriverState, now: Duration) {
        const MASK: u32 = (1 << ATTEMPTS) - 1;
        self.missing = ((self.missing << 1) | u32::from(!succeeded)) & MASK;
        self.failed = ((self.failed << 1) | u32::from(!succeeded && !driver.is_at_fault())) & MASK;
        if succeeded || driver.is_at_fault() || self.last_seen.is_none() {
            self.last_seen = Some(now);
        }
    }

    /// Returns the GPU's weight in routing, permille.
    pub(super) fn weight(&self) -> u16 {
        // At most ten.
        let missing = self.missing.count_ones() as u16;
        (1000 - (LOST_WEIGHT * missing).min(1000)).max(LEAST_WEIGHT)
    }

    /// Returns whether too many of the last readings are missing.
    pub(super) const fn is_fenced(&self) -> bool {
        self.failed.count_ones() >= FENCING_ATTEMPTS
    }

    /// Returns whether readings have been missing for so long that the GPU counts as hot.
    pub(super) fn is_blind(&self, driver: DriverState, now: Duration) -> bool {
        !driver.is_at_fault() && self.last_seen.is_some_and(|seen| now.saturating_sub(seen) >= BLIND_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROGRESSING: DriverState = DriverState::Suspect { progressing: true };
    const STUCK: DriverState = DriverState::Suspect { progressing: false };

    fn after(attempts: &[(bool, DriverState)]) -> ReadHistory {
        let mut history = ReadHistory::default();
        for (n, (succeeded, driver)) in (0..).zip(attempts) {
            history.record(*succeeded, *driver, READING_DEADLINE * n);
        }
        history
    }

    #[test]
    fn each_missing_reading_lowers_the_weight_and_later_readings_restore_it() {
        let mut weights = Vec::new();
        let mut history = ReadHistory::default();
        for n in 0..3 {
            history.record(false, DriverState::Healthy, READING_DEADLINE * n);
            weights.push(history.weight());
        }

        assert_eq!(weights, [850, 700, 550]);

        for n in 3..13 {
            history.record(true, DriverState::Healthy, READING_DEADLINE * n);
        }

        assert_eq!(history.weight(), 1000);
    }

    #[test]
    fn four_missing_readings_of_ten_fence_a_gpu_and_three_do_not() {
        let missing = (false, DriverState::Healthy);
        let read = (true, DriverState::Healthy);
        assert!(!after(&[missing, read, missing, read, missing]).is_fenced());
        assert!(after(&[missing, read, missing, read, missing, read, missing]).is_fenced());
    }

    #[test]
    fn with_a_suspect_driver_a_gpu_is_fenced_only_where_its_shards_do_not_compute() {
        let progressing = after(&[(false, PROGRESSING); 30]);
        assert!(!progressing.is_fenced() && !progressing.is_blind(PROGRESSING, Duration::from_secs(60)));
        assert_eq!(progressing.weight(), LEAST_WEIGHT);
        assert!(
            !progressing.is_blind(DriverState::Healthy, READING_DEADLINE * 31),
            "the driver was at fault until now"
        );
        assert!(after(&[(false, STUCK); 4]).is_fenced());
    }
}
