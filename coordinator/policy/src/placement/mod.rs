//! Placement: [`plan()`] compares the desired replicas with the existing ones and returns the moves, each with its
//! reason.
//!
//! Each model gets its desired number of replicas (0 for none) on live nodes with enough memory and free GPUs; `Rank` in `search`
//! orders the nodes. A replica that no node has memory for is split over several, which are in one zone if possible, since
//! their activations travel from one to the next. A group gets all its nodes in one zone, or none.
//! A healthy one moves only to make room for a larger one, but a rollout, a
//! higher priority or, with autoscaling, a greater need can displace it. A model with too few replicas is reported as a
//! [`Shortfall`]. A model's requirements limit the kinds of its GPUs, hot GPUs receive no shards, and shards are moved away from
//! draining GPUs.

mod adoption;
mod capacity;
mod context_fit;
mod demand;
mod drain;
mod engine_obstacles;
mod failures;
mod fill;
mod gpu_needs;
mod gpu_pool;
mod group;
mod health;
mod losses;
mod parallel_sizes;
mod pipeline;
mod plan;
mod planner;
mod preemption;
mod restarts;
mod roles;
mod room;
mod search;
mod sharing;
mod silence;
mod sizing;
mod standby;
mod supply;
mod surplus;
mod unfit_reason;

pub use context_fit::{NoContextFits, longest_context, memory_estimates};
pub(crate) use context_fit::{gpu_memory_limit, longest_context_within, placeable_replicas};
pub use drain::MAX_REPLACEMENTS;
pub use engine_obstacles::{EngineObstacle, EngineObstacles, VerdictWait, engine_obstacles};
pub use failures::{FailureLog, ShardFailure};
pub(crate) use gpu_needs::is_on_attached_engine;
pub use losses::LossLog;
pub(crate) use parallel_sizes::choose_parallelism;
pub use plan::{BlockedModel, PlacementInputs, PlacementPlan, PlanObstacles, Shortfall, ShortfallReason};
pub use planner::{explain, plan};
pub use sharing::ElasticDemand;
pub use silence::MIN_WAIT_FOR_RETURN;
pub(crate) use sizing::LONG_CONVERSATION;
pub use sizing::MemoryEstimate;
pub use supply::SupplyLimit;
pub use unfit_reason::UnfitReason;
