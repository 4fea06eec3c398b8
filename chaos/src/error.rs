//! Errors that prevent an experiment from running. A violated invariant is not an error: it is a result in the report.

use std::io;
use std::path::PathBuf;

use helixflow_client::ClientError;
use helixflow_env::cluster_file::ClusterFileError;
use helixflow_env::config::ConfigError;

/// An experiment that could not run.
#[derive(Debug, thiserror::Error)]
pub enum ChaosError {
    /// The cluster's record cannot be read.
    #[error(transparent)]
    ClusterFile(#[from] ClusterFileError),
    /// A configuration cannot be read.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The address of a recorded process is not on the loopback interface.
    #[error(
        "{id} listens at {address}, which is not on this machine: experiments run on local clusters only"
    )]
    NotLocal {
        /// The process.
        id: String,
        /// Its address.
        address: String,
    },
    /// The recorded process id belongs to another process.
    #[error("process {pid} is not {id} of {cluster}: wait until the cluster is ready, or start it again", cluster = .cluster.display())]
    WrongProcess {
        /// The process in the record.
        id: String,
        /// The process id in the record.
        pid: u32,
        /// The data directory.
        cluster: PathBuf,
    },
    /// The experiment does not fit the cluster, or cannot be read; the text says what to do.
    #[error("{0}")]
    Experiment(String),
    /// The system refuses to begin or end a fault.
    #[error("the faults of {id} cannot be changed: run the experiment as the user who started the cluster")]
    Fault {
        /// The process.
        id: String,
        /// The system's error.
        source: io::Error,
    },
    /// The cluster is unhealthy before the experiment, so its results would mean nothing.
    #[error("the cluster is not healthy: {reason}; wait until `helixflow status` shows every replica ready")]
    NotReady {
        /// What is missing.
        reason: String,
    },
    /// A prompt failed before any fault.
    #[error("a prompt failed before any fault was injected: {reason}; look at `helixflow status`")]
    NoReference {
        /// How the request ended.
        reason: String,
    },
    /// The cluster does not answer.
    #[error(transparent)]
    Client(#[from] ClientError),
}
