//! The heat study compares routing and clock policies in a simulated fleet, on the same requests.
//!
//! ```text
//! scenarios     the simulated days, from `chaos/scenarios`
//! plan          fleet sizes, hours and seeds
//! study         runs all simulations on threads and evaluates them
//!  ├─ trials      chooses the static caps
//!  ├─ metrics     the compared metrics: means, intervals, paired differences
//!  └─ results     metrics, differences, requirements and targets
//! report        tables and plots, and `heat.json` for scripts
//! ```
//!
//! The simulation itself is pure and lies in `helixflow-simulator`; this module adds threads, files and text.

mod machine;
mod metrics;
mod plan;
mod report;
mod results;
pub mod scenarios;
mod study;
mod trials;

pub use machine::Machine;
pub use metrics::{Interval, Metric};
pub use plan::Scale;
pub use report::{ReportError, make_folders, write};
pub use results::{Check, PolicyResults, SecondaryMetrics, StageResults};
pub use scenarios::StudyError;
pub use study::{Options, ScenarioResults, Study, study};
