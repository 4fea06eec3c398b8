//! Fatal errors of a node, at startup or while it runs.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use helixflow_env::net::TlsError;

use crate::device::{ActiveClockLimit, JournalError};
use crate::identity::IdentityError;

/// An error that keeps a node from starting or ends it.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The node's identity cannot be read or stored.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The certificate cannot be used.
    #[error(transparent)]
    Certificate(#[from] TlsError),
    /// Another process uses the data folder.
    #[error("{path} is in use by another process; stop that process, or give this node another data_dir")]
    InUse {
        /// The data folder.
        path: PathBuf,
    },
    /// The data folder cannot be locked.
    #[error("cannot lock {path}; check the folder's permissions")]
    Lock {
        /// The data folder.
        path: PathBuf,
        /// The error of the disk.
        source: io::Error,
    },
    /// A port cannot be opened.
    #[error("cannot listen on {address} ({key}.listen); free the port or configure another one")]
    Port {
        /// `grpc` or `http`.
        key: &'static str,
        /// The address.
        address: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The journal of clock limits cannot be read.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// A clock limit that an earlier run left on a GPU could not be released.
    #[error(transparent)]
    StillSet(#[from] ActiveClockLimit),
    /// The containers of an earlier run could not be removed.
    #[error("cannot remove the node's containers; check that Docker or Podman runs")]
    Containers(#[source] io::Error),
    /// The engines of an earlier run could not be stopped.
    #[error("cannot stop the node's engines; look for a process that hangs in the GPU driver")]
    Engines(#[source] io::Error),
    /// The table of the engines' firewall could not be removed.
    #[error("cannot remove the engines' firewall; `nft list tables` shows its table")]
    Firewall(#[source] io::Error),
    /// The node must have GPUs, and has none.
    #[error("no GPU was found, and this node needs one: {0}. To run without one, set `require_gpus = false`")]
    NoGpu(String),
    /// The GPUs do not run the kernels.
    #[error("this node cannot compute on a GPU; fix the cause, or choose the processor `cpu`")]
    Gpu(#[from] helixflow_gpu::GpuError),
    /// The actors could not start.
    #[error(transparent)]
    Start(#[from] helixflow_actors::ActorStartError),
    /// The actors have stopped.
    #[error("the node's actors have stopped; see the log for the cause")]
    Actors,
    /// The gRPC or HTTP server has failed.
    #[error("the {key} server has failed")]
    Server {
        /// `grpc` or `http`.
        key: &'static str,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}
