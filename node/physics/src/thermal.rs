//! Heat transfer between three bodies: `C dT/dt = P - (T - T_next) / R` for die, memory and sink.
//!
//! The die is far faster than a time step may be. So die and memory follow the exact solution for a sink whose temperature changes
//! linearly, and the sink follows the implicit midpoint rule. That is stable for any step, does not oscillate, and conserves energy.

use crate::parameters::{HeatPath, ThermalMass};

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

/// The coefficients of a body on the sink, for one length of a step.
#[derive(Clone, Copy, Debug)]
struct Body {
    resistance: f64,
    /// The share of its distance from the equilibrium that is left at the end of the step.
    left: f64,
    /// The share of that distance that is left on average over the step.
    mean_left: f64,
    /// The conductance to the sink on average over the step.
    coupling: f64,
    /// The share of the sink's change by which the body ends ahead of the sink's mean.
    lead: f64,
}

impl Body {
    fn new(mass: ThermalMass, seconds: f64) -> Self {
        let time_constants = seconds / (mass.capacity * mass.resistance);
        let growth = exp_minus_one(time_constants);
        let left = 1.0 / (1.0 + growth);
        let mean_left = growth * left / time_constants;

        Self {
            resistance: mass.resistance,
            left,
            mean_left,
            coupling: mean_left / mass.resistance,
            lead: f64::midpoint(1.0, left) - mean_left,
        }
    }

    /// Returns the heat that would flow into a sink at 0 °C.
    fn outflow(&self, temperature: f64, watts: f64) -> f64 {
        watts * (1.0 - self.mean_left) + self.coupling * temperature
    }

    fn advance(&self, temperature: f64, watts: f64, sink_mean: f64, sink_change: f64) -> f64 {
        let equilibrium = sink_mean + watts * self.resistance;
        equilibrium + (temperature - equilibrium) * self.left + self.lead * sink_change
    }
}

/// Returns `exp(x) - 1` by a series for a quarter of `x`, which gives the same bits on every machine.
fn exp_minus_one(x: f64) -> f64 {
    let quarter = x / 4.0;
    let growth = quarter * (1.0 + quarter * (1.0 / 2.0 + quarter * (1.0 / 6.0 + quarter * (1.0 / 24.0))));
    growth * (4.0 + growth * (6.0 + growth * (4.0 + growth)))
}

/// The coefficients of a time step, which do not depend on temperatures.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeStep {
    die: Body,
    memory: Body,
    sink_inertia: f64,
    air: f64,
}

impl TimeStep {
    /// Returns a step of `seconds`, with a conductance of `air` watts per degree from sink to air. `memory_factor`
    /// multiplies the memory's thermal resistance.
    pub(crate) fn new(thermal: &HeatPath, air: f64, memory_factor: f64, seconds: f64) -> Self {
        let die = Body::new(thermal.die, seconds);
        let memory = ThermalMass { resistance: thermal.memory.resistance * memory_factor, ..thermal.memory };
        let memory = Body::new(memory, seconds);

        // The lead of the two bodies takes its heat from the sink.
        let capacity =
            thermal.sink.capacity + die.lead * thermal.die.capacity + memory.lead * thermal.memory.capacity;
        Self { die, memory, sink_inertia: 2.0 * capacity / seconds, air }
    }

    /// Returns the temperatures after the step.
    pub(crate) fn advance(&self, now: Temperatures, sources: HeatSources, inlet: f64) -> Temperatures {
        let from_bodies =
            self.die.outflow(now.die, sources.die) + self.memory.outflow(now.memory, sources.memory);
        let heat = self.sink_inertia * now.sink + sources.sink + self.air * inlet + from_bodies;
        let mean = heat / (self.sink_inertia + self.air + self.die.coupling + self.memory.coupling);
        let change = 2.0 * (mean - now.sink);

        Temperatures {
            die: self.die.advance(now.die, sources.die, mean, change),
            memory: self.memory.advance(now.memory, sources.memory, mean, change),
            sink: now.sink + change,
        }
    }
}
