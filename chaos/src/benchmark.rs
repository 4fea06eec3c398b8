//! Open-loop benchmark of a running cluster: measures latency and throughput at an arrival rate that does not depend on the
//! cluster's speed.
//!
//! ```text
//! load          sends the requests and measures each one
//! energy        reads the power of the GPUs meanwhile
//! report        the results, with confidence intervals, as JSON
//! comparison    statistically significant differences between two reports
//! ```

mod comparison;
mod energy;
mod load;
mod report;

pub use comparison::{Difference, Verdict, compare};
pub use load::{BenchmarkOptions, run_benchmark};
pub use report::{BenchmarkReport, Figure, FigureKind};
