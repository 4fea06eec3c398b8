//! Tests of the GPU controller through its public interface, with simulated GPUs and arbitrary readings.

#![expect(unreachable_pub, reason = "an integration test has no other crate to reach")]

mod clock;
mod extremes;
mod findings;
mod h100;
mod heat;
mod margin;
mod missing_readings;
mod monotony;
mod plant;
mod read_interval;
mod rig;
mod sensor_faults;
mod stragglers;
