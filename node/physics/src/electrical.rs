//! The electrical model: speed and power at a given clock.
//!
//! Speed: work consists of time that shrinks with the clock and time that waits for memory, as in the roofline model
//! (Williams, Waterman, Patterson, 2009). Switching power is proportional to voltage squared times clock. Leakage is
//! proportional to voltage squared, and grows with temperature by about 2 % a degree: exponentially, approximated by a
//! quadratic over the range of a die.

use helixflow_base::MegaHertz;

use crate::parameters::{Parameters, Power};
use crate::step::Work;

/// The share of the highest clock below which the compute units cannot use the full memory bandwidth. An estimate:
/// published measurements of token generation show no loss of speed down to about half of the clock.
const FULL_BANDWIDTH_CLOCK: f64 = 0.5;
/// The switching power of compute units that wait for memory, relative to busy ones. An estimate: an H100 draws about
/// 480 W while it generates tokens, and 700 W in matrix products.
const STALLED_SWITCHING: f64 = 0.45;
/// The switching power between two tasks, while the clock is still high, from the clock tree. An estimate: an H100
/// draws about 100 W with an idle program.
const IDLE_SWITCHING: f64 = 0.08;
/// The share of the full memory bandwidth that compute-bound work uses. An estimate.
const COMPUTE_BOUND_BANDWIDTH: f64 = 0.3;
/// The temperature for which leakage is specified.
const LEAKAGE_REFERENCE: f64 = 60.0;
/// The relative growth of leakage per degree, at the reference temperature.
const LEAKAGE_SLOPE: f64 = 0.02;
/// The relative growth per degree squared: the second term of the exponential.
const LEAKAGE_CURVE: f64 = 0.0002;

/// Speed and power at one clock under some work, without leakage, which depends on temperature.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct OperatingPoint {
    /// The clock in MHz.
    pub(crate) clock: f64,
    /// The speed, relative to that at the highest clock.
    pub(crate) speed: f64,
    /// The switching power of the die in watts.
    pub(crate) core: f64,
    /// The power of the memory in watts.
    pub(crate) memory: f64,
    /// The square of the voltage relative to that at the highest clock.
    pub(crate) voltage_squared: f64,
}

impl Parameters {
    /// Returns the speed at a clock, relative to that at the highest one. See [`Work`] for `memory_bound`.
    pub fn speed(&self, clock: MegaHertz, memory_bound: f64) -> f64 {
        let clock = f64::from(clock.0).clamp(self.clocks.min, self.clocks.max) / self.clocks.max;
        clock * work_per_cycle(clock, memory_bound.clamp(0.0, 1.0))
    }
}

/// Returns the work per cycle at a share of the highest clock, relative to that at the highest; exactly 1 there.
fn work_per_cycle(clock: f64, memory_bound: f64) -> f64 {
    if clock >= 1.0 {
        return 1.0;
    }
    let bandwidth = (clock / FULL_BANDWIDTH_CLOCK).min(1.0);
    bandwidth / ((1.0 - memory_bound) * bandwidth + memory_bound * clock)
}

/// Returns the leakage in watts at a die temperature and the voltage of the highest clock.
pub(crate) fn leakage(power: &Power, die: f64) -> f64 {
    let above = die - LEAKAGE_REFERENCE;
    power.leakage * (1.0 + above * (LEAKAGE_SLOPE + above * LEAKAGE_CURVE))
}

impl OperatingPoint {
    /// Returns the operating point under work, at a clock in MHz.
    pub(crate) fn busy(parameters: &Parameters, clock: f64, work: Work) -> Self {
        let power = &parameters.power;
        let share = clock / parameters.clocks.max;
        let voltage = power.voltage_floor + (1.0 - power.voltage_floor) * share;
        let voltage_squared = voltage * voltage;
        let work_per_cycle = work_per_cycle(share, work.memory_bound);
        let speed = share * work_per_cycle;

        let computing = (1.0 - work.memory_bound) * work_per_cycle;
        let switching = computing + (1.0 - computing) * STALLED_SWITCHING;
        let bandwidth = speed * (work.memory_bound + (1.0 - work.memory_bound) * COMPUTE_BOUND_BANDWIDTH);
        Self {
            clock,
            speed,
            core: power.core
                * share
                * voltage_squared
                * (work.busy * switching + (1.0 - work.busy) * IDLE_SWITCHING),
            memory: power.memory_idle + work.busy * bandwidth * power.memory_busy,
            voltage_squared,
        }
    }

    /// Returns the operating point of an idle GPU, with a low, gated clock. `ready` is the one at which work would
    /// run.
    pub(crate) fn idle(parameters: &Parameters, ready: Self) -> Self {
        let power = &parameters.power;
        let share = parameters.clocks.idle / parameters.clocks.max;
        let voltage = power.voltage_floor + (1.0 - power.voltage_floor) * share;
        Self {
            clock: parameters.clocks.idle.min(ready.clock),
            speed: ready.speed,
            core: 0.0,
            memory: power.memory_idle,
            voltage_squared: voltage * voltage,
        }
    }

    /// Returns the power of the whole GPU in watts, given the leakage at the voltage of the highest clock.
    pub(crate) fn power(&self, parameters: &Parameters, leakage: f64) -> f64 {
        parameters.power.other + self.core + self.memory + self.voltage_squared * leakage
    }
}
