//! The inputs (cooling air and workload) and results of a simulation step.

use helixflow_base::ClockReasons;

/// The air that cools a GPU.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Airflow {
    /// The temperature at the inlet, in degrees Celsius.
    pub inlet: f64,
    /// The share of fans that work, 0 to 1.
    pub fans: f64,
}

impl Default for Airflow {
    /// Returns a cool aisle with all fans working.
    fn default() -> Self {
        Self { inlet: 25.0, fans: 1.0 }
    }
}

/// The work that a GPU does.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Work {
    /// The share of time in which the GPU is busy, 0 to 1. The caller knows how long its work takes at the GPU's
    /// speed.
    pub busy: f64,
    /// The share of the work's time, at the highest clock, in which the compute units wait for memory: about 0.2 during
    /// prefill, 0.7 and above during decoding. A higher clock does not shorten that share.
    pub memory_bound: f64,
}

impl Work {
    /// No work.
    pub const IDLE: Self = Self { busy: 0.0, memory_bound: 0.0 };

    /// Clamps both shares to 0..=1; NaN counts as 0.
    pub(crate) fn clamped(self) -> Self {
        let share = |value: f64| if value > 0.0 { value.min(1.0) } else { 0.0 };
        Self { busy: share(self.busy), memory_bound: share(self.memory_bound) }
    }
}

/// What happened during a step.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StepTotals {
    /// The length of the step in seconds.
    pub seconds: f64,
    /// The energy used.
    pub joules: f64,
    /// Busy seconds.
    pub busy: f64,
    /// Busy seconds, each weighted by its clock as a share of the highest.
    pub clock: f64,
    /// Busy seconds, each weighted by its speed: the work done.
    pub work: f64,
    /// Seconds of hardware thermal slowdown (0x40).
    pub hardware_thermal: f64,
    /// Seconds of either thermal slowdown.
    pub thermal: f64,
    /// Seconds at the power limit (0x4).
    pub power_cap: f64,
    /// Seconds of hardware power brake (0x80).
    pub power_brake: f64,
    /// Seconds at a requested clock limit (0x2).
    pub requested: f64,
}

impl StepTotals {
    /// Adds time during which these throttle reasons applied.
    pub(crate) fn add(&mut self, seconds: f64, reasons: ClockReasons) {
        let time_of = |reason| if reasons.contains_any(reason) { seconds } else { 0.0 };
        self.seconds += seconds;
        self.hardware_thermal += time_of(ClockReasons::HARDWARE_THERMAL);
        self.thermal += if reasons.is_thermal() { seconds } else { 0.0 };
        self.power_cap += time_of(ClockReasons::POWER_CAP);
        self.power_brake += time_of(ClockReasons::POWER_BRAKE);
        self.requested += time_of(ClockReasons::REQUESTED);
    }
}

/// The true state of a GPU, which no sensor reports.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TrueState {
    /// The die's temperature, in degrees Celsius.
    pub die: f64,
    /// The memory's.
    pub memory: f64,
    /// The heat sink's.
    pub sink: f64,
    /// That of the air at the inlet, faults included.
    pub inlet: f64,
    /// The fans' speed, as a share of full speed.
    pub fan: f64,
    /// The power in watts.
    pub power: f64,
    /// The speed of work, relative to that at the highest clock.
    pub speed: f64,
    /// Whether the GPU has turned itself off because of heat.
    pub turned_off: bool,
}
