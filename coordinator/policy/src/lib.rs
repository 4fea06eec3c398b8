//! The cluster's decisions as pure functions.
//!
//! [`state`] is the replicated state and its `apply`; [`check`] verifies its invariants; [`validation`] judges
//! the commands of admins; [`deployment_edit`] applies their edits; [`placement`] plans moves of
//! replicas; [`rollout`] replaces versions; [`autoscale`] computes the number of replicas that a demand needs;
//! [`failover`] decides which nodes are lost; [`power`] divides power budgets; [`batch`] paces batches;
//! [`capacity`] forecasts how many people fit into the caches; [`attempts`] decides when a request is given up; [`handover`] records handovers;
//! [`health`] gives each replica its status; [`replica_checks`] finds replicas that answer wrongly or slowly; [`problems`] lists what an admin should mend;
//! [`heat`] selects the thermal changes to record; [`routing`]
//! picks a replica for a request; [`quotas`] limits who may send how many;
//! [`change_rate`] limits the changes of members. Nothing here does IO, reads a clock or draws a random number: indexes, ages and
//! random numbers are arguments. The same arguments give the same decision on every coordinator and in every
//! simulation.

pub mod adapter_fit;
pub mod attempts;
pub mod autoscale;
pub mod batch;
pub mod capacity;
pub mod change_rate;
pub mod check;
pub mod deployment_edit;
pub mod deployment_setup;
pub mod engine_check;
pub mod failover;
pub mod handover;
pub mod health;
pub mod heat;
pub mod measurement;
pub mod model_setup;
pub mod placement;
pub mod power;
pub mod problems;
pub mod quotas;
pub mod replica_checks;
pub mod rollout;
pub mod routing;
pub mod state;
pub mod validation;
