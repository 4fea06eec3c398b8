//! ClusterService and DeploymentService: bootstrap, status, coordinators, nodes and their desired state, models, tenants, keys and
//! backups.
//!
//! Any coordinator answers. Writes go through the log at the leader. Each response contains whether a majority confirmed it, or
//! how old it may be.

mod backup;
mod changes;
mod demand;
mod deployments;
mod freshness;
mod join;
mod leader_plan;
mod member;
mod members;
mod model_status;
mod service;
mod status;
mod tenants;
mod watch;
mod writes;

pub(crate) use demand::report_demand;
pub(crate) use deployments::Deployments;
pub(crate) use freshness::confirm_state;
pub(crate) use leader_plan::LeaderPlan;
pub(crate) use service::Service;
pub(crate) use watch::prefetch_order;
pub(crate) use writes::{check_outcome, context, refusal_status, unexpected_outcome, write_context};
