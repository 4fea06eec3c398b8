//! Kills each process of a local cluster in turn, and checks that it returns with its identity.
//!
//! ```text
//! plan          the kills, the load and the bounds
//! run           executes a plan and records a history
//! invariants    pure checks of a history against its plan
//! report        results as a table and as JSON
//! ```

pub mod history;
pub mod invariants;
mod plan;
mod report;
mod run;

pub use plan::{ExperimentPlan, Step, kill_each};
pub use report::Report;
pub use run::run;
