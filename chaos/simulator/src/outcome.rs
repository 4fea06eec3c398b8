//! The metrics of a simulated run.

use helixflow_physics::StepTotals;

use crate::{CompletedRequest, Histogram, Objective};

/// GPU seconds by the reason that limited the clock. A second can have several reasons.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ClockLimitSeconds {
    /// All GPU seconds, limited or not.
    pub total: f64,
    /// Hardware thermal slowdown (0x40).
    pub hardware_thermal: f64,
    /// Thermal throttling: software (0x20) or hardware slowdown.
    pub thermal: f64,
    /// The power limit (0x4).
    pub power_cap: f64,
    /// The power brake (0x80).
    pub power_brake: f64,
    /// A requested clock limit (0x2), from the governor or static.
    pub requested: f64,
}

impl ClockLimitSeconds {
    fn add(&mut self, step: &StepTotals) {
        self.total += step.seconds;
        self.hardware_thermal += step.hardware_thermal;
        self.thermal += step.thermal;
        self.power_cap += step.power_cap;
        self.power_brake += step.power_brake;
        self.requested += step.requested;
    }

    /// The share of GPU time with thermal throttling.
    pub fn thermal_share(&self) -> f64 {
        if self.total > 0.0 { self.thermal / self.total } else { 0.0 }
    }
}

/// The time to which a simulation step is attributed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MeasuredTime {
    /// Whether the load is between 70 and 90 %.
    pub(crate) under_load: bool,
    /// The quarter hour of the day.
    pub(crate) quarter: usize,
}

/// The metrics of a run. Unless noted otherwise they cover the measured time, without the warm-up.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FleetOutcome {
    /// The measured time, in seconds.
    pub seconds: f64,
    /// Requests that arrived.
    pub requests: u64,
    /// Of these, those that no GPU accepted.
    pub refused: u64,
    /// Of these, those that met the objective.
    pub good: u64,
    /// Time to first token of the completed requests.
    pub time_to_first_token: Histogram,
    /// What limited the clocks.
    pub clock_limits: ClockLimitSeconds,
    /// The same while the load was between 70 and 90 %.
    pub clock_limits_under_load: ClockLimitSeconds,
    /// Busy GPU seconds, whatever limited the clocks.
    pub busy: f64,
    /// Busy GPU seconds weighted by the clock, as a share of the highest; divided by `busy` it is the mean clock.
    pub clock: f64,
    /// Busy GPU seconds weighted by the speed; divided by `busy` it is the mean speed.
    pub work: f64,
    /// The highest temperature rise of a die over its inlet air, K.
    pub peak_rise: f64,
    /// The sum of each GPU's highest rise; divided by `gpus` it is their mean.
    pub peak_rise_sum: f64,
    /// The number of GPUs in that sum.
    pub gpus: f64,
    /// Energy of the GPUs, in joules.
    pub joules: f64,
    /// Generated tokens.
    pub tokens: u64,
    /// GPUs that shut down because of overheating.
    pub shut_down: u64,
    /// GPU seconds by the quarter hour of the day.
    pub by_quarter: Vec<QuarterHour>,
}

/// Measured GPU seconds in one quarter of an hour.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct QuarterHour {
    /// All GPU seconds.
    pub total: f64,
    /// GPU seconds with thermal throttling.
    pub throttled: f64,
}

impl QuarterHour {
    fn add(&mut self, total: f64, throttled: f64) {
        self.total += total;
        self.throttled += throttled;
    }

    /// The share of GPU time with thermal throttling; `None` where nothing was measured.
    pub fn throttled_share(&self) -> Option<f64> {
        (self.total > 0.0).then(|| self.throttled / self.total)
    }
}

impl FleetOutcome {
    /// Records the completion of a request that arrived in the measured time.
    pub(crate) fn record_completion(&mut self, completed: &CompletedRequest, objective: &Objective) {
        let first_token = completed.time_to_first_token();
        let is_fast = completed.time_per_token().is_none_or(|time| time <= objective.time_per_token);
        self.good += u64::from(first_token <= objective.time_to_first_token && is_fast);
        self.time_to_first_token.add(first_token);
    }

    /// Records a simulation step of one GPU.
    pub(crate) fn record_step(&mut self, step: &StepTotals, time: MeasuredTime) {
        self.clock_limits.add(step);
        if self.by_quarter.len() <= time.quarter {
            self.by_quarter.resize(time.quarter + 1, QuarterHour::default());
        }

        if let Some(quarter) = self.by_quarter.get_mut(time.quarter) {
            quarter.add(step.seconds, step.thermal);
        }

        if time.under_load {
            self.clock_limits_under_load.add(step);
        }

        self.joules += step.joules;
        self.busy += step.busy;
        self.clock += step.clock;
        self.work += step.work;
    }

    /// Offered load in requests per second: the upper bound of goodput over a long time.
    pub fn offered(&self) -> f64 {
        self.requests as f64 / self.seconds.max(f64::MIN_POSITIVE)
    }

    /// Goodput: requests per second that met the objective.
    pub fn goodput(&self) -> f64 {
        self.good as f64 / self.seconds.max(f64::MIN_POSITIVE)
    }

    /// The mean clock reduction of busy GPUs, as a share of the highest clock, whatever its reason.
    pub fn clock_reduction(&self) -> f64 {
        1.0 - self.clock / self.busy.max(f64::MIN_POSITIVE)
    }

    /// The mean speed of busy GPUs, relative to the highest clock.
    pub fn speed(&self) -> f64 {
        self.work / self.busy.max(f64::MIN_POSITIVE)
    }

    /// Joules per generated token.
    pub fn energy_per_token(&self) -> f64 {
        self.joules / (self.tokens as f64).max(1.0)
    }

    /// The mean over all GPUs of their highest temperature rise, K.
    pub fn mean_peak_rise(&self) -> f64 {
        self.peak_rise_sum / self.gpus.max(1.0)
    }
}
