//! The benchmark of a running cluster: requests arrive at their own pace, however slow the cluster is, and it tells how fast they are answered.
//!
//! ```text
//! load          sends the requests and measures each one
//! energy        reads the power of the boards meanwhile
//! report        their figures, with confidence intervals, as JSON
//! comparison    what differs between two reports by more than chance
//! ```

mod comparison;
mod energy;
mod load;
mod report;

pub use comparison::{Difference, Verdict, compare};
pub use load::{BenchmarkOptions, run_benchmark};
pub use report::{BenchmarkReport, Figure, FigureKind};
