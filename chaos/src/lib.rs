//! Chaos experiments, simulations and benchmarks.
//!
//! ```text
//! experiment    faults from a file, a recorder, checks and reports
//!    ├─ target        real processes on this machine
//!    └─ simulation    coordinators and nodes in one thread, in simulated time
//! kill_each     kills each process in turn
//! load          closed-loop clients with repeatable prompts
//! agents, heat, route, prefill,
//! scale         studies on a simulated fleet
//! ```
//!
//! [`benchmark`] measures any running cluster and breaks nothing. An experiment touches only the processes of the cluster in the given
//! data directory, on this machine. It cannot be pointed at a remote endpoint.

pub mod agents;
pub mod benchmark;
mod error;
pub mod experiment;
pub mod heat;
pub mod kill_each;
pub mod load;
mod parallel;
pub mod power;
pub mod prefill;
pub mod route;
pub mod scale;
#[cfg(all(feature = "simulation", tokio_unstable))]
pub mod simulation;
pub mod target;

pub use error::ChaosError;

/// The progress of an experiment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExperimentProgress {
    /// Steps that are done.
    pub done: usize,
    /// Steps in all.
    pub steps: usize,
    /// The current activity.
    pub activity: String,
}
