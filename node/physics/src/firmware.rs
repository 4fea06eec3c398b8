//! Firmware throttling, which applies regardless of a governor's limits: the power limit, the software thermal
//! slowdown, the hardware thermal slowdown, and the power brake.
//!
//! The power control of a real GPU settles within some ten milliseconds, far faster than temperatures change, so here
//! it acts at once. The rates of the thermal slowdown are estimates: vendors publish its limits, but not how fast it
//! acts.

use helixflow_base::{ClockReasons, MegaHertz};

use crate::electrical::OperatingPoint;
use crate::parameters::Parameters;
use crate::step::Work;
use crate::thermal::Temperatures;

/// The share of the highest clock by which the software slowdown lowers the clock in a second, and again for each
/// degree above the limit.
const STEP_DOWN: f64 = 0.03;
/// The share of the highest clock by which it raises the clock in a second: less than `STEP_DOWN`, to avoid
/// oscillation.
const STEP_UP: f64 = 0.01;
/// The degrees below the limit from which it raises the clock.
const SOFTWARE_HYSTERESIS: f64 = 2.0;
/// The degrees below the slowdown limit at which the hardware slowdown ends.
const HARDWARE_HYSTERESIS: f64 = 5.0;
/// The hardware slowdown lowers the clock "by a factor of two or more" (nvml.h).
const HARDWARE_SLOWDOWN: f64 = 0.5;

/// The reasons of a hardware thermal slowdown.
const THERMAL_REASONS: ClockReasons = ClockReasons::HARDWARE_SLOWDOWN.union(ClockReasons::HARDWARE_THERMAL);
/// The reasons of a power brake.
const BRAKE_REASONS: ClockReasons = ClockReasons::HARDWARE_SLOWDOWN.union(ClockReasons::POWER_BRAKE);

/// The conditions during a time step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions {
    pub(crate) seconds: f64,
    pub(crate) work: Work,
    /// The leakage in watts at the voltage of the highest clock.
    pub(crate) leakage: f64,
    pub(crate) power_brake: bool,
}

/// The state of the clock control.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Firmware {
    /// The requested clock limit in MHz.
    pub(crate) clock_limit: f64,
    /// The power limit in watts.
    pub(crate) power_limit: f64,
    pub(crate) reasons: ClockReasons,
    /// The clock limit of the software slowdown in MHz; infinite while it is inactive.
    thermal_limit: f64,
    /// Whether the hardware thermal slowdown is active.
    is_halved: bool,
    /// The work for which `current` and `next_higher` were computed.
    work: Work,
    /// The clock at which the GPU runs, or would run if it had work: its index, and the operating point.
    current: (u32, OperatingPoint),
    /// The next higher clock, while it exceeds the power limit.
    next_higher: Option<(u32, OperatingPoint)>,
}

impl Firmware {
    pub(crate) fn new(parameters: &Parameters) -> Self {
        let most = parameters.clocks.max;
        let current = (clock_index(parameters, most), OperatingPoint::busy(parameters, most, Work::IDLE));
        Self {
            clock_limit: most,
            power_limit: parameters.power.max,
            reasons: ClockReasons::IDLE,
            thermal_limit: f64::INFINITY,
            is_halved: false,
            work: Work::IDLE,
            current,
            next_higher: None,
        }
    }

    /// Applies all limits for the next time step, and returns where the GPU runs.
    pub(crate) fn update(
        &mut self,
        parameters: &Parameters,
        now: &Temperatures,
        conditions: &Conditions,
    ) -> OperatingPoint {
        let limits = &parameters.limits;
        let excess = (now.die - limits.operating).max(now.memory - limits.memory);
        let slowdown = if self.is_halved { limits.slowdown - HARDWARE_HYSTERESIS } else { limits.slowdown };
        self.is_halved = now.die >= slowdown;
        self.update_thermal_limit(parameters, excess, conditions);

        let is_slowed_down = self.is_halved || conditions.power_brake;
        let hardware_limit =
            if is_slowed_down { HARDWARE_SLOWDOWN * parameters.clocks.max } else { f64::INFINITY };
        let allowed = self.clock_limit.min(self.thermal_limit).min(hardware_limit).max(parameters.clocks.min);
        let is_capped = self.apply_power_limit(parameters, clock_index(parameters, allowed), conditions);
        self.reasons = self.throttle_reasons(parameters, excess, hardware_limit, is_capped, conditions);
        if conditions.work.busy > 0.0 {
            self.current.1
        } else {
            OperatingPoint::idle(parameters, self.current.1)
        }
    }

    /// Returns the clock at which work runs, or would run if there were any.
    pub(crate) fn ready_clock(&self) -> MegaHertz {
        MegaHertz(self.current.1.clock as u32)
    }

    /// Returns whether a thermal slowdown is active.
    pub(crate) fn is_throttled(&self) -> bool {
        !self.thermal_limit.is_infinite() || self.is_halved
    }

    /// Moves the limit of the software slowdown, given the degrees above the operating limit.
    fn update_thermal_limit(&mut self, parameters: &Parameters, excess: f64, conditions: &Conditions) {
        let max = parameters.clocks.max;
        if excess > 0.0 && conditions.work.busy > 0.0 {
            let step = STEP_DOWN * (1.0 + excess) * max * conditions.seconds;

            // The first step begins at the current clock. Later ones begin at the exact limit, which may lie between
            // two clocks: from the rounded clock, many short steps would lower it too far.
            let clock = self.current.1.clock;
            let is_near = self.thermal_limit < clock + parameters.clocks.step;
            let from = if is_near { self.thermal_limit } else { clock };
            self.thermal_limit = (from - step).max(parameters.clocks.min);
        } else if excess < -SOFTWARE_HYSTERESIS {
            let raised = self.thermal_limit + STEP_UP * max * conditions.seconds;
            self.thermal_limit = if raised < max { raised } else { f64::INFINITY };
        }
    }

    /// Selects the highest clock up to the index `max` that is within the power limit. Returns whether the power limit
    /// was the reason for a lower one.
    fn apply_power_limit(&mut self, parameters: &Parameters, max: u32, conditions: &Conditions) -> bool {
        let fits = |point: &OperatingPoint| point.power(parameters, conditions.leakage) <= self.power_limit;
        let is_same_work = self.work == conditions.work;
        self.work = conditions.work;
        if is_same_work
            && let Some((next, point)) = &self.next_higher
            && *next <= max
            && fits(&self.current.1)
            && !fits(point)
        {
            return true;
        }

        let at = |index| (index, OperatingPoint::busy(parameters, clock(parameters, index), conditions.work));
        let highest = if is_same_work && self.current.0 == max { self.current } else { at(max) };
        if fits(&highest.1) || max == 0 {
            self.current = highest;
            self.next_higher = None;
            return false;
        }

        // A binary search, since power grows with the clock. The lowest clock is always allowed.
        let mut low = at(0);
        let mut high = highest;
        while high.0 - low.0 > 1 {
            let middle = at(u32::midpoint(low.0, high.0));
            if fits(&middle.1) { low = middle } else { high = middle }
        }

        self.current = low;
        self.next_higher = Some(high);
        true
    }

    fn throttle_reasons(
        &self,
        parameters: &Parameters,
        excess: f64,
        hardware_limit: f64,
        is_capped: bool,
        conditions: &Conditions,
    ) -> ClockReasons {
        let mut reasons = ClockReasons(0);
        let mut add_if = |applies: bool, reason: ClockReasons| {
            if applies {
                reasons = reasons.union(reason);
            }
        };

        add_if(self.is_halved, THERMAL_REASONS);
        add_if(conditions.power_brake, BRAKE_REASONS);
        if conditions.work.busy > 0.0 {
            let max = parameters.clocks.max;
            let requested = self.clock_limit;
            let thermal = self.thermal_limit;
            let is_thermal = thermal < requested.min(max) && thermal < hardware_limit && !is_capped;
            add_if(is_thermal || excess > 0.0, ClockReasons::SOFTWARE_THERMAL);
            add_if(is_capped, ClockReasons::POWER_CAP);

            let is_requested = requested < max && requested <= thermal.min(hardware_limit) && !is_capped;
            add_if(is_requested, ClockReasons::REQUESTED);
        } else {
            add_if(true, ClockReasons::IDLE);
        }

        reasons
    }
}

/// Returns the index of the highest clock at or below `clock`, which must be at least the lowest.
fn clock_index(parameters: &Parameters, clock: f64) -> u32 {
    ((clock - parameters.clocks.min) / parameters.clocks.step) as u32
}

/// Returns the clock with this index in MHz.
fn clock(parameters: &Parameters, index: u32) -> f64 {
    parameters.clocks.min + f64::from(index) * parameters.clocks.step
}
