//! Snapshots: the log position that they cover, and their state.

use helixflow_policy::state::ClusterState;
use serde::{Deserialize, Serialize};

use super::membership::InvalidMembership;
use super::{LogIdRecord, StoredMembershipRecord};
use crate::codec::Record;
use crate::types::SnapshotMeta;

/// The last log entry and the membership that a snapshot covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotMetaRecord {
    last: Option<LogIdRecord>,
    membership: StoredMembershipRecord,
}

impl From<SnapshotMeta> for SnapshotMetaRecord {
    fn from(meta: SnapshotMeta) -> Self {
        Self { last: meta.last_log_id.map(Into::into), membership: meta.last_membership.into() }
    }
}

impl TryFrom<SnapshotMetaRecord> for SnapshotMeta {
    type Error = InvalidMembership;

    fn try_from(record: SnapshotMetaRecord) -> Result<Self, InvalidMembership> {
        Ok(Self { last_log_id: record.last.map(Into::into), last_membership: record.membership.try_into()? })
    }
}

/// The snapshot file: its metadata and the encoded [`StateRecord`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotRecord {
    pub(crate) meta: SnapshotMetaRecord,
    pub(crate) state: Vec<u8>,
}

impl Record for SnapshotRecord {
    const NAME: &'static str = "snapshot";
    const VERSION: u8 = 1;
}

/// The cluster's state, as it is stored and sent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct StateRecord(pub(crate) ClusterState);

/// The version that the first release writes. It ends before the operators' settings.
const FIRST_RELEASE: u8 = 3;
/// What follows in a state that needs nothing newer: empty collections, a false and a zero.
const NOTHING_NEWER: [u8; 15] = [0; 15];

impl Record for StateRecord {
    const NAME: &'static str = "cluster state";
    const VERSION: u8 = 4;

    /// Such a state is written as the first release writes it. So its coordinators can read the snapshots of
    /// newer ones during an upgrade, when no command that adds any is accepted yet.
    fn write_for_older_builds(&self, bytes: &mut Vec<u8>) {
        if self.0.needs_only_first_release() {
            bytes.truncate(bytes.len().saturating_sub(NOTHING_NEWER.len()));
            if let Some(version) = bytes.first_mut() {
                *version = FIRST_RELEASE;
            }
        }
    }

    fn upgrade(version: u8, body: &[u8]) -> Option<Vec<u8>> {
        (version == FIRST_RELEASE).then(|| [body, &NOTHING_NEWER].concat())
    }
}
