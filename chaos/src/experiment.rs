//! Chaos experiments: a steady state, scheduled faults, and the invariants that must hold throughout.
//!
//! ```text
//! definition, fault   the experiment file format; `catalogue` has the built-in experiments
//! selection           which processes a fault hits
//! runner              begins and ends the faults on a testbed, while the `recorder` calls the cluster
//! recording           what clients and coordinators have seen
//! checks, measures    pure: what must never happen, and the figures that have bounds
//! timeline            the time series and events of one run, and their plot
//! results             the runs of each experiment, their statistics and the verdict
//! report              the same as HTML, Markdown and JUnit XML
//! ```

mod catalogue;
mod checks;
mod definition;
mod fault;
mod groups;
mod measures;
mod recorder;
mod recording;
mod report;
mod results;
mod runner;
mod selection;
#[cfg(test)]
mod tests;
mod timeline;

pub use catalogue::{shipped, shipped_baseline};
pub use definition::{BlastRadius, Bound, ClusterDefinition, Experiment, LoadDefinition, SteadyState};
pub(crate) use fault::{ActiveFault, injected};
pub use fault::{Direction, Fault, FaultKind};
pub(crate) use groups::form_groups;
pub use measures::Measure;
pub(crate) use recorder::{FLOOD_TENANT, TENANT, remove_tenant};
pub(crate) use report::escape_markup;
pub use report::report_files;
pub use results::{Baseline, ExperimentResult, RunResult};
pub use runner::check_targets;
pub(crate) use runner::{Testbed, pin_targets, run};
pub use selection::FaultTarget;
pub(crate) use selection::Member;
