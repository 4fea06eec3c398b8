//! Snapshots: the log position that they cover, and their state.

use helixflow_policy::state::{ClusterState, LegacyStateV3, LegacyStateV4};
use serde::{Deserialize, Serialize};

use super::membership::InvalidMembership;
use super::payload::Named;
use super::{LogIdRecord, StoredMembershipRecord};
use crate::codec::{CodecError, FixedRecord, Layout, Record};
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

impl FixedRecord for SnapshotRecord {
    const NAME: &'static str = "snapshot";
    const VERSION: u8 = 1;
}

/// The cluster's state, as it is stored and sent.
#[derive(Debug)]
pub(crate) struct StateRecord(pub(crate) ClusterState);

const LEGACY_V3: Layout = Layout { name: "cluster state", version: 3 };
const LEGACY_V4: Layout = Layout { version: 4, ..LEGACY_V3 };
const NAMED: Layout = Layout { version: 5, ..LEGACY_V3 };

impl StateRecord {
    /// Encodes a state without owning it.
    pub(crate) fn encode_state(state: &ClusterState) -> Result<Vec<u8>, CodecError> {
        NAMED.encode(&Named(state))
    }
}

impl Record for StateRecord {
    fn encode(&self) -> Result<Vec<u8>, CodecError> {
        Self::encode_state(&self.0)
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(Self(if LEGACY_V3.is_of(bytes) {
            LEGACY_V3.decode::<LegacyStateV3>(bytes)?.into()
        } else if LEGACY_V4.is_of(bytes) {
            LEGACY_V4.decode::<LegacyStateV4>(bytes)?.into()
        } else {
            NAMED.decode::<Named<ClusterState>>(bytes)?.0
        }))
    }
}
