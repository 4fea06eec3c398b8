//! Rollouts: [`RolloutMonitor`] leads each deployment from its old versions to its current one.
//!
//! An admin or the autoscaler sets the size of a deployment. A step of its rollout only divides that size and the traffic among the
//! versions. Placement does the rest: it uses spare GPUs, and otherwise displaces old replicas as far as [`Availability`] permits. The
//! phase is in the replicated state, so a new leader continues a rollout; only the observation of a canary starts again.

mod adapters;
mod availability;
mod crashes;
mod division;
mod forecast;
mod health;
mod monitor;
mod prefill;
mod regression;
mod step;
mod verdict;

pub use availability::Availability;
pub use forecast::{RolloutForecast, forecast};
pub use monitor::RolloutMonitor;
