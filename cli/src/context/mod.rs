//! The context that a command runs in: its cluster, its credentials, and the files and signals of this machine.
//!
//! - `endpoint` finds the cluster, and `credentials` authenticates to it.
//! - `data_dir`, `machine` and `operator` have the files of a local cluster, of a daemon and of an admin.
//! - `ca` issues bootstrap certificates, and `enrollment` gets one for a standing secret.
//! - `replicas` reads the statuses of replicas, for the commands that wait.
//! - `environment` reads environment variables, and `interrupt` receives shutdown signals.

pub(crate) mod admin_recovery;
pub(crate) mod ca;
pub(crate) mod credentials;
pub(crate) mod data_dir;
pub(crate) mod endpoint;
pub(crate) mod enrollment;
pub(crate) mod environment;
pub(crate) mod http_api;
pub(crate) mod interrupt;
pub(crate) mod machine;
pub(crate) mod node_setup;
pub(crate) mod operator;
pub(crate) mod replicas;
pub(crate) mod reports;
pub(crate) mod subject;
