//! The marker of a coordinator that has met a later incarnation of its cluster.
//!
//! Without it, the old coordinators could form a quorum again if they were started while the sites cannot talk.

use std::io;
use std::path::Path;

use helixflow_env::Disk;
use helixflow_model::{CoordinatorId, Incarnation};
use helixflow_policy::state::Fork;
use helixflow_raft::SUPERSEDED;
use serde::{Deserialize, Serialize};

use crate::error::CoordinatorError;

/// The record that a later incarnation has superseded this coordinator, written before it stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Superseded {
    /// The coordinator of the later incarnation.
    pub by: CoordinatorId,
    /// The incarnation in the data directory.
    pub ours: Incarnation,
    /// The later one.
    pub theirs: Incarnation,
    /// The last log entry that both have.
    pub fork: Fork,
}

impl Superseded {
    /// Reads the marker in a data directory, if there is one.
    pub fn read(disk: &dyn Disk, data_dir: &Path) -> Result<Option<Self>, CoordinatorError> {
        let path = data_dir.join(SUPERSEDED);
        if !disk.exists(&path) {
            return Ok(None);
        }

        let marker = disk.read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        marker.map(Some).map_err(|source| CoordinatorError::SupersededMarker { path, source })
    }

    pub(crate) fn write(&self, disk: &dyn Disk, data_dir: &Path) -> io::Result<()> {
        disk.write_durably(&data_dir.join(SUPERSEDED), &serde_json::to_vec_pretty(self)?)
    }

    pub(crate) const fn into_error(self, id: CoordinatorId) -> CoordinatorError {
        CoordinatorError::Overtaken { id, by: self.by, ours: self.ours, theirs: self.theirs }
    }
}
