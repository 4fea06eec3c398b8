//! ClusterService: bootstrap, status, coordinators, nodes and their desired state, models, tenants, keys and backups.
//!
//! Any coordinator answers. Writes go through the log at the leader. Each response contains whether a majority confirmed it, or
//! how old it may be.

mod backup;
mod changes;
mod freshness;
mod leader_plan;
mod member;
mod members;
mod service;
mod status;
mod tenants;
mod warnings;
mod watch;
mod writes;

use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::cluster_service_server::ClusterServiceServer;

use crate::offload::Offloaded;
use crate::records::Audited;
pub(crate) use leader_plan::LeaderPlan;
pub(crate) use service::Service;
pub(crate) use writes::{check_outcome, context, refusal_status, unexpected_outcome};

/// Calls the service of this process, without a network.
pub(crate) type Client = ClusterServiceClient<Offloaded<Audited<ClusterServiceServer<Service>>>>;
