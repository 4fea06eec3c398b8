//! The members of the group and their addresses.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::CoordinatorId;
use serde::{Deserialize, Serialize};

use super::LogIdRecord;
use crate::types::{DiskId, Member, Membership, StoredMembership};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MemberRecord {
    raft: String,
    disk: DiskId,
}

/// The voters (two sets during a joint change) and all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipRecord {
    voters: Vec<BTreeSet<CoordinatorId>>,
    members: BTreeMap<CoordinatorId, MemberRecord>,
}

/// A membership that openraft refuses: a set of voters is empty, or a voter has no address.
#[derive(Debug, thiserror::Error)]
#[error("invalid membership: {0}; the file or message is damaged")]
pub(crate) struct InvalidMembership(String);

impl From<InvalidMembership> for std::io::Error {
    fn from(error: InvalidMembership) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

impl From<Membership> for MembershipRecord {
    fn from(membership: Membership) -> Self {
        let record = |member: &Member| MemberRecord { raft: member.raft.clone(), disk: member.disk };
        Self {
            voters: membership.get_joint_config().clone(),
            members: membership.nodes().map(|(id, member)| (*id, record(member))).collect(),
        }
    }
}

impl TryFrom<MembershipRecord> for Membership {
    type Error = InvalidMembership;

    fn try_from(record: MembershipRecord) -> Result<Self, InvalidMembership> {
        let member = |member: MemberRecord| Member { raft: member.raft, disk: member.disk };
        let members: BTreeMap<_, _> =
            record.members.into_iter().map(|(id, stored)| (id, member(stored))).collect();
        Self::new(record.voters, members).map_err(|error| InvalidMembership(error.to_string()))
    }
}

/// A membership and the log entry that set it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredMembershipRecord {
    log_id: Option<LogIdRecord>,
    membership: MembershipRecord,
}

impl From<StoredMembership> for StoredMembershipRecord {
    fn from(stored: StoredMembership) -> Self {
        Self { log_id: stored.log_id().map(Into::into), membership: stored.membership().clone().into() }
    }
}

impl TryFrom<StoredMembershipRecord> for StoredMembership {
    type Error = InvalidMembership;

    fn try_from(record: StoredMembershipRecord) -> Result<Self, InvalidMembership> {
        Ok(Self::new(record.log_id.map(Into::into), record.membership.try_into()?))
    }
}
