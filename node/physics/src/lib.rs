//! A simulated GPU: heat, power, clocks, firmware, and faults.
//!
//! Pure: time, work and seeds are arguments. It uses only additions, multiplications, divisions and comparisons, so a
//! seed gives the same run on every machine. It is cheap enough to simulate a fleet for days, second by second.
//!
//! [`ThermalModel::step`] advances the time under some [`Work`]. [`ThermalModel::reading`] returns what a driver would
//! report, with its rounding, noise and faults; [`ThermalModel::true_state`] returns what no driver knows.
//!
//! Left out: voltage regulators and links except for a constant power, temperature differences across the die, air that
//! one GPU heats for the next (the caller sets the inlet temperature), and the contents of memory: a node adds the
//! devices to the reading.

mod electrical;
mod faults;
mod firmware;
mod gpu;
mod noise;
mod parameters;
mod products;
mod step;
mod thermal;

pub use faults::{GpuFault, SensorReadError, UnknownFault};
pub use gpu::ThermalModel;
pub use parameters::{Clocks, Cooling, HeatPath, Parameters, Power, TemperatureLimits, ThermalMass};
pub use products::{A100_SXM, H100_SXM, L4, MI300X, PRODUCTS};
pub use step::{Airflow, StepTotals, TrueState, Work};
