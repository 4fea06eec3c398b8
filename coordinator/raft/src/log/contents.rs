//! The contents of a log: the result of all its writes, in order.

use std::collections::BTreeMap;

use super::Write;
use crate::codec::{CodecError, decode};
use crate::record::{EntryRecord, LogIdRecord, VoteRecord};

/// A log's vote and its purge and commit marks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks {
    pub(crate) vote: Option<VoteRecord>,
    /// Everything up to here was removed: a durable snapshot covers it.
    pub(crate) purged: Option<LogIdRecord>,
    pub(crate) committed: Option<LogIdRecord>,
}

/// The contents of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) marks: Marks,
    /// By index, each with its encoded size.
    pub(crate) entries: BTreeMap<u64, (EntryRecord, usize)>,
}

/// An entry is missing between others.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the entry {missing} is missing")]
pub(crate) struct Gap {
    missing: u64,
}

impl Marks {
    /// Applies a write, as far as it concerns the marks.
    pub(super) fn apply(&mut self, write: &Write) {
        match write {
            Write::Vote(vote) => self.vote = Some(*vote),
            Write::Committed(committed) => self.committed = committed.or(self.committed),
            Write::Purge(upto) => self.purged = Some(*upto),
            Write::Entries(_) | Write::TruncateAfter(_) | Write::Scrub => {}
        }
    }
}

impl Contents {
    /// Returns the id of the last entry.
    pub(crate) fn last(&self) -> Option<LogIdRecord> {
        self.entries.last_key_value().map(|(_, (entry, _))| entry.id).or(self.marks.purged)
    }

    /// Applies a write.
    pub(super) fn apply(&mut self, write: &Write) -> Result<(), CodecError> {
        self.marks.apply(write);
        match write {
            Write::TruncateAfter(last) => self.truncate_after(*last),
            Write::Purge(upto) => self.purge(*upto),
            Write::Entries(entries) => {
                for (index, bytes) in entries {
                    self.entries.insert(*index, (decode(bytes)?, bytes.len()));
                }
            }
            Write::Vote(_) | Write::Committed(_) | Write::Scrub => {}
        }

        Ok(())
    }

    /// Removes the entries after this index, or all of them without one.
    pub(super) fn truncate_after(&mut self, last: Option<u64>) {
        self.entries.split_off(&last.map_or(0, |index| index.saturating_add(1)));
    }

    /// Removes the entries up to this one.
    pub(super) fn purge(&mut self, upto: LogIdRecord) {
        self.entries = self.entries.split_off(&upto.index.saturating_add(1));
        self.marks.purged = Some(upto);
    }

    /// Checks that no entry is missing between the purged ones and the last.
    pub(super) fn check(&self) -> Result<(), Gap> {
        let first = self.marks.purged.map_or(0, |purged| purged.index.saturating_add(1));
        match (first..).zip(self.entries.keys()).find(|(expected, found)| expected != *found) {
            Some((missing, _)) => Err(Gap { missing }),
            None => Ok(()),
        }
    }
}
