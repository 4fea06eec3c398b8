//! Placement: [`plan()`] compares the desired replicas with the existing ones and returns the moves, each with its
//! reason.
//!
//! Each model gets its desired number of replicas (0 for none) on live nodes with enough memory, at most one on each node; `Rank` in
//! `capacity` orders the nodes. A replica that no node has memory for is split over several, which are in one zone if possible, since
//! their activations travel from one to the next. A healthy one is never moved. A model with
//! too few replicas is reported as a [`Shortfall`]. GPUs count as well: a model's requirements limit their kinds, nodes whose GPUs
//! are all hot receive no shards, and shards are moved away from draining GPUs.

mod capacity;
mod context_fit;
mod demand;
mod drain;
mod failures;
mod losses;
mod obstacle;
mod pipeline;
mod plan;
mod planner;

pub use context_fit::{NoContextFits, longest_context};
pub use drain::MAX_REPLACEMENTS;
pub use failures::{FailureLog, ShardFailure};
pub use losses::LossLog;
pub use obstacle::Obstacle;
pub use plan::{BlockedModel, PlacementInputs, PlacementPlan, Shortfall, ShortfallReason};
pub use planner::{explain, plan};
