//! Network frames: a record with its sender, its receiver and the receiver's disk.
//!
//! An address can move to another process, and a disk can be wiped. A frame that reaches the wrong coordinator or disk
//! is refused, because a vote or an acknowledgement by mistake can lose data.

use helixflow_model::CoordinatorId;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::RaftFrame;
use tonic::Status;

use crate::codec::{CodecError, Record, decode, encode};
use crate::types::DiskId;

/// The largest message on the Raft port: an append has 1 MiB at most, but a single entry may be larger.
pub(crate) const MAX_FRAME_BYTES: usize = 16 << 20;

/// The sender and the receiver of frames.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envelope {
    pub(super) from: CoordinatorId,
    pub(super) to: CoordinatorId,
    pub(super) disk: DiskId,
}

/// Why a frame is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    /// It is for another coordinator.
    #[error("the message is for {meant}, this is {here}: give each coordinator its own address")]
    WrongTarget {
        /// The receiver in the frame.
        meant: CoordinatorId,
        /// This coordinator.
        here: CoordinatorId,
    },
    /// It is for another disk.
    #[error(
        "the message is for {id} with the disk {meant}, its disk here is {here}: its data was replaced; remove it and add it again under another id"
    )]
    WrongDisk {
        /// This coordinator.
        id: CoordinatorId,
        /// The disk that the sender expects.
        meant: String,
        /// This coordinator's disk.
        here: DiskId,
    },
    /// The record does not decode, or does not encode.
    #[error(transparent)]
    Record(#[from] CodecError),
    /// An entry is missing among those to append.
    #[error("the entry {missing} is missing among those to append: the leader sends them again")]
    Gap {
        /// Its index.
        missing: u64,
    },
    /// A membership in it is invalid.
    #[error("the message has an invalid membership")]
    Entry(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl From<FrameError> for Status {
    fn from(error: FrameError) -> Self {
        let reason = match &error {
            FrameError::WrongTarget { .. } | FrameError::WrongDisk { .. } => Reason::Refused,
            FrameError::Record(CodecError::Version { .. }) => Reason::ProtocolMismatch,
            FrameError::Record(_) | FrameError::Gap { .. } | FrameError::Entry(_) => Reason::InvalidParameter,
        };
        status(reason, error.to_string())
    }
}

impl Envelope {
    /// Makes the frame of a record.
    pub(super) fn seal(&self, record: &impl Record) -> Result<RaftFrame, FrameError> {
        Ok(RaftFrame {
            from: self.from.0,
            to: self.to.0,
            body: encode(record)?.into(),
            to_disk: bytes::Bytes::copy_from_slice(&self.disk.0.to_be_bytes()),
        })
    }

    /// Returns the record of a reply, which must come from the receiver of the request.
    pub(super) fn open_reply<T: Record>(&self, frame: &RaftFrame) -> Result<T, FrameError> {
        if frame.from != self.to.0 || frame.to != self.from.0 {
            return Err(FrameError::WrongTarget { meant: CoordinatorId(frame.to), here: self.from });
        }
        Ok(decode(&frame.body)?)
    }
}

/// Decodes a disk id of 16 bytes.
pub(crate) fn disk_id(bytes: &[u8]) -> Option<DiskId> {
    bytes.try_into().ok().map(|bytes| DiskId(u128::from_be_bytes(bytes)))
}

/// A frame for this coordinator.
pub(crate) struct OpenFrame<T> {
    /// The sender.
    pub(crate) from: CoordinatorId,
    /// Its content.
    pub(crate) record: T,
}

/// This coordinator as frames name it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberIdentity {
    /// Its id.
    pub(crate) id: CoordinatorId,
    /// Its disk.
    pub(crate) disk: DiskId,
}

impl MemberIdentity {
    /// Opens a frame, which must be for this coordinator and this disk.
    pub(crate) fn open<T: Record>(&self, frame: &RaftFrame) -> Result<OpenFrame<T>, FrameError> {
        if frame.to != self.id.0 {
            return Err(FrameError::WrongTarget { meant: CoordinatorId(frame.to), here: self.id });
        }
        if disk_id(&frame.to_disk) != Some(self.disk) {
            let meant = disk_id(&frame.to_disk).map_or_else(|| "none".to_owned(), |disk| disk.to_string());
            return Err(FrameError::WrongDisk { id: self.id, meant, here: self.disk });
        }

        Ok(OpenFrame { from: CoordinatorId(frame.from), record: decode(&frame.body)? })
    }

    /// Makes the frame of a reply to `to`. It names no disk: it goes back over the connection of the request.
    pub(crate) fn reply(&self, to: CoordinatorId, record: &impl Record) -> Result<RaftFrame, FrameError> {
        let body = encode(record)?.into();
        Ok(RaftFrame { from: self.id.0, to: to.0, body, to_disk: bytes::Bytes::new() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::LogIdRecord;
    use crate::types::LogId;
    use openraft::vote::RaftLeaderId;

    fn record() -> LogIdRecord {
        LogId::new(crate::types::LeaderId::new(1, CoordinatorId(1)), 7).into()
    }

    #[test]
    fn a_frame_for_another_coordinator_or_disk_is_refused() {
        let us = CoordinatorId(1);
        let them = CoordinatorId(2);
        let frame = Envelope { from: us, to: them, disk: DiskId(5) }.seal(&record()).expect("a small record");
        let open = |id, disk| MemberIdentity { id, disk }.open::<LogIdRecord>(&frame).map(|open| open.record);
        assert_eq!(open(them, DiskId(5)).ok(), Some(record()));
        assert!(matches!(open(CoordinatorId(3), DiskId(5)), Err(FrameError::WrongTarget { .. })));
        assert!(matches!(open(them, DiskId(6)), Err(FrameError::WrongDisk { .. })));
    }

    #[test]
    fn a_reply_of_another_coordinator_is_refused() {
        let envelope = Envelope { from: CoordinatorId(1), to: CoordinatorId(2), disk: DiskId(5) };
        let reply = |id| MemberIdentity { id, disk: DiskId(5) }.reply(CoordinatorId(1), &record());
        let open = |id| envelope.open_reply::<LogIdRecord>(&reply(id).expect("a small record"));
        assert!(open(CoordinatorId(2)).is_ok());
        assert!(open(CoordinatorId(3)).is_err());
    }
}
