//! The supported clocks of a GPU, as levels and as fractions of the maximum clock.

use helixflow_model::{GpuLimits, GpuReading, MegaHertz};

/// Levels between the lowest and the highest clock: about as many as GPUs have themselves. One level changes the die
/// by well under the degree that a sensor shows, so the clock settles on one.
pub(crate) const LEVELS: u32 = 100;

/// Clock limits are multiples of this, megahertz: NVIDIA's GPUs support every fifteenth.
const STEP: u32 = 15;

/// The lowest share of the highest clock that is set where the GPU does not report its lowest clock.
const DEFAULT_LEAST_SHARE: f64 = 0.25;

/// The clocks of one GPU, megahertz.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clocks {
    lowest: Option<u32>,
    /// As the GPU reports it, else the highest that was read; 0 while no clock is known.
    highest: u32,
    is_highest_reported: bool,
    /// The present clock as a share of the highest.
    share: f64,
}

impl Clocks {
    pub(super) fn new(limits: GpuLimits) -> Self {
        let highest = limits.max_clock.map_or(0, |clock| clock.0);
        let lowest = limits.min_clock.map(|clock| clock.0);
        Self { lowest, highest, is_highest_reported: highest > 0, share: 1.0 }
    }

    /// Records a reading, and returns the present clock as a share of the highest. Without a clock sensor our own limit
    /// stands in.
    pub(super) fn record(&mut self, reading: &GpuReading, limit: Option<MegaHertz>) -> f64 {
        let clock = reading.core_clock.live();
        if let Some(clock) = clock.filter(|_| !self.is_highest_reported) {
            self.highest = self.highest.max(clock.0);
        }

        let clock = clock.or(limit).map_or(self.highest, |clock| clock.0);
        self.share = if self.highest == 0 {
            1.0
        } else {
            (f64::from(clock) / f64::from(self.highest)).clamp(0.02, 1.0)
        };

        self.share
    }

    /// Returns the present clock as a share of the highest.
    pub(crate) const fn share(&self) -> f64 {
        self.share
    }

    /// Returns the lowest share that is set.
    pub(crate) fn least_share(&self) -> f64 {
        match self.lowest {
            Some(lowest) if self.highest > 0 => {
                (f64::from(lowest) / f64::from(self.highest)).clamp(0.02, 1.0)
            }
            _ => DEFAULT_LEAST_SHARE,
        }
    }

    /// Returns the clock to set for this share, which is never above it; none where no clock is known.
    pub(crate) fn at(&self, share: f64) -> Option<MegaHertz> {
        // The cast saturates.
        let exact = (f64::from(self.highest) * share) as u32;
        let clock = exact - exact % STEP;
        (self.highest > 0).then(|| MegaHertz(clock.max(self.lowest.unwrap_or(STEP)).min(self.highest)))
    }
}

/// Returns the share at a level, which is from 0 to [`LEVELS`].
pub(crate) fn share_of(level: u32, least: f64) -> f64 {
    least + (1.0 - least) * f64::from(level) / f64::from(LEVELS)
}

/// Returns the highest level whose share is no more than this one.
pub(crate) fn level_of(share: f64, least: f64) -> u32 {
    if share <= least {
        return 0;
    }
    // Both differences are positive. The small addend makes up for rounding.
    ((share - least) / (1.0 - least) * f64::from(LEVELS) + 1e-9) as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A GPU with these clocks; it does not report one that is 0.
    fn clocks(lowest: u32, highest: u32) -> Clocks {
        let reported = |clock| (clock > 0).then_some(MegaHertz(clock));
        Clocks::new(GpuLimits {
            min_clock: reported(lowest),
            max_clock: reported(highest),
            ..GpuLimits::default()
        })
    }

    #[test]
    fn clock_limits_are_clocks_that_gpus_support() {
        assert_eq!(clocks(210, 1980).at(1.0), Some(MegaHertz(1980)));
        assert_eq!(clocks(210, 1980).at(0.9), Some(MegaHertz(1770)));
        assert_eq!(clocks(345, 1980).at(0.0), Some(MegaHertz(345)));
        assert_eq!(clocks(0, 0).at(1.0), None);
    }

    proptest! {
        #[test]
        fn levels_and_shares_agree(level in 0..=LEVELS, least in 0.02f64..0.98) {
            prop_assert_eq!(level_of(share_of(level, least), least), level);
        }

        #[test]
        fn a_higher_share_never_gives_a_lower_clock(
            lowest: u32, highest: u32, lower in 0f64..=1.0, higher in 0f64..=1.0,
        ) {
            let clocks = clocks(lowest, highest);
            prop_assert!(clocks.at(lower.min(higher)) <= clocks.at(lower.max(higher)));
        }
    }
}
