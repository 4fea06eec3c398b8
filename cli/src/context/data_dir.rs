//! The data directory of a local cluster and the paths in it.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::ValueHint;
use helixflow_env::cluster_file::{ClusterFile, ClusterFileError};
use helixflow_env::config::expand_path;
use helixflow_env::{Disk, Env};

use crate::context::credentials::open_certificate;
use crate::context::environment::{user_dir, variable};

/// The environment variable with the data directory of a local cluster.
const DATA_DIR: &str = "HELIXFLOW_DATA_DIR";

/// The option that names the data directory of a local cluster.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct DataDirOption {
    /// Data directory of the local cluster [default: HELIXFLOW_DATA_DIR, then ~/.local/state/helixflow]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    data_dir: Option<PathBuf>,
}

impl DataDirOption {
    /// Whether the user gave it.
    pub(crate) const fn is_given(&self) -> bool {
        self.data_dir.is_some()
    }

    /// The directory that the option, the environment or else the default names.
    pub(crate) fn resolve(&self) -> anyhow::Result<DataDir> {
        let path = match (&self.data_dir, variable(DATA_DIR)) {
            (Some(path), _) => path.clone(),
            (None, Some(path)) => match path.to_str() {
                Some(text) => expand_path(text).map_err(anyhow::Error::msg).context(DATA_DIR)?,
                None => path.into(),
            },
            (None, None) => user_dir("XDG_STATE_HOME", ".local/state").context(
                "there is no home directory for the cluster's data: name a directory with --data-dir, or set HOME",
            )?,
        };
        DataDir::new(&path)
    }
}

/// Whether the environment names the data directory.
pub(crate) fn is_in_environment() -> bool {
    variable(DATA_DIR).is_some()
}

/// The data directory of a local cluster. The path is absolute, so that it is valid from any working directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DataDir(PathBuf);

impl DataDir {
    /// The directory at this path; it need not exist yet.
    pub(crate) fn new(path: &Path) -> anyhow::Result<Self> {
        std::path::absolute(path)
            .map(Self)
            .with_context(|| format!("{} is not a valid path of a folder", path.display()))
    }

    /// The directory's path.
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Reads the record of the running cluster.
    pub(crate) fn running_cluster(&self, disk: &dyn Disk) -> anyhow::Result<ClusterFile> {
        ClusterFile::read(disk, &self.0).map_err(|error| match error {
            ClusterFileError::NotRunning { .. } => {
                anyhow::anyhow!("{error}, or name a running cluster with --endpoint HOST:PORT")
            }
            ClusterFileError::Damaged { .. }
            | ClusterFileError::Encoding(_)
            | ClusterFileError::File { .. } => error.into(),
        })
    }

    /// Locked while `up` runs on the directory.
    pub(crate) fn lock(&self) -> PathBuf {
        self.0.join("lock")
    }

    /// The ids, regions and ports of the cluster.
    pub(crate) fn layout(&self) -> PathBuf {
        self.0.join("layout.json")
    }

    /// The CA. A cluster without mTLS has none.
    pub(crate) fn authority(&self) -> PathBuf {
        self.0.join("authority.json")
    }

    /// Exists if the user wants a cluster without mTLS.
    pub(crate) fn stays_open(&self) -> PathBuf {
        self.0.join("stays-open")
    }

    /// The certificate with which the user operates the cluster.
    pub(crate) fn operator(&self) -> PathBuf {
        self.0.join("operator.pem")
    }

    /// The certificate of one process.
    pub(crate) fn certificate(&self, process: &str) -> PathBuf {
        self.process_dir(process).join("certificate.pem")
    }

    /// Returns this environment with the user's certificate, if the cluster uses mTLS.
    pub(crate) fn secured(&self, env: &Env) -> anyhow::Result<Env> {
        let path = self.operator();
        Ok(if env.disk.exists(&path) {
            env.clone().with_tls(open_certificate(env, &path)?)
        } else {
            env.clone()
        })
    }

    /// Model files, shared by all nodes.
    pub(crate) fn models(&self) -> PathBuf {
        self.0.join("models")
    }

    /// The folder with the logs of all processes.
    pub(crate) fn logs(&self) -> PathBuf {
        self.0.join("logs")
    }

    /// The log of one process.
    pub(crate) fn log(&self, process: &str) -> PathBuf {
        self.logs().join(format!("{process}.log"))
    }

    /// The data directory of one process.
    pub(crate) fn process_dir(&self, process: &str) -> PathBuf {
        self.0.join(process)
    }

    /// The configuration of one process.
    pub(crate) fn config(&self, process: &str) -> PathBuf {
        self.process_dir(process).join("config.toml")
    }
}

#[cfg(test)]
mod tests {
    use helixflow_env::disk::MemoryDisk;

    use super::*;

    #[test]
    fn without_a_running_cluster_the_error_says_how_to_start_or_name_one() {
        let dir = DataDir::new(Path::new("/")).expect("a path");
        let error = dir.running_cluster(&MemoryDisk::default()).map_err(|error| error.to_string());
        assert!(error.is_err_and(|text| text.contains("helixflow up") && text.contains("--endpoint")));
    }
}
