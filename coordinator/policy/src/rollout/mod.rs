//! Rollouts: [`next_step`] leads a deployment from its old versions to its current one.
//!
//! A step only sets the number of replicas and the traffic of each version. Placement does the rest: it uses spare GPUs, and
//! otherwise displaces old replicas as far as [`Availability`] permits. The phase is in the replicated state, so a new leader
//! continues a rollout; only the observation of a canary starts again.

mod availability;
mod monitor;
mod step;
mod verdict;

pub use availability::Availability;
pub use monitor::{RolloutInputs, RolloutMonitor, VersionHealth};
pub use step::next_step;
