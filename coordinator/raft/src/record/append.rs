//! Entries that the leader sends to a follower. Each one is a record of its own, so that an unreadable entry can be
//! named.

use std::error::Error;

use bytes::Bytes;
use openraft::AsyncRuntime;
use openraft::raft::AppendEntriesRequest;
use serde::{Deserialize, Serialize};

use super::{EntryRecord, LogIdRecord, VoteRecord};
use crate::codec::{CodecError, FixedRecord, decode, encode};
use crate::types::{Entry, TypeConfig};

/// The entries to append; none in a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AppendMessage {
    vote: VoteRecord,
    previous: Option<LogIdRecord>,
    entries: Vec<EncodedEntry>,
    committed: Option<LogIdRecord>,
}

/// An entry's log id, and its record as it is stored.
#[derive(Debug, Serialize, Deserialize)]
struct EncodedEntry {
    id: LogIdRecord,
    record: Bytes,
}

impl FixedRecord for AppendMessage {
    const NAME: &'static str = "append request";
    const VERSION: u8 = 2;
}

/// An entry that this build cannot decode. Without it this replica would differ from the others, so the coordinator
/// stops.
#[derive(Debug, thiserror::Error)]
#[error(
    "log entry {index} of term {term} cannot be decoded, so this coordinator stops: upgrade it to the version of the other coordinators"
)]
pub struct UnreadableEntry {
    index: u64,
    term: u64,
    source: Box<dyn Error + Send + Sync>,
}

impl<R: AsyncRuntime> TryFrom<AppendEntriesRequest<TypeConfig<R>>> for AppendMessage {
    type Error = CodecError;

    fn try_from(request: AppendEntriesRequest<TypeConfig<R>>) -> Result<Self, CodecError> {
        let encode_entry = |entry: Entry| {
            let id = entry.log_id.into();
            Ok(EncodedEntry { id, record: encode(&EntryRecord::from(entry))?.into() })
        };

        Ok(Self {
            vote: request.vote.into(),
            previous: request.prev_log_id.map(Into::into),
            entries: request.entries.into_iter().map(encode_entry).collect::<Result<_, _>>()?,
            committed: request.leader_commit.map(Into::into),
        })
    }
}

impl<R: AsyncRuntime> TryFrom<AppendMessage> for AppendEntriesRequest<TypeConfig<R>> {
    type Error = UnreadableEntry;

    fn try_from(message: AppendMessage) -> Result<Self, UnreadableEntry> {
        Ok(Self {
            vote: message.vote.into(),
            prev_log_id: message.previous.map(Into::into),
            entries: message.entries.into_iter().map(EncodedEntry::decode).collect::<Result<_, _>>()?,
            leader_commit: message.committed.map(Into::into),
        })
    }
}

impl EncodedEntry {
    fn decode(self) -> Result<Entry, UnreadableEntry> {
        let LogIdRecord { index, term, .. } = self.id;
        let unreadable = |source| UnreadableEntry { index, term, source };
        let record: EntryRecord = decode(&self.record).map_err(|error| unreadable(error.into()))?;
        record.try_into().map_err(|error: super::membership::InvalidMembership| unreadable(error.into()))
    }
}
