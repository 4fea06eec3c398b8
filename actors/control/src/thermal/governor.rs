//! The thermal governor: sets the highest clock whose forecast stays below the target, lowers it quickly and raises it
//! slowly.
//!
//! It decides by power budgets that fall as the temperature rises, and every rule here keeps that order: a hotter
//! reading never gives a higher clock. Where the clock may not be set it gives no orders, and only estimates the speed.
//!
//! It uses all of a GPU's thermal headroom, because a higher clock lowers the latency of each token. Lower clock caps
//! would keep GPUs cooler and save energy. Operators who prefer that can set a power limit, whose ceiling the governor
//! obeys at once, or set such caps themselves, which the node leaves alone.

use std::time::Duration;

use helixflow_model::{Band, ClockReasons, MegaHertz, Permille};

use super::clocks::{LEVELS, level_of, share_of};
use super::{Thermal, speed_at};

/// The target is this many degrees below the throttling temperature: a rounded degree, and the ripple of the clock's
/// steps. The scatter of the GPU's readings is added to it.
const TARGET_MARGIN: f64 = 1.5;

/// The clock is raised only where the forecast stays this much further below: without the gap it would go up and down
/// by one step for ever.
const RAISE_MARGIN: f64 = 0.6;

/// The most steps down in one order, and the least time between two such orders. Readings are whole degrees, so a forecast
/// may jump without cause: the bound keeps the reaction small, and a real rise is still answered within a second.
const MAX_STEPS_DOWN: u32 = 25;
const LOWER_INTERVAL: Duration = Duration::from_millis(300);

/// The limit is released at once where the GPU would stay this many degrees below the target for good at its highest
/// clock.
const RELEASE_MARGIN: f64 = 8.0;

/// An order of fewer steps down than `FEW_STEPS` waits until `FEW_STEPS_INTERVAL` has passed: a warming heat sink needs one
/// after the other, and each order is a driver call.
const FEW_STEPS: u32 = 3;
const FEW_STEPS_INTERVAL: Duration = Duration::from_secs(1);

/// The steps up in one order, the least time between two such orders, and the pause after a step down: the die shows
/// a step's effect within a second, the heat sink within fifteen. So the clock goes down and up again at
/// most 240 times an hour.
const MAX_STEPS_UP: u32 = 4;
const RAISE_INTERVAL: Duration = Duration::from_secs(2);
const RAISE_AFTER_LOWERING: Duration = Duration::from_secs(15);

/// The highest level of a GPU that is critical or blind: there a GPU draws less than half its power, which every
/// working cooler removes.
const SAFE_LEVEL: u32 = LEVELS / 2;

/// Reasons that hold the clock down whatever limit we set: heat, or power.
const HELD_DOWN: ClockReasons = ClockReasons::SOFTWARE_THERMAL
    .union(ClockReasons::HARDWARE_THERMAL)
    .union(ClockReasons::HARDWARE_SLOWDOWN)
    .union(ClockReasons::POWER_BRAKE)
    .union(ClockReasons::POWER_CAP);

/// An order for a GPU's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockOrder {
    /// Keep the clock at or below this.
    Limit(MegaHertz),
    /// Release our limit.
    Release,
}

impl ClockOrder {
    /// Returns the clock to set; none for a release.
    pub const fn limit(self) -> Option<MegaHertz> {
        match self {
            Self::Limit(clock) => Some(clock),
            Self::Release => None,
        }
    }
}

/// The inputs of the governor besides the thermal model.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GovernorInput {
    /// The thermal band.
    pub(crate) band: Band,
    /// Whether the clock may be set.
    pub(crate) may_set_clock: bool,
    /// Whether the clock is to be left unchanged for the moment.
    pub(crate) is_paused: bool,
    /// The share of the highest clock that the node's power limit permits.
    pub(crate) ceiling: f64,
    /// The time since the process started.
    pub(crate) now: Duration,
}

/// The clock limit of one GPU.
#[derive(Clone, Debug, Default)]
pub(crate) struct Governor {
    /// None where there is no limit.
    level: Option<u32>,
    /// The level that heat alone permits; none where it permits all.
    thermal_level: Option<u32>,
    /// Whether there was no limit while the last reading was taken.
    was_unlimited: bool,
    last_lowered: Option<Duration>,
    last_raised: Option<Duration>,
}

impl Governor {
    /// Returns the order that follows from the last reading, if any.
    pub(crate) fn decide(&mut self, thermal: &Thermal, input: &GovernorInput) -> Option<ClockOrder> {
        self.was_unlimited = self.level.is_none();
        if !input.may_set_clock {
            *self = Self { was_unlimited: self.was_unlimited, ..Self::default() };
            return None;
        }
        if input.is_paused {
            return None;
        }

        let current = self.thermal_level.unwrap_or(LEVELS);
        let next = self.next_level(thermal, input, current);
        if next < current {
            self.last_lowered = Some(input.now);
        } else if next > current {
            self.last_raised = Some(input.now);
        }

        self.thermal_level = (next < LEVELS).then_some(next);
        let ceiling = (input.ceiling < 1.0).then(|| level_of(input.ceiling, thermal.clocks.least_share()));
        let level = self.thermal_level.into_iter().chain(ceiling).min();
        if std::mem::replace(&mut self.level, level) == level {
            return None;
        }

        match self.level {
            None => Some(ClockOrder::Release),
            Some(_) => self.limit(thermal).map(ClockOrder::Limit),
        }
    }

    fn next_level(&self, thermal: &Thermal, input: &GovernorInput, current: u32) -> u32 {
        let cap = level_cap(thermal, input.band);
        let allowed = thermal.highest_level(TARGET_MARGIN).min(cap);
        let since = |at: Option<Duration>| at.map_or(Duration::MAX, |at| input.now.saturating_sub(at));
        if allowed < current {
            let lower = allowed.max(current.saturating_sub(MAX_STEPS_DOWN));
            let interval = if current - allowed < FEW_STEPS { FEW_STEPS_INTERVAL } else { LOWER_INTERVAL };
            return if since(self.last_lowered) >= interval { lower } else { current };
        }

        let may_raise = since(self.last_lowered) >= RAISE_AFTER_LOWERING
            && since(self.last_raised) >= RAISE_INTERVAL
            && thermal.is_complete();

        let higher = thermal.sustained_level(TARGET_MARGIN + RAISE_MARGIN).min(cap);
        let may_release = cap == LEVELS && thermal.sustained_level(TARGET_MARGIN + RELEASE_MARGIN) == LEVELS;
        let steps = if may_release { LEVELS } else { MAX_STEPS_UP };
        if may_raise { higher.clamp(current, current + steps) } else { current }
    }

    /// Returns the clock limit; none where there is none.
    pub(crate) fn limit(&self, thermal: &Thermal) -> Option<MegaHertz> {
        let share = share_of(self.level?, thermal.clocks.least_share());
        thermal.clocks.at(share)
    }

    /// Returns the clock limit as a share of the highest clock.
    pub(crate) fn clock_share(&self, thermal: &Thermal) -> f64 {
        self.level.map_or(1.0, |level| share_of(level, thermal.clocks.least_share()))
    }

    /// Returns the share of the highest clock that heat alone permits.
    pub(crate) fn thermal_share(&self, thermal: &Thermal) -> f64 {
        self.thermal_level.map_or(1.0, |level| share_of(level, thermal.clocks.least_share()))
    }

    /// Returns the speed to expect over the next seconds: at our clock limit, or at the lower clock that heat or power
    /// will permit.
    pub(crate) fn speed(&self, thermal: &Thermal) -> Permille {
        let allowed = thermal.highest_share(0.0);

        // Without a limit of ours, a clock that is held down by request is held by another program.
        let is_foreign = self.was_unlimited && thermal.reasons.contains_any(ClockReasons::REQUESTED);
        let present = if thermal.is_busy() && (is_foreign || thermal.reasons.contains_any(HELD_DOWN)) {
            thermal.clocks.share()
        } else {
            1.0
        };
        speed_at(self.clock_share(thermal).min(allowed).min(present))
    }
}

/// Returns the highest level that may be set, whatever the forecast is. If the firmware throttles because of heat although
/// the forecast is below the limit, the forecast is wrong, and the clock may not rise above its present level.
fn level_cap(thermal: &Thermal, band: Band) -> u32 {
    let cap = if thermal.is_blind || band == Band::Critical { SAFE_LEVEL } else { LEVELS };
    let is_throttled = thermal.is_busy() && thermal.reasons.is_thermal();
    if is_throttled { cap.min(thermal.present_level()) } else { cap }
}
