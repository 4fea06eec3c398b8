//! Log entries.

use helixflow_policy::state::Proposal;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::LogIdRecord;
use super::membership::{InvalidMembership, MembershipRecord};
use crate::codec::Record;
use crate::types::Entry;

/// A log entry, as it is stored and sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryRecord {
    pub(crate) id: LogIdRecord,
    payload: PayloadRecord,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum PayloadRecord {
    Blank,
    Proposal(Proposal),
    Membership(MembershipRecord),
}

impl Record for EntryRecord {
    const NAME: &'static str = "log entry";
    const VERSION: u8 = 2;
}

impl From<Entry> for EntryRecord {
    fn from(entry: Entry) -> Self {
        let payload = match entry.payload {
            EntryPayload::Blank => PayloadRecord::Blank,
            EntryPayload::Normal(proposal) => PayloadRecord::Proposal(proposal),
            EntryPayload::Membership(membership) => PayloadRecord::Membership(membership.into()),
        };
        Self { id: entry.log_id.into(), payload }
    }
}

impl TryFrom<EntryRecord> for Entry {
    type Error = InvalidMembership;

    fn try_from(record: EntryRecord) -> Result<Self, InvalidMembership> {
        let payload = match record.payload {
            PayloadRecord::Blank => EntryPayload::Blank,
            PayloadRecord::Proposal(proposal) => EntryPayload::Normal(proposal),
            PayloadRecord::Membership(membership) => EntryPayload::Membership(membership.try_into()?),
        };
        Ok(Self { log_id: record.id.into(), payload })
    }
}
