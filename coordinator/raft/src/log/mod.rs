//! The Raft log: vote, entries, purge and commit marks, made durable in order.
//!
//! [`LogStore`] is the interface of a disk format. [`segmented`] is the one in use; tests compare it with `redb`. Only
//! [`writer`] calls it: it makes a whole batch durable with one sync. [`storage`] implements openraft's log storage.

mod contents;
#[cfg(test)]
pub(crate) mod redb;
mod segmented;
mod storage;
#[cfg(test)]
mod tests;
mod writer;

use std::future::Future;
use std::io;

use super::codec::CodecError;
use super::record::{LogIdRecord, VoteRecord};

pub(crate) use contents::Contents;
pub use segmented::OpenLogError;
pub(crate) use segmented::{LogLocation, SEGMENT_BYTES, SegmentedLog};
pub(crate) use storage::{FirstIndex, LogStorage};
pub(crate) use writer::Scrubber;

/// A disk format of the log.
pub(crate) trait LogStore: Send + 'static {
    /// Returns the contents at the time of opening. Called once.
    fn load(&mut self) -> Result<Contents, StoreError>;

    /// Makes the writes durable with one sync, in order, all or none. Blocks the thread that polls it.
    fn commit(&mut self, batch: &[Write]) -> impl Future<Output = Result<(), StoreError>> + Send;
}

/// A change of the log.
#[derive(Clone, Debug)]
pub(crate) enum Write {
    /// The vote, which must be durable before it is sent.
    Vote(VoteRecord),
    /// Consecutive entries: index and encoded entry.
    Entries(Vec<(u64, Vec<u8>)>),
    /// Removes the entries after this index, or all of them without one.
    TruncateAfter(Option<u64>),
    /// Removes the entries up to this one: a durable snapshot covers them.
    Purge(LogIdRecord),
    /// The last entry known to be committed. This mark may be lost: the leader sends it again.
    Committed(Option<LogIdRecord>),
    /// Changes no contents: later writes go to a new file, and each file with only purged entries is removed.
    Scrub,
}

impl Write {
    /// Returns the highest index of its entries.
    fn highest(&self) -> Option<u64> {
        match self {
            Self::Entries(entries) => entries.iter().map(|(index, _)| *index).max(),
            _ => None,
        }
    }
}

/// A failure of the log. Nothing more may be written after one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// The disk failed.
    #[error("the Raft log at {path} failed: check the disk, then start this coordinator again")]
    Store {
        /// Its file.
        path: String,
        /// The disk's error.
        source: io::Error,
    },
    /// A record in it is damaged or of another version.
    #[error("the Raft log at {path} cannot be read")]
    Record {
        /// Its file.
        path: String,
        /// What is wrong with it.
        source: CodecError,
    },
    /// An earlier write failed.
    #[error("the Raft log accepts no writes since an earlier error: {first}; start this coordinator again")]
    Failed {
        /// The earlier error.
        first: String,
    },
}
