//! The power curve of a GPU: idle power, and dynamic power as a function of the clock.
//!
//! Switching draws power as clock times voltage squared, and voltage grows with the clock in the upper part of the
//! range: so the power of work is fitted as a mix of the clock and its cube. Where the GPU reports no power, the same
//! curve over its nominal power stands in: the thermal fit only needs the shape.

use helixflow_model::{GpuLimits, GpuReading};

use super::estimator::{Fit, Prior, decay};

/// The maximum power of a GPU whose driver does not report it, watts: an average datacenter GPU.
const DEFAULT_MAX_POWER: f64 = 300.0;

/// The highest power that is accepted, watts.
const HIGHEST_POWER: f64 = 5000.0;

/// Expected shares of the maximum power: idle, and of work the part that grows with the clock and the part that grows
/// with its cube.
const IDLE_SHARE: f64 = 0.15;
const LINEAR_SHARE: f64 = 0.35;
const CUBIC_SHARE: f64 = 0.5;

/// The standard deviations of these shares, and their bounds. A GPU that always works at one clock shows their sum
/// alone, and the fit could assign all of it to any of them. But the power that does not depend on the clock is the
/// smaller part: if it were most, no clock would be low enough, and the governor would go down to the lowest.
const IDLE_DEVIATION: f64 = 0.08;
const WORK_DEVIATION: f64 = 0.3;
const IDLE_BOUNDS: [f64; 2] = [0.02, 0.4];
const WORK_BOUNDS: [f64; 2] = [0.05, 1.5];

/// Time constants, in seconds, by which the activity (the power of work relative to that of full work on the curve)
/// follows upwards and downwards: new work counts soon, a lull only in time, since the next batch ends it.
const ACTIVITY_RISE_TIME: f64 = 3.0;
const ACTIVITY_FALL_TIME: f64 = 4.0;

/// A burst is remembered for one to two times this many seconds. A die heats up before any order can take effect, so the clock must
/// be low enough before the next burst begins.
const PEAK_WINDOW: f64 = 300.0;

/// The time constant, in seconds, with which a die follows its power.
pub(super) const DIE_LAG: f64 = 0.2;

/// The highest activity of a burst that is accepted: a prefill draws up to twice the power of decoding.
const MAX_PEAK: f64 = 2.0;

/// Many drivers report power as an average over about a second. So after the clock has fallen, the power read still
/// belongs in part to the higher one: it is assigned to a clock that falls with this time constant, in seconds.
const POWER_LAG: f64 = 1.0;

/// The fit learns nothing while the clock has just changed by more than this share.
const STEADY_CHANGE: f64 = 0.03;

/// The highest activity that is accepted: a power virus on a curve learned from light work.
const MAX_ACTIVITY: f64 = 4.0;

/// The share of busy time from which a GPU is busy.
const BUSY: f64 = 0.01;

/// Where that share is not reported (an NVIDIA GPU with MIG instances), a GPU is busy from this share of the
/// maximum power above idle.
const BUSY_POWER_SHARE: f64 = 0.08;

/// Utilization from which the fit learns: short bursts show little of the curve.
const LEARNING_UTILIZATION: f64 = 0.3;

/// The standard deviation of the power read, as a share of the maximum.
const NOISE_SHARE: f64 = 0.05;

/// The curve of one GPU, and how hard it works now.
#[derive(Clone, Debug)]
pub(super) struct PowerCurve {
    maximum: f64,
    fit: Fit<3>,
    activity: f64,
    peaks: Peaks,
    last: Sample,
}

/// The power that the present work draws at one clock, in watts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Draw {
    /// The mean of the last seconds.
    pub(super) watts: f64,
    /// The power that the highest burst of the last minutes adds to that.
    pub(super) surge: f64,
}

/// The highest activity of the last minutes.
#[derive(Clone, Copy, Debug, Default)]
struct Peaks {
    /// The activity as the die follows it.
    lagged: f64,
    this_window: f64,
    last_window: f64,
    window_age: f64,
}

impl Peaks {
    fn record(&mut self, activity: f64, step: f64) {
        self.window_age += step;
        if self.window_age >= PEAK_WINDOW {
            self.last_window = std::mem::take(&mut self.this_window);
            self.window_age = 0.0;
        }

        // A short burst does not heat the die fully. That also damps a reading that pairs the power of work with an idle clock.
        let activity = activity.min(MAX_PEAK);
        self.lagged = activity + (self.lagged - activity) * decay(step.min(DIE_LAG / 2.0), DIE_LAG);
        self.this_window = self.this_window.max(self.lagged);
    }

    const fn highest(&self) -> f64 {
        self.this_window.max(self.last_window)
    }
}

/// The power and what belongs to it at one reading.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    /// Where the GPU reports it.
    watts: Option<f64>,
    /// The share of busy time, where the GPU reports it.
    utilization: Option<f64>,
    /// The clock that the power belongs to, as a share of the highest.
    share: f64,
    is_steady: bool,
    step: f64,
    is_busy: bool,
    /// The GPU's power limit, watts.
    limit: Option<f64>,
}

impl PowerCurve {
    pub(super) fn new(limits: GpuLimits) -> Self {
        let reported = limits.max_power.map(|power| f64::from(power.0) / 1000.0);
        let maximum = reported.filter(|watts| *watts >= 1.0).unwrap_or(DEFAULT_MAX_POWER).min(HIGHEST_POWER);
        let prior = |value: f64, deviation: f64, drift: f64, [least, most]: [f64; 2]| Prior {
            value: value * maximum,
            deviation: deviation * maximum,
            drift: drift * maximum,
            least: least * maximum,
            most: most * maximum,
        };

        let priors = [
            prior(IDLE_SHARE, IDLE_DEVIATION, 0.001, IDLE_BOUNDS),
            prior(LINEAR_SHARE, WORK_DEVIATION, 0.003, WORK_BOUNDS),
            prior(CUBIC_SHARE, WORK_DEVIATION, 0.003, WORK_BOUNDS),
        ];
        Self {
            maximum,
            fit: Fit::new(priors),
            activity: 0.0,
            peaks: Peaks::default(),
            last: Sample::default(),
        }
    }

    /// Returns the GPU's maximum power, watts.
    pub(super) const fn maximum(&self) -> f64 {
        self.maximum
    }

    /// Records a reading at this share of the highest clock, and returns the power, in watts; an estimate where the
    /// GPU does not report it.
    pub(super) fn record(&mut self, reading: &GpuReading, share: f64, step: f64) -> f64 {
        let watts = reading.power.live().map(|power| (f64::from(power.0) / 1000.0).min(HIGHEST_POWER));
        let utilization = reading.utilization.live().map(|busy| (f64::from(busy.0) / 1000.0).min(1.0));
        let is_above_idle = watts.map(|watts| watts - self.idle() > BUSY_POWER_SHARE * self.maximum);
        let is_busy = utilization.map(|busy| busy >= BUSY).or(is_above_idle).unwrap_or(true);
        let limit = reading.power_limit.live().map(|limit| f64::from(limit.0) / 1000.0);
        let lagged = share + (self.last.share - share) * decay(step, POWER_LAG);
        let is_steady = (lagged - share).abs() < STEADY_CHANGE;
        let share = share.max(lagged);
        self.last = Sample { watts, utilization, share, is_steady, step, is_busy, limit };

        let activity = match (watts, is_busy) {
            (_, false) => 0.0,
            (Some(watts), true) => (watts - self.idle()) / self.work(share),
            (None, true) => utilization.unwrap_or(1.0),
        };
        let activity = activity.clamp(0.0, MAX_ACTIVITY);
        self.peaks.record(activity, step);

        let constant = if activity > self.activity { ACTIVITY_RISE_TIME } else { ACTIVITY_FALL_TIME };
        self.activity = activity + (self.activity - activity) * decay(step, constant);
        watts.unwrap_or_else(|| self.idle() + activity * self.work(share))
    }

    /// Returns whether the GPU works now.
    pub(super) const fn is_busy(&self) -> bool {
        self.last.is_busy
    }

    fn idle(&self) -> f64 {
        self.fit.theta()[0]
    }

    /// Returns the power of full work above idle at this share of the highest clock.
    fn work(&self, share: f64) -> f64 {
        let [_, linear, cubic] = *self.fit.theta();
        linear * share + cubic * share * share * share
    }

    /// Returns the power at this share of the highest clock under the present work, in watts.
    pub(super) fn at(&self, share: f64) -> f64 {
        self.at_activity(share, self.activity)
    }

    /// Returns the power at this share of the highest clock, together with that of the bursts.
    pub(super) fn draw(&self, share: f64) -> Draw {
        let watts = self.at(share);
        let peak = self.at_activity(share, self.peaks.highest());
        Draw { watts, surge: (peak - watts).max(0.0) }
    }

    fn at_activity(&self, share: f64, activity: f64) -> f64 {
        let watts = self.idle() + activity * self.work(share);
        watts.min(self.last.limit.filter(|limit| *limit > 0.0).unwrap_or(HIGHEST_POWER))
    }

    /// Fits the curve to the last reading.
    pub(super) fn learn(&mut self) {
        let Sample { watts, utilization, share, is_steady, step, .. } = self.last;
        let Some((watts, utilization)) = watts.zip(utilization) else { return };
        if !is_steady || (utilization > 0.0 && utilization < LEARNING_UTILIZATION) {
            return;
        }

        let x = [1.0, utilization * share, utilization * share * share * share];
        let noise = NOISE_SHARE * self.maximum;
        self.fit.learn(&x, watts, noise * noise, step);
    }
}

#[cfg(test)]
mod tests;
