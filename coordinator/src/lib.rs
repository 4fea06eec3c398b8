//! The coordinator: connects Raft and the gateway, runs the reconcile loop, and serves operators and nodes.
//!
//! [`run`] is the daemon. [`raft`] holds the replicated state, `telemetry` receives the nodes' reports, and `digests` exchanges them
//! between regions; `reconcile` compares both with the desired state and proposes changes; `cluster` serves operators and
//! nodes; `certificates` lets machines and operators join; `access` knows clients by their keys and tokens, and `quotas` shares
//! their rate limits between coordinators; `records` says who has done what; `membership_monitor` keeps this coordinator's own
//! membership correct; `problems` lists what is wrong, and `notifications` tells webhooks of it; `reload` passes the
//! ports and the data on to a new process.
//! [`CoordinatorConfig::open_offline`] opens the data directory of a stopped coordinator.

mod access;
pub mod agent_settings;
mod backups;
mod batches;
mod certificates;
mod clock;
mod cluster;
mod compliance;
pub mod config;
mod console;
mod coordinator;
pub mod deployment_keys;
mod digests;
mod error;
mod gauges;
mod http;
pub mod local_backups;
mod membership_monitor;
mod models;
mod notifications;
mod offline;
mod offload;
mod operations;
mod ports;
mod power;
mod problems;
mod quotas;
mod reconcile;
mod records;
mod reload;
#[cfg(test)]
mod simulation;
mod stop_steps;
mod superseded;
mod tasks;
mod telemetry;
mod threads;

pub use access::TokenIssuer;
pub use backups::BackupConfig;
pub use certificates::{EnrollmentSecret, EnrollmentSecretError, binary_path, hosts};
pub use config::CoordinatorConfig;
pub use console::ConsoleConfig;
pub use coordinator::{CoordinatorServer, run};
pub use error::CoordinatorError;
pub use helixflow_cache::SemanticCacheConfig;
pub use helixflow_gateway::quotas::{OnRedisFailure, RedisConfig, RedisError, RedisMode};
pub use helixflow_gateway::{CorsConfig, RoutingView};
pub use helixflow_policy::problems::{ClusterProblem, ProblemSeverity, certificate_problem};
pub use helixflow_policy::state::NOBODY;
pub use helixflow_raft::{self as raft, OfflineDataDir};
pub use helixflow_records::RecordsConfig;
pub use notifications::{NotificationsConfig, WebhookTransport};
pub use ports::Addresses;
pub use reload::{OwnCommand, ReloadError, request_reload};
pub use superseded::Superseded;
