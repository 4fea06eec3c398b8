//! Heat transfer between three bodies, integrated by the implicit midpoint rule.
//!
//! `C dT/dt = P - (T - T_next) / R` for die, memory and sink. The rule is unconditionally stable, of second order, and
//! conserves energy. For this arrangement (two bodies on a third) its equations have a closed solution.

use crate::parameters::HeatPath;

/// Temperatures in degrees Celsius.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Temperatures {
    pub(crate) die: f64,
    pub(crate) memory: f64,
    pub(crate) sink: f64,
}

/// The heat that is generated in each body, in watts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeatSources {
    pub(crate) die: f64,
    pub(crate) memory: f64,
    pub(crate) sink: f64,
}

/// The coefficients of a body on the sink: `2C/h`, `1/(2C/h + G)`, `G/(2C/h + G)`.
#[derive(Clone, Copy, Debug)]
struct Coefficients {
    inertia: f64,
    gain: f64,
    conducted: f64,
}

impl Coefficients {
    fn new(capacity: f64, resistance: f64, per_half: f64) -> Self {
        let inertia = capacity * per_half;
        let conductance = 1.0 / resistance;
        let gain = 1.0 / (inertia + conductance);
        Self { inertia, gain, conducted: conductance * gain }
    }

    /// Returns the heat that flows into the sink for each degree by which it is colder.
    fn coupling(&self) -> f64 {
        self.conducted * self.inertia
    }
}

/// The coefficients of a time step, which do not depend on temperatures.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeStep {
    die: Coefficients,
    memory: Coefficients,
    sink_inertia: f64,
    air: f64,
    sink_gain: f64,
}

impl TimeStep {
    /// Returns a step of `seconds`, with a conductance of `air` watts per degree from sink to air. `memory_factor`
    /// multiplies the memory's thermal resistance.
    pub(crate) fn new(thermal: &HeatPath, air: f64, memory_factor: f64, seconds: f64) -> Self {
        let per_half = 2.0 / seconds;
        let die = Coefficients::new(thermal.die.capacity, thermal.die.resistance, per_half);
        let memory =
            Coefficients::new(thermal.memory.capacity, thermal.memory.resistance * memory_factor, per_half);
        let sink_inertia = thermal.sink.capacity * per_half;
        let sink_gain = 1.0 / (sink_inertia + air + die.coupling() + memory.coupling());
        Self { die, memory, sink_inertia, air, sink_gain }
    }

    /// Returns the temperatures after the step.
    pub(crate) fn advance(&self, now: Temperatures, sources: HeatSources, inlet: f64) -> Temperatures {
        let die = self.die.inertia * now.die + sources.die;
        let memory = self.memory.inertia * now.memory + sources.memory;
        let sink = self.sink_inertia * now.sink + sources.sink + self.air * inlet;
        let middle = (sink + self.die.conducted * die + self.memory.conducted * memory) * self.sink_gain;
        Temperatures {
            die: 2.0 * (die * self.die.gain + self.die.conducted * middle) - now.die,
            memory: 2.0 * (memory * self.memory.gain + self.memory.conducted * middle) - now.memory,
            sink: 2.0 * middle - now.sink,
        }
    }
}
