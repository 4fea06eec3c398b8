//! Log entries.

use helixflow_model::UnixMillis;
use helixflow_policy::state::{Command, LegacyCommand, Proposal, WriteId};
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::LogIdRecord;
use super::membership::{InvalidMembership, MembershipRecord};
use super::payload::Named;
use crate::codec::{CodecError, Layout, Record};
use crate::types::Entry;

/// The layout of releases 0.1.0 to 0.1.2. Later ones up to 0.1.6 kept it for the entries that it could hold.
const LEGACY: Layout = Layout { name: "log entry", version: 2 };
const NAMED: Layout = Layout { version: 3, ..LEGACY };

/// A log entry, as it is stored and sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryRecord {
    pub(crate) id: LogIdRecord,
    payload: PayloadRecord,
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly every entry is a write, and a box would allocate for each"
)]
enum PayloadRecord {
    Blank,
    Write(Proposal),
    Membership(MembershipRecord),
}

/// What follows the log id, with a command in the format `C`.
#[derive(Serialize, Deserialize)]
enum Body<C> {
    Blank,
    Write(UnixMillis, Option<WriteId>, C),
    Membership(MembershipRecord),
}

impl EntryRecord {
    fn new<C>((id, body): (LogIdRecord, Body<C>), read: fn(C) -> Command) -> Self {
        let payload = match body {
            Body::Blank => PayloadRecord::Blank,
            Body::Write(stamp, write, command) => {
                PayloadRecord::Write(Proposal { stamp, write, command: read(command) })
            }
            Body::Membership(membership) => PayloadRecord::Membership(membership),
        };
        Self { id, payload }
    }
}

impl Record for EntryRecord {
    fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let body = match &self.payload {
            PayloadRecord::Blank => Body::Blank,
            PayloadRecord::Membership(membership) => Body::Membership(membership.clone()),
            PayloadRecord::Write(Proposal { stamp, write, command }) => {
                Body::Write(*stamp, *write, Named(command))
            }
        };
        NAMED.encode(&(self.id, body))
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(if LEGACY.is_of(bytes) {
            Self::new::<LegacyCommand>(LEGACY.decode(bytes)?, Command::from)
        } else {
            Self::new(NAMED.decode(bytes)?, |Named(command)| command)
        })
    }
}

impl From<Entry> for EntryRecord {
    fn from(entry: Entry) -> Self {
        let payload = match entry.payload {
            EntryPayload::Blank => PayloadRecord::Blank,
            EntryPayload::Normal(write) => PayloadRecord::Write(write),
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
            PayloadRecord::Write(write) => EntryPayload::Normal(write),
            PayloadRecord::Membership(membership) => EntryPayload::Membership(membership.try_into()?),
        };
        Ok(Self { log_id: record.id.into(), payload })
    }
}
