//! `cluster.json`: the record of a running local cluster. `helixflow up` writes it; commands, experiments and scripts
//! read it.
//!
//! Keys and role names are an interface: they are added, never renamed.

use std::io;
use std::path::{Path, PathBuf};

use crate::Disk;
use serde::{Deserialize, Serialize};

/// The file's name in the data directory.
const FILE_NAME: &str = "cluster.json";

/// The processes of a running local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// The cluster's id.
    pub cluster: String,
    /// Coordinators first, then nodes.
    pub processes: Vec<ProcessRecord>,
}

/// One process of a local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessRecord {
    /// Its id, for instance `coordinator-1`.
    pub id: String,
    /// Coordinator or node.
    pub role: ProcessRole,
    /// Its region.
    pub region: String,
    /// Its process id; 0 until its first start.
    pub pid: u32,
    /// `host:port` for gRPC.
    pub grpc: String,
    /// `host:port` for metrics and health.
    pub http: Option<String>,
    /// `host:port` of the HTTP interface for clients; coordinators alone have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<String>,
}

/// The role of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessRole {
    /// Runs Raft, placement and the gateway.
    Coordinator,
    /// Runs models.
    Node,
}

impl ProcessRole {
    /// The subcommand that runs the process, as in `helixflow node run`.
    #[must_use]
    pub const fn subcommand(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Node => "node",
        }
    }
}

/// The record cannot be read, written or removed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterFileError {
    /// No cluster runs in the data directory.
    #[error("no local cluster runs in {data_dir}: start one with `helixflow up --data-dir {data_dir}`", data_dir = .data_dir.display())]
    NotRunning {
        /// The data directory.
        data_dir: PathBuf,
    },
    /// The record is not valid JSON of this form.
    #[error("{path} is damaged: stop the cluster and start it again", path = .path.display())]
    Damaged {
        /// The record.
        path: PathBuf,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The record cannot be encoded.
    #[error("the cluster's record cannot be encoded; report this")]
    Encoding(#[from] serde_json::Error),
    /// The disk refuses.
    #[error("{path} cannot be accessed: check its permissions and the free disk space", path = .path.display())]
    File {
        /// The record.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

impl ClusterFile {
    /// Reads the record of the cluster that runs in a data directory.
    ///
    /// # Errors
    /// When no cluster runs there, or the record is damaged.
    pub fn read(disk: &dyn Disk, data_dir: &Path) -> Result<Self, ClusterFileError> {
        let path = data_dir.join(FILE_NAME);
        if !disk.exists(&path) {
            return Err(ClusterFileError::NotRunning { data_dir: data_dir.to_owned() });
        }

        match disk.read(&path) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map_err(|source| ClusterFileError::Damaged { path, source })
            }
            Err(source) => Err(ClusterFileError::File { path, source }),
        }
    }

    /// Replaces the record atomically.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn write(&self, disk: &dyn Disk, data_dir: &Path) -> Result<(), ClusterFileError> {
        let path = data_dir.join(FILE_NAME);
        let text = serde_json::to_vec_pretty(self)?;
        disk.write_durably(&path, &text).map_err(|source| ClusterFileError::File { path, source })
    }

    /// Removes the record once nothing runs any more.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn remove(disk: &dyn Disk, data_dir: &Path) -> Result<(), ClusterFileError> {
        let path = data_dir.join(FILE_NAME);
        if disk.exists(&path) {
            disk.remove_file(&path).map_err(|source| ClusterFileError::File { path, source })?;
        }
        Ok(())
    }

    /// The gRPC addresses of the coordinators.
    #[must_use]
    pub fn coordinators(&self) -> Vec<String> {
        let coordinators = self.processes.iter().filter(|process| process.role == ProcessRole::Coordinator);
        coordinators.map(|process| process.grpc.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::disk::MemoryDisk;

    use super::*;

    #[test]
    fn the_record_keeps_its_form() {
        let record = ClusterFile {
            cluster: "00ff".to_owned(),
            processes: vec![ProcessRecord {
                id: "coordinator-1".to_owned(),
                role: ProcessRole::Coordinator,
                region: "a".to_owned(),
                pid: 7,
                grpc: "127.0.0.1:20001".to_owned(),
                http: Some("127.0.0.1:20002".to_owned()),
                api: Some("127.0.0.1:20003".to_owned()),
            }],
        };

        let disk = MemoryDisk::default();
        record.write(&disk, Path::new("/")).expect("a write");
        assert_eq!(ClusterFile::read(&disk, Path::new("/")).expect("the record"), record);

        let bytes = disk.read(Path::new("/cluster.json")).expect("a file");
        let json: serde_json::Value = serde_json::from_slice(&bytes).expect("JSON");
        assert_eq!(json["processes"][0]["role"], "coordinator");
        assert_eq!(record.coordinators(), ["127.0.0.1:20001"]);
    }

    #[test]
    fn a_missing_record_says_how_to_start_a_cluster() {
        let error =
            ClusterFile::read(&MemoryDisk::default(), Path::new("/")).map_err(|error| error.to_string());
        assert!(error.is_err_and(|text| text.contains("helixflow up")));
    }
}
