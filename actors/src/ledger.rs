//! The node ledger: the desired state that this node has accepted, saved before it is applied.
//!
//! So a node that restarts while no coordinator answers still knows its id and its shards, never goes back to an older
//! desired state, and finds the present coordinators although its configuration names earlier ones.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_control::AcceptedState;
use helixflow_env::Disk;
use helixflow_model::{ModelId, NodeId};
use serde::{Deserialize, Serialize};

/// The version of the file format. A file of any other version is refused.
const FORMAT: u32 = 1;

/// What the ledger holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    /// The id that the cluster gave this node.
    pub(crate) node: Option<NodeId>,
    /// The desired state that it runs.
    pub(crate) accepted: AcceptedState,
    /// The coordinators that the cluster has named, `host:port` each.
    pub(crate) coordinators: Vec<String>,
}

impl Record {
    /// Returns the models of the accepted shards; `None` if the node has never joined.
    pub(crate) fn models(&self) -> Option<BTreeSet<ModelId>> {
        self.node.map(|_| self.accepted.shards.values().map(|shard| shard.spec.id.clone()).collect())
    }
}

/// The file `accepted.json`. Its keys must not change: nodes read the files of earlier versions.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    format: u32,
    node: Option<NodeId>,
    accepted: AcceptedState,
    /// Missing where the cluster had not named any yet.
    #[serde(default)]
    coordinators: Vec<String>,
}

/// Why the ledger cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    /// The disk returned an error.
    #[error("cannot {action} {path}; check the disk's space and the folder's permissions")]
    Disk {
        /// `read` or `write`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The file is not valid.
    #[error(
        "{path} is damaged or from another version; remove it, and the node fetches its desired state from the cluster"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The error.
        source: serde_json::Error,
    },
    /// Another version of the program wrote the file.
    #[error(
        "{path} has format {found}, this build reads format {FORMAT}; run the build that wrote it, or remove the file"
    )]
    Format {
        /// The file.
        path: PathBuf,
        /// The version of its format.
        found: u32,
    },
}

/// The ledger's file.
#[derive(Debug)]
pub(crate) struct Ledger {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl Ledger {
    /// Opens the ledger in the node's data folder, which is created if it is missing.
    pub(crate) fn open(disk: Arc<dyn Disk>, folder: &Path) -> Result<Self, LedgerError> {
        let ledger = Self { disk, path: folder.join("accepted.json") };
        ledger.disk.create_dir_all(folder).map_err(|source| ledger.disk_error("write", source))?;
        Ok(ledger)
    }

    /// Returns the last record; an empty one where there is no file.
    pub(crate) fn read(&self) -> Result<Record, LedgerError> {
        let bytes = match self.disk.read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Record::default()),
            Err(source) => return Err(self.disk_error("read", source)),
        };

        let damaged = |source| LedgerError::Damaged { path: self.path.clone(), source };
        let format = serde_json::from_slice::<serde_json::Value>(&bytes).map_err(damaged)?;
        match format.get("format").and_then(serde_json::Value::as_u64) {
            Some(found) if found != u64::from(FORMAT) => {
                let found = u32::try_from(found).unwrap_or(u32::MAX);
                Err(LedgerError::Format { path: self.path.clone(), found })
            }
            _ => {
                let File { node, accepted, coordinators, .. } =
                    serde_json::from_slice(&bytes).map_err(damaged)?;
                Ok(Record { node, accepted, coordinators })
            }
        }
    }

    /// Replaces the record, durably. Blocks for about one flush of the disk, since the desired state changes seldom.
    pub(crate) fn write(&self, record: &Record) -> Result<(), LedgerError> {
        let Record { node, accepted, coordinators } = record.clone();
        let damaged = |source| LedgerError::Damaged { path: self.path.clone(), source };
        let file = File { format: FORMAT, node, accepted, coordinators };
        let bytes = serde_json::to_vec_pretty(&file).map_err(damaged)?;
        self.disk.write_durably(&self.path, &bytes).map_err(|source| self.disk_error("write", source))
    }

    fn disk_error(&self, action: &'static str, source: io::Error) -> LedgerError {
        LedgerError::Disk { action, path: self.path.clone(), source }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_control::DesiredShard;
    use helixflow_env::disk::MemoryDisk;
    use helixflow_model::{
        Bytes, Epoch, Fence, Generation, Incarnation, LayerRange, ModelId, ModelSource, ModelSpec, ReplicaId,
        ShardAssignment,
    };

    use super::*;

    fn ledger() -> Ledger {
        Ledger::open(Arc::new(MemoryDisk::default()), Path::new("/node")).expect("a working disk")
    }

    /// A file as earlier versions write it.
    const FILE: &str = r#"{
  "format": 1,
  "node": 3,
  "accepted": {
    "incarnation": 1,
    "epoch": 7,
    "assignments": {
      "4": {
        "replica": {
          "fence": {
            "replica": 4,
            "generation": 2
          },
          "epoch": 6,
          "model": "m",
          "version": "1",
          "layers": {
            "first": 0,
            "end": 2
          }
        },
        "spec": {
          "id": "m",
          "version": "1",
          "architecture": "llama",
          "layers": 2,
          "context": 64,
          "memory": 1,
          "sha256": "0000000000000000000000000000000000000000000000000000000000000000",
          "size": 3,
          "sources": [
            {
              "path": "/models/m.gguf"
            }
          ],
          "replicas": 1,
          "requires": {
            "vendors": [],
            "features": []
          }
        }
      }
    }
  },
  "coordinators": [
    "c-1:7100"
  ]
}"#;

    /// The record in that file.
    fn record() -> Record {
        let model = ModelId::new("m").expect("a valid name");
        let fence = Fence { replica: ReplicaId(4), generation: Generation(2) };
        let shard = DesiredShard {
            replica: ShardAssignment {
                fence,
                epoch: Epoch(6),
                model: model.clone(),
                version: "1".to_owned(),
                layers: LayerRange { first: 0, end: 2 },
                peers: Vec::new(),
                peer_uuids: Vec::new(),
                group: None,
                chunks: Vec::new(),
                holders: Vec::new(),
                regions: Vec::new(),
                gpus: Vec::new(),
                gpu_share: Default::default(),
            },
            spec: ModelSpec {
                layers: 2,
                context: 64,
                size: Bytes(3),
                sources: vec![ModelSource::Path("/models/m.gguf".to_owned())],
                ..ModelSpec::fixture(model, Bytes(1))
            },
        };

        let accepted = AcceptedState {
            incarnation: Incarnation(1),
            epoch: Epoch(7),
            shards: [(fence.replica, shard)].into(),
        };
        Record { node: Some(NodeId(3)), accepted, coordinators: vec!["c-1:7100".to_owned()] }
    }

    #[test]
    fn a_record_is_read_back_and_a_missing_one_is_empty() {
        let ledger = ledger();
        assert_eq!(ledger.read().ok(), Some(Record::default()));
        ledger.write(&record()).expect("a working disk");
        assert_eq!(ledger.read().ok(), Some(record()));
    }

    #[test]
    fn the_file_is_byte_for_byte_that_of_earlier_versions() {
        let ledger = ledger();
        ledger.write(&record()).expect("a working disk");
        let bytes = ledger.disk.read(&ledger.path).expect("a file");
        assert_eq!(String::from_utf8(bytes).expect("text"), FILE);
    }

    #[test]
    fn a_file_of_another_version_is_refused_with_the_next_step() {
        let ledger = ledger();
        for (text, expected) in [
            (r#"{"format": 2, "more": true}"#, "has format 2"),
            (r#"{"format": 1}"#, "is damaged"),
            ("{", "is damaged"),
        ] {
            ledger.disk.write_durably(&ledger.path, text.as_bytes()).expect("a working disk");
            let message = ledger.read().map_err(|error| error.to_string()).expect_err("a bad file");
            assert!(message.contains(expected) && message.contains("remove"), "{message}");
        }
    }
}
