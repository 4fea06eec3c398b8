//! The coordinator: Raft, the reconcile loop, node telemetry, the gateway, and the services for operators and nodes.
//!
//! [`run`] is the daemon. [`raft`] holds the replicated state and `telemetry` the nodes' reports; `digests` exchanges reports
//! between regions; `reconcile` compares both with the desired state and proposes changes; `cluster` serves operators and
//! nodes, `gateway` clients; `certificates` lets machines and operators join; `access` knows clients by their keys and tokens, and
//! `quotas` how much they may use; `records` says who has done what; `membership_monitor` keeps this coordinator's own membership correct.
//! [`OfflineDataDir`] works on the data directory of a stopped coordinator.

mod access;
mod backups;
mod certificates;
mod cluster;
mod compliance;
pub mod config;
mod coordinator;
mod digests;
mod error;
mod gateway;
mod gauges;
mod http;
mod membership_monitor;
mod offload;
mod ports;
mod quotas;
pub mod raft;
mod reconcile;
mod records;
mod request_error;
mod tasks;
mod telemetry;
mod threads;

pub use access::TokenIssuer;
pub use backups::BackupConfig;
pub use certificates::hosts;
pub use config::CoordinatorConfig;
pub use coordinator::{CoordinatorServer, run};
pub use error::CoordinatorError;
pub use gateway::RoutingView;
pub use helixflow_cache::AnswerCacheConfig;
pub use helixflow_records::RecordsConfig;
pub use ports::Addresses;
pub use quotas::{OnRedisFailure, RedisConfig, RedisError, RedisMode};
pub use raft::OfflineDataDir;
