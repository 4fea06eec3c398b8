//! Replays the segments of a folder in order, which yields their contents and the position of the next batch.
//!
//! Pure: bytes in, contents out. Only the last segment may end in a torn frame. Damage anywhere else is refused,
//! because durable data may have been acknowledged.

use super::super::contents::{Contents, Gap};
use super::batch::{self, BadBatch};
use super::frame;
use super::header::{BLOCK, Header, InvalidHeader};
use crate::codec::CodecError;

/// Why a segment cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unreadable {
    /// Its header is invalid.
    #[error(transparent)]
    Header(#[from] InvalidHeader),
    /// The file was renamed or replaced.
    #[error("its header says that it is segment {0}")]
    Renumbered(u64),
    /// A frame is damaged, and a later one is valid.
    #[error("the batch {sequence} at byte {at} is damaged, and it is not the last one")]
    Damaged {
        /// The sequence number of the batch.
        sequence: u64,
        /// Its offset in the segment.
        at: usize,
    },
    /// The batches do not follow those of the segment before.
    #[error("it has batch {found} where {expected} should follow")]
    OutOfOrder {
        /// The expected sequence number.
        expected: u64,
        /// The one in the segment.
        found: u64,
    },
    /// A valid frame cannot be read.
    #[error("the batch {sequence} cannot be read")]
    Batch {
        /// The sequence number of the batch.
        sequence: u64,
        /// What is wrong with it.
        source: BadBatch,
    },
    /// This build cannot read an entry.
    #[error("an entry in the batch {sequence} cannot be read")]
    Entry {
        /// The sequence number of the batch.
        sequence: u64,
        /// What is wrong with it.
        source: CodecError,
    },
    /// An entry is missing.
    #[error(transparent)]
    Gap(#[from] Gap),
}

/// The result of the segments replayed so far.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub(super) contents: Contents,
    /// The sequence number of the next batch; `None` before the first segment.
    pub(super) next_sequence: Option<u64>,
}

/// One replayed segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Replayed {
    pub(super) header: Header,
    /// The offset of its last valid frame.
    pub(super) last: usize,
    /// The end of that frame.
    pub(super) end: usize,
    /// The highest index of its entries.
    pub(super) highest: Option<u64>,
}

impl Replay {
    /// Replays the next segment, which must follow the ones before.
    pub(super) fn read(
        &mut self,
        number: u64,
        segment: &[u8],
        is_last: bool,
    ) -> Result<Replayed, Unreadable> {
        let header = Header::decode(segment)?;
        if header.number != number {
            return Err(Unreadable::Renumbered(header.number));
        }

        let seed = header.seed();
        let mut read = Replayed { header, last: BLOCK, end: BLOCK, highest: None };
        while let Some(frame) = frame::parse(segment, read.end, seed) {
            if let Some(expected) = self.next_sequence.filter(|expected| *expected != frame.sequence) {
                return Err(Unreadable::OutOfOrder { expected, found: frame.sequence });
            }

            self.apply(&frame, &mut read)?;
            self.next_sequence = Some(frame.sequence.saturating_add(1));
            read.last = read.end;
            read.end = frame.end;
        }

        let sequence = self.next_sequence.unwrap_or_default();
        // A segment is only used once its first batch and all segments before it are durable.
        let is_damaged =
            read.end == BLOCK || is_last && frame::find_later(segment, read.end, seed, sequence).is_some();
        if is_damaged { Err(Unreadable::Damaged { sequence, at: read.end }) } else { Ok(read) }
    }

    fn apply(&mut self, frame: &frame::Frame<'_>, read: &mut Replayed) -> Result<(), Unreadable> {
        let sequence = frame.sequence;
        let writes = batch::read(frame.payload).map_err(|source| Unreadable::Batch { sequence, source })?;
        for write in writes {
            read.highest = read.highest.max(write.highest());
            self.contents.apply(&write).map_err(|source| Unreadable::Entry { sequence, source })?;
        }

        Ok(())
    }
}
