//! The status of each replica: a phase, and typed conditions. It is the only place that decides whether a replica is ready.
//!
//! For example, node 2 reports that the engine of replica 7 runs, and that one of its GPUs is quarantined. The replica's phase is
//! `Running`, and it has the condition `GpuQuarantined`, which takes it out of service. So gateways send it no request, the planner stops
//! no other replica in reliance on it, `apply --wait` goes on waiting, and `status` and the console print the condition.
//!
//! ```text
//! condition   what can be wrong with a replica, and its effect on requests
//! status      the status of one replica
//! statuses    derives the statuses of all replicas from the state and the nodes' reports
//! waits       why a rollout, a restart or a drain does not advance
//! ```

mod condition;
mod status;
mod statuses;
mod waits;

pub use condition::{Condition, Effect};
pub(crate) use status::ReportedShard;
pub use status::{Phase, ReplicaStatus};
pub(crate) use statuses::MAX_AGE_OF_LOST;
pub use statuses::{Observations, ReplicaStatuses};
pub use waits::{OrderedWork, Wait, WaitReason, waits};
