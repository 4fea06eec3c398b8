//! Open-loop benchmark of a running cluster: measures latency and throughput at an arrival rate that does not depend on the
//! cluster's speed.
//!
//! ```text
//! measurement   the options, and the outcome of each request
//! load          sends the requests and measures each one
//! energy        reads the power of the GPUs meanwhile
//! report        the results, with confidence intervals, as JSON
//! comparison    statistically significant differences between two reports
//! agents        the closed-loop benchmark with the conversations of coding agents
//! ```

pub mod agents;
mod comparison;
mod energy;
mod load;
mod measurement;
mod report;

pub use comparison::{Difference, Verdict, compare};
pub use load::run_benchmark;
pub use measurement::BenchmarkOptions;
pub use report::{BenchmarkReport, Figure, FigureKind};
