//! Thermal bands with hysteresis: the band rises immediately, and falls one step at a time after a dwell time that
//! grows while the GPU oscillates.

use std::time::Duration;

use helixflow_model::{Backoff, Band, ClockReasons};

use super::Thermal;
use crate::condition_timer::ConditionTimer;

/// Degrees from the throttling temperature (see [`super::limit`]) at which a GPU counts as warm, and as hot. The
/// governor keeps a GPU three degrees below, which is warm; one that its firmware holds at the limit is hot.
pub(super) const WARM_AT: f64 = -10.0;
const HOT_AT: f64 = -1.0;

/// A GPU leaves a band downwards this many degrees below where the band begins: more than a whole-degree sensor's
/// flicker.
const HYSTERESIS: f64 = 2.0;

/// How long a GPU must be cool enough for the next lower band before it gets there: longer than the die needs to show
/// a change of its load.
const DWELL_TIME: Backoff = Backoff { first: Duration::from_secs(15), longest: Duration::from_secs(480) };

/// The next dwell time is twice as long where a band is entered again within this time after it was left downwards.
const OSCILLATION_WINDOW: Duration = Duration::from_secs(900);

/// The thermal band of one GPU.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bands {
    band: Band,
    /// How long the GPU has been cool enough for the next lower band.
    cool_enough: ConditionTimer,
    /// When a band was last left downwards.
    last_fall: Option<Duration>,
    /// Rises in a row that came soon after a fall.
    oscillations: u32,
}

impl Bands {
    /// Returns the band after a reading.
    pub(crate) fn update(&mut self, thermal: &Thermal, now: Duration) -> Band {
        let mildest = mildest_band(thermal, 0.0);
        if mildest > self.band {
            self.rise(mildest, now);
        } else if thermal.is_blind {
            // An unknown temperature may be as high as the last known one.
            self.cool_enough.reset();
        } else if !thermal.is_fresh {
            // An old reading eases nothing.
        } else if mildest_band(thermal, HYSTERESIS) < self.band {
            self.fall_when_due(mildest, now);
        } else {
            self.cool_enough.reset();
        }

        self.cool_enough.end_reading(now);
        self.band
    }

    fn fall_when_due(&mut self, mildest: Band, now: Duration) {
        if self.cool_enough.hold(now) >= DWELL_TIME.pause(self.oscillations + 1) {
            self.band = next_lower(self.band).max(mildest);
            self.last_fall = Some(now);
            self.cool_enough.reset();
        }
    }

    fn rise(&mut self, band: Band, now: Duration) {
        let oscillates = self.last_fall.is_some_and(|fall| now.saturating_sub(fall) < OSCILLATION_WINDOW);
        self.oscillations = if oscillates { self.oscillations + 1 } else { 0 };
        self.band = band;
        self.cool_enough.reset();
    }
}

/// Returns the mildest band that the GPU's state permits, were it `hotter` by this many degrees.
fn mildest_band(thermal: &Thermal, hotter: f64) -> Band {
    let excess = thermal.excess().map_or(f64::NEG_INFINITY, |excess| excess + hotter);
    let is_critical = thermal.critical_excess().is_some_and(|excess| excess + hotter >= 0.0);
    if is_critical || thermal.reasons.contains_any(ClockReasons::HARDWARE_THERMAL) {
        Band::Critical
    } else if excess >= HOT_AT || thermal.is_blind || thermal.reasons.is_thermal() {
        Band::Hot
    } else if excess >= WARM_AT {
        Band::Warm
    } else {
        Band::Cool
    }
}

const fn next_lower(band: Band) -> Band {
    match band {
        Band::Cool | Band::Warm => Band::Cool,
        Band::Hot => Band::Warm,
        Band::Critical => Band::Hot,
    }
}

#[cfg(test)]
mod tests;
