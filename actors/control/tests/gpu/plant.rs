//! A plant model of a GPU for tests: two thermal bodies, leakage, soft and hard firmware throttling, whole-degree sensors.
//!
//! Its parameters are random within wide bounds, wider than those of real products, so that the governor is tested on
//! GPUs that it was not written for.

use std::time::Duration;

use helixflow_control::ClockOrder;
use helixflow_model::{
    ClockReasons, GpuLimits, GpuReading, MegaHertz, MilliCelsius, MilliWatts, Permille, SensorValue,
};

use crate::rig::SimulatedGpu;

/// Seconds of one simulation step.
const STEP: f64 = 0.05;

/// The parameters of a GPU.
#[derive(Clone, Copy, Debug)]
pub struct Design {
    /// Watts at full work and the highest clock, when cool.
    pub watts: f64,
    /// Degrees of the die over the sink at those watts.
    pub die_rise: f64,
    /// Degrees of the sink over the inlet at those watts.
    pub sink_rise: f64,
    /// Seconds in which the die follows the sink.
    pub die_seconds: f64,
    /// Seconds in which the sink follows the inlet.
    pub sink_seconds: f64,
    /// Share of the work's power that grows with the clock, the rest with its cube.
    pub linear: f64,
    /// Seed of the sensors' noise.
    pub seed: u64,
}

impl Design {
    /// A typical datacenter GPU.
    pub const DATACENTER: Self = Self {
        watts: 700.0,
        die_rise: 20.0,
        sink_rise: 32.0,
        die_seconds: 3.0,
        sink_seconds: 40.0,
        linear: 0.3,
        seed: 1,
    };
}

/// The limits of every GPU, in degrees and megahertz.
pub const OPERATING: f64 = 87.0;
pub const SLOWDOWN: f64 = 89.0;
const HIGHEST_CLOCK: f64 = 1980.0;
const LOWEST_CLOCK: f64 = 345.0;

/// The share of its full power that an idle GPU draws.
const IDLE: f64 = 0.12;

/// The state of a GPU.
#[derive(Clone, Debug)]
pub struct Plant {
    design: Design,
    inlet: f64,
    die: f64,
    sink: f64,
    /// The shares of the highest clock that our limit and the firmware permit.
    limit: f64,
    firmware: f64,
    halved: bool,
    work: f64,
    watts: f64,
    throttled_seconds: f64,
    halved_seconds: f64,
    work_done: f64,
    noise_state: u64,
}

impl Plant {
    pub fn new(design: Design, inlet: f64) -> Self {
        Self {
            design,
            inlet,
            die: inlet + IDLE * (design.die_rise + design.sink_rise),
            sink: inlet + IDLE * design.sink_rise,
            limit: 1.0,
            firmware: 1.0,
            halved: false,
            work: 0.0,
            watts: IDLE * design.watts,
            throttled_seconds: 0.0,
            halved_seconds: 0.0,
            work_done: 0.0,
            noise_state: design.seed,
        }
    }

    /// Returns the present clock as a share of the highest.
    fn clock(&self) -> f64 {
        let hard = if self.halved { 0.5 } else { 1.0 };
        self.limit.min(self.firmware).min(hard)
    }

    /// Returns the power at a share of the highest clock, in watts.
    fn power(&self, share: f64, work: f64) -> f64 {
        let leaks = 0.08 * self.design.watts * (1.0 + 0.012 * (self.die - 60.0));
        let switching = self.design.linear * share + (1.0 - self.design.linear) * share * share * share;
        self.design.watts * (IDLE - 0.08 + work * (1.0 - IDLE) * switching) + leaks.max(0.0)
    }

    /// Returns the die's steady temperature at the lowest clock and full work: the lowest that physics permits.
    pub fn coolest(&self, inlet: f64) -> f64 {
        let mut coolest = self.clone();
        for _ in 0..40 {
            let watts = coolest.power(LOWEST_CLOCK / HIGHEST_CLOCK, 1.0);
            coolest.die = inlet + watts / self.design.watts * (self.design.die_rise + self.design.sink_rise);
        }
        coolest.die
    }

    fn step(&mut self, seconds: f64) {
        let busy = self.work > 0.0;
        if self.die > OPERATING && busy {
            self.firmware =
                (self.firmware.min(self.clock()) - 0.03 * (1.0 + self.die - OPERATING) * seconds).max(0.2);
        } else if self.die < OPERATING - 2.0 {
            self.firmware = (self.firmware + 0.01 * seconds).min(1.0);
        }

        self.halved = self.die >= if self.halved { SLOWDOWN - 5.0 } else { SLOWDOWN };
        self.watts = self.power(self.clock(), self.work);

        let share = self.watts / self.design.watts;
        self.die += (self.sink + share * self.design.die_rise - self.die)
            * (seconds / self.design.die_seconds).min(1.0);
        self.sink += (self.inlet + share * self.design.sink_rise - self.sink)
            * (seconds / self.design.sink_seconds).min(1.0);
        self.throttled_seconds += if busy && self.is_throttled() { seconds } else { 0.0 };
        self.halved_seconds += if busy && self.halved { seconds } else { 0.0 };
        self.work_done += self.work * self.clock() * seconds;
    }

    fn is_throttled(&self) -> bool {
        self.halved || self.die > OPERATING || self.firmware < self.limit
    }

    fn reasons(&self) -> ClockReasons {
        let mut reasons = ClockReasons::default();
        let mut add = |reason, holds: bool| reasons = if holds { reasons.union(reason) } else { reasons };
        add(ClockReasons::HARDWARE_THERMAL.union(ClockReasons::HARDWARE_SLOWDOWN), self.halved);
        add(
            ClockReasons::SOFTWARE_THERMAL,
            self.work > 0.0 && (self.die > OPERATING || self.firmware < self.limit),
        );

        add(ClockReasons::REQUESTED, self.work > 0.0 && self.limit < 1.0 && self.limit <= self.firmware);
        add(ClockReasons::IDLE, self.work <= 0.0);
        reasons
    }

    fn reading(&mut self) -> GpuReading {
        let heat = self.noise() * 0.4;
        let power = 1.0 + self.noise() * 0.01;
        GpuReading {
            core: SensorValue::Live(MilliCelsius((self.die + heat).round() as i32 * 1000)),
            power: SensorValue::Live(MilliWatts((self.watts * power * 1000.0) as u32)),
            core_clock: SensorValue::Live(MegaHertz((self.clock() * HIGHEST_CLOCK) as u32)),
            utilization: SensorValue::Live(Permille((self.work * 1000.0) as u16)),
            reasons: SensorValue::Live(self.reasons()),
            ..GpuReading::default()
        }
    }

    /// Returns a random number between -1 and 1, by the constants of Knuth's MMIX generator.
    fn noise(&mut self) -> f64 {
        self.noise_state =
            self.noise_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.noise_state >> 33) as f64 / f64::from(1u32 << 30) - 1.0
    }
}

impl SimulatedGpu for Plant {
    fn limits(&self) -> GpuLimits {
        GpuLimits {
            operating: Some(MilliCelsius((OPERATING * 1000.0) as i32)),
            slowdown: Some(MilliCelsius((SLOWDOWN * 1000.0) as i32)),
            shutdown: None,
            memory: None,
            min_power: None,
            max_power: Some(MilliWatts((self.design.watts * 1000.0) as u32)),
            min_clock: Some(MegaHertz(LOWEST_CLOCK as u32)),
            max_clock: Some(MegaHertz(HIGHEST_CLOCK as u32)),
        }
    }

    fn read(&mut self) -> Option<GpuReading> {
        Some(self.reading())
    }

    fn set_inlet(&mut self, inlet: f64) {
        self.inlet = inlet;
    }

    fn set_clock(&mut self, order: ClockOrder) {
        self.limit = match order {
            ClockOrder::Limit(clock) => f64::from(clock.0) / HIGHEST_CLOCK,
            ClockOrder::Release => 1.0,
        };
    }

    fn advance(&mut self, time: Duration, work: f64) {
        self.work = work;
        let mut rest = time.as_secs_f64();
        while rest > 1e-9 {
            self.step(rest.min(STEP));
            rest -= STEP;
        }
    }

    fn die(&self) -> f64 {
        self.die
    }

    fn sums(&self) -> [f64; 3] {
        [self.throttled_seconds, self.halved_seconds, self.work_done]
    }
}
