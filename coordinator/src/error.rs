//! Fatal errors: why a coordinator fails to start or exits.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use helixflow_cache::CacheError;
use helixflow_checkpoints::StoreError;
use helixflow_env::config::ConfigError;
use helixflow_env::net::TlsError;
use helixflow_gateway::quotas::RedisError;
use helixflow_model::{CoordinatorId, Incarnation};
use helixflow_raft::{RaftStartError, RaftStopped, UnreadableEntry};
use helixflow_records::postgres::DatabaseError;

/// Why a coordinator does not start, or stops by itself.
#[derive(Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// The HTTP client for notifications cannot be made.
    #[error("notifications cannot be sent: check HTTPS_PROXY and SSL_CERT_FILE")]
    Webhooks(#[source] std::io::Error),
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The certificate cannot be used.
    #[error(transparent)]
    Certificate(#[from] TlsError),
    /// Redis cannot be used as configured.
    #[error(transparent)]
    Redis(#[from] RedisError),
    /// The semantic cache cannot be used as configured.
    #[error(transparent)]
    Cache(#[from] CacheError),
    /// PostgreSQL cannot be used as configured.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// The object store for backups cannot be used as configured.
    #[error("backups.store")]
    Store(#[from] StoreError),
    /// Without a certificate it would serve everybody.
    #[error(
        "the cluster requires mTLS, but this coordinator has no certificate: \
         remove it from the cluster, and let its machine join again"
    )]
    NoCertificate,
    /// The data directory cannot be created.
    #[error("data_dir {path} cannot be created: check its parent and the permissions")]
    DataDir {
        /// The folder.
        path: PathBuf,
        /// The error of the disk.
        source: io::Error,
    },
    /// A reload has failed.
    #[error("the reload has failed")]
    Reload(#[source] io::Error),
    /// Another process has locked the data directory.
    #[error(
        "data_dir {path} is in use by another process: stop that one, or give this one a folder of its own"
    )]
    InUse {
        /// The folder.
        path: PathBuf,
        /// The error of the disk.
        source: io::Error,
    },
    /// A port cannot be opened.
    #[error(
        "{key} {address} cannot be opened: another process may use the port; stop that one, or set another port"
    )]
    Bind {
        /// The configuration's key.
        key: &'static str,
        /// The address.
        address: SocketAddr,
        /// The error of the system.
        source: io::Error,
    },
    /// A runtime's threads cannot be started.
    #[error("the threads of {name} cannot be started: raise the process limit")]
    Threads {
        /// Which threads.
        name: &'static str,
        /// The error of the system.
        source: io::Error,
    },
    /// Raft does not start.
    #[error(transparent)]
    Raft(#[from] RaftStartError),
    /// Raft has stopped by itself: nothing may be written any more.
    #[error("Raft has stopped: {reason}; check the disk of data_dir, then start this coordinator again")]
    RaftEnded {
        /// Why.
        reason: String,
    },
    /// It is no longer a member.
    #[error(
        "{id} was removed from the cluster, as {by} reports: this process stops. To make it a member again, give it a new id and an empty data_dir, start it, and run helixflow coordinator add"
    )]
    Removed {
        /// This coordinator.
        id: CoordinatorId,
        /// The coordinator that reports it.
        by: CoordinatorId,
    },
    /// The cluster has begun a new incarnation without it.
    #[error(
        "the cluster was restored or recovered as {theirs}, as {by} reports, while {id} still holds {ours}: this process stops, and keeps its data. `helixflow coordinator changes --config FILE` lists what it has accepted meanwhile. Then give it a new id and an empty data_dir, start it, and run helixflow coordinator add"
    )]
    Overtaken {
        /// This coordinator.
        id: CoordinatorId,
        /// The coordinator that reports it.
        by: CoordinatorId,
        /// The incarnation that it holds.
        ours: Incarnation,
        /// The current incarnation.
        theirs: Incarnation,
    },
    /// The marker of a superseded coordinator cannot be read.
    #[error(
        "{path} says that a later incarnation has replaced this coordinator, but cannot be read: check its permissions"
    )]
    SupersededMarker {
        /// The file.
        path: PathBuf,
        /// The error of the disk.
        source: io::Error,
    },
    /// The log has an entry that this build cannot read.
    #[error(transparent)]
    Unreadable(Arc<UnreadableEntry>),
    /// A server has stopped by itself.
    #[error("the {name} server has stopped: see the log, then start this coordinator again")]
    Server {
        /// Which server.
        name: &'static str,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl CoordinatorError {
    /// Whether the cluster continues without this coordinator, so that a restart is pointless.
    pub const fn is_no_member(&self) -> bool {
        matches!(self, Self::Removed { .. } | Self::Overtaken { .. })
    }
}

impl From<RaftStopped> for CoordinatorError {
    fn from(ended: RaftStopped) -> Self {
        match ended {
            RaftStopped::Unreadable(entry) => Self::Unreadable(entry),
            RaftStopped::Core(reason) => Self::RaftEnded { reason },
        }
    }
}
