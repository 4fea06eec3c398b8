//! The thermal model of one GPU: current temperatures, their forecast at a given clock, and the highest permitted clock.
//!
//! [`Thermal`] holds the two zones whose temperature is limited, die and memory, each with a model that is fitted to
//! the readings, and the curve of power over the clock. [`Thermal::record`] takes a reading, then the decisions are
//! made, and only then [`Thermal::learn`] changes the fits: a decision about a reading never depends on a fit that
//! includes that reading.

use std::time::Duration;

use helixflow_model::{ClockReasons, GpuLimits, GpuReading, MegaHertz, MilliCelsius};

mod bands;
mod clocks;
mod estimator;
mod governor;
mod limit;
mod power;
mod speed;
mod zone;

pub(crate) use bands::Bands;
use bands::WARM_AT;
use clocks::{Clocks, LEVELS, level_of, share_of};
pub use governor::ClockOrder;
pub(crate) use governor::{Governor, GovernorInput};
use limit::{DEFAULT_CORE_LIMIT, DEFAULT_MEMORY_LIMIT, ThermalLimit};
use power::PowerCurve;
use speed::speed_at;
use zone::{PowerBudget, ThermalZone};

/// The time between two readings counts for at most this: by then the effect of earlier power has faded.
const LONGEST_STEP: Duration = Duration::from_secs(60);

/// Seconds without thermal throttling before it counts as starting again: firmware takes about a minute and a half to
/// restore the full clock.
const UNTHROTTLED_BEFORE: f64 = 120.0;

/// Seconds for which a thermal flag must last on a cool GPU before it counts. Drivers raise it for moments without a reason.
const BRIEF_FLAG: f64 = 3.0;

/// The thermal model of one GPU.
#[derive(Clone, Debug)]
pub(crate) struct Thermal {
    /// The clocks that the GPU supports.
    pub(crate) clocks: Clocks,
    core: ThermalZone,
    memory: ThermalZone,
    power: PowerCurve,
    /// The draw at the last reading; an estimate where the GPU reports none.
    pub(crate) watts: f64,
    /// What holds the clock down now.
    pub(crate) reasons: ClockReasons,
    /// Whether a temperature is unknown although it was known before.
    pub(crate) is_blind: bool,
    /// Whether the last attempt brought a reading.
    pub(crate) is_fresh: bool,
    last_reading: Option<Duration>,
    /// Seconds since the reading before.
    step: f64,
    /// Seconds since heat last held the clock down.
    unthrottled: f64,
    /// Seconds for which the driver has flagged thermal throttling; `None` if it does not now.
    flagged_for: Option<f64>,
}

impl Thermal {
    pub(crate) fn new(limits: GpuLimits) -> Self {
        let power = PowerCurve::new(limits);
        Self {
            clocks: Clocks::new(limits),
            core: ThermalZone::core(ThermalLimit::core(limits, DEFAULT_CORE_LIMIT), power.maximum()),
            memory: ThermalZone::memory(ThermalLimit::memory(limits, DEFAULT_MEMORY_LIMIT), power.maximum()),
            watts: power.at(1.0),
            power,
            reasons: ClockReasons::default(),
            is_blind: false,
            is_fresh: false,
            last_reading: None,
            step: 0.0,
            unthrottled: 0.0,
            flagged_for: None,
        }
    }

    /// Records a reading with the health of its sensors; `limit` is the clock limit that we have set.
    pub(crate) fn record(&mut self, reading: &GpuReading, limit: Option<MegaHertz>, now: Duration) {
        let last = self.last_reading.replace(now);
        self.step = last.map_or(LONGEST_STEP, |at| now.saturating_sub(at).min(LONGEST_STEP)).as_secs_f64();
        self.is_fresh = true;
        self.is_blind = reading.is_blind();

        let share = self.clocks.record(reading, limit);
        let watts = self.power.record(reading, share, self.step);
        self.watts = watts;

        let margin = reading.margin.live();
        self.core.record(reading.core.live().map(degrees), margin.map(degrees), watts, self.step);

        // The margin covers the memory too, so it replaces a guess of the memory's limit.
        let memory = reading.memory.live().filter(|_| margin.is_none() || !self.memory.has_guessed_limit());
        self.memory.record(memory.map(degrees), None, watts, self.step);

        self.reasons = self.credible_reasons(reading.reasons.live().unwrap_or_default());
    }

    /// Returns the reasons without a brief thermal flag on a cool GPU.
    fn credible_reasons(&mut self, reasons: ClockReasons) -> ClockReasons {
        self.flagged_for =
            reasons.is_thermal().then(|| self.flagged_for.map_or(0.0, |time| time + self.step));

        let is_brief = self.flagged_for.is_some_and(|time| time < BRIEF_FLAG);
        let is_cool = self.excess().is_some_and(|excess| excess < WARM_AT);
        if !(is_brief && is_cool) {
            return reasons;
        }

        let ignored = ClockReasons::SOFTWARE_THERMAL
            .union(ClockReasons::HARDWARE_THERMAL)
            .union(ClockReasons::HARDWARE_SLOWDOWN);
        ClockReasons(reasons.0 & !ignored.0)
    }

    /// Records that no reading came; `is_blind` says whether that has lasted so long that the GPU counts as hot.
    pub(crate) const fn record_missing(&mut self, is_blind: bool) {
        self.is_blind = is_blind;
        self.is_fresh = false;
    }

    /// Fits the models to the last reading, if it is new.
    pub(crate) fn learn(&mut self) {
        if !self.is_fresh {
            return;
        }

        let is_onset = self.starts_throttling();
        let is_memory_nearer = self.memory.excess() > self.core.excess();
        self.core.learn(is_onset && !is_memory_nearer);
        self.memory.learn(is_onset && is_memory_nearer);
        self.power.learn();
    }

    /// Returns whether heat holds the clock down now and has not for long. While firmware restores the clock step by
    /// step it is still held down, at temperatures that no longer show why.
    fn starts_throttling(&mut self) -> bool {
        let is_throttled = self.reasons.is_thermal();
        let starts = is_throttled && self.unthrottled >= UNTHROTTLED_BEFORE;
        self.unthrottled = if is_throttled { 0.0 } else { self.unthrottled + self.step };
        starts
    }

    /// Returns whether the last attempt brought every temperature: otherwise nothing may be eased, since the missing
    /// one may be the one that is too high.
    pub(crate) const fn is_complete(&self) -> bool {
        self.is_fresh && !self.is_blind
    }

    /// Returns the GPU's highest power limit, in watts.
    pub(crate) const fn rated_watts(&self) -> f64 {
        self.power.maximum()
    }

    /// Returns whether the GPU works now.
    pub(crate) fn is_busy(&self) -> bool {
        self.power.is_busy()
    }

    /// Returns the degrees of the hotter zone above its throttling temperature, negative below it; none where no
    /// temperature is known.
    pub(crate) fn excess(&self) -> Option<f64> {
        let known = [self.core.excess(), self.memory.excess()];
        known.into_iter().filter(|excess| excess.is_finite()).reduce(f64::max)
    }

    /// Returns the degrees of the hotter zone above its critical temperature.
    pub(crate) fn critical_excess(&self) -> Option<f64> {
        let known = [self.core.critical_excess(), self.memory.critical_excess()];
        known.into_iter().filter(|excess| excess.is_finite()).reduce(f64::max)
    }

    /// Returns the highest clock level that keeps every zone `margin` degrees below its throttling temperature for the
    /// next seconds.
    pub(crate) fn highest_level(&self, margin: f64) -> u32 {
        self.level_within([self.core.power_budgets(margin), self.memory.power_budgets(margin)].as_flattened())
    }

    /// Returns the highest clock level that does so permanently.
    pub(crate) fn sustained_level(&self, margin: f64) -> u32 {
        let budgets = [
            self.core.power_budgets(margin),
            self.memory.power_budgets(margin),
            [self.core.sustained_budget(margin), self.memory.sustained_budget(margin)],
        ];
        self.level_within(budgets.as_flattened())
    }

    /// Returns the highest level that is within all budgets, else the lowest. Power grows with the level, so this
    /// is a binary search.
    fn level_within(&self, budgets: &[Option<PowerBudget>]) -> u32 {
        let least = self.clocks.least_share();
        let fits = |level: u32| {
            let draw = self.power.draw(share_of(level, least));
            budgets.iter().flatten().all(|budget| budget.permits(draw))
        };

        if fits(LEVELS) {
            return LEVELS;
        }

        let mut low = 0;
        let mut high = LEVELS;
        while high - low > 1 {
            let middle = u32::midpoint(low, high);
            if fits(middle) { low = middle } else { high = middle }
        }

        low
    }

    /// Returns the level at or below the present clock.
    pub(crate) fn present_level(&self) -> u32 {
        level_of(self.clocks.share(), self.clocks.least_share())
    }

    /// Returns the share of the highest clock at [`Self::highest_level`].
    pub(crate) fn highest_share(&self, margin: f64) -> f64 {
        share_of(self.highest_level(margin), self.clocks.least_share())
    }

    /// Returns the die temperature expected in some seconds at this share of the highest clock.
    pub(crate) fn forecast(&self, share: f64) -> Option<MilliCelsius> {
        self.core.sensor_forecast(self.power.draw(share)).map(millidegrees)
    }

    /// Returns the degrees expected to be left in some seconds, at this share of the highest clock, to the throttling
    /// temperature.
    pub(crate) fn headroom(&self, share: f64) -> Option<MilliCelsius> {
        let draw = self.power.draw(share);
        let known = [self.core.headroom(draw), self.memory.headroom(draw)];
        known.into_iter().flatten().reduce(f64::min).map(millidegrees)
    }
}

fn degrees(value: MilliCelsius) -> f64 {
    f64::from(value.0) / 1000.0
}

/// Rounds; the cast saturates.
fn millidegrees(value: f64) -> MilliCelsius {
    MilliCelsius((value * 1000.0) as i32)
}
