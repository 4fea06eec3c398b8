//! The messages between coordinators on the Raft port.

use helixflow_model::CoordinatorId;
use openraft::AsyncRuntime;
use openraft::raft::{
    AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use super::{LogIdRecord, SnapshotMetaRecord, VoteRecord};
use crate::codec::FixedRecord;
use crate::membership_change::{GroupStatus, MembershipChange, MembershipChangeRefusal};
use crate::types::{TypeConfig, Vote};

macro_rules! messages {
    ($($type:ident = $name:literal),* $(,)?) => {
        $(impl FixedRecord for $type {
            const NAME: &'static str = $name;
            const VERSION: u8 = 1;
        })*
    };
}

messages! {
    VoteMessage = "vote request",
    VoteReply = "vote reply",
    AppendReply = "append reply",
    SnapshotHeader = "snapshot header",
    SnapshotReply = "snapshot reply",
    TransferMessage = "leader transfer",
    TransferReply = "leader transfer reply",
    ReadIndexMessage = "read index request",
    ReadIndexReply = "read index reply",
    ChangeMessage = "membership change",
    ChangeReply = "membership change reply",
}

/// Requests a vote, or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteMessage {
    vote: VoteRecord,
    last: Option<LogIdRecord>,
    /// Whether a leader has asked the candidate to take over.
    transfer: bool,
}

impl<R: AsyncRuntime> From<VoteRequest<TypeConfig<R>>> for VoteMessage {
    fn from(request: VoteRequest<TypeConfig<R>>) -> Self {
        Self {
            vote: request.vote.into(),
            last: request.last_log_id.map(Into::into),
            transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteMessage {
    /// Returns the request for a voter whose present vote is `own`.
    ///
    /// A transfer overrides only the lease of the leader that has asked for it. The released format does not name that
    /// leader, but its successor stands in the next term. So a late request cannot override the lease of a later leader.
    pub(crate) fn into_request<R: AsyncRuntime>(self, own: Vote) -> VoteRequest<TypeConfig<R>> {
        let vote = Vote::from(self.vote);
        let is_next_term = own.leader_id.term.checked_add(1) == Some(vote.leader_id.term);

        VoteRequest {
            vote,
            last_log_id: self.last.map(Into::into),
            leadership_transfer_from: (self.transfer && is_next_term).then_some(own),
        }
    }
}

/// Grants or denies a vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteReply {
    vote: VoteRecord,
    granted: bool,
    last: Option<LogIdRecord>,
}

impl<R: AsyncRuntime> From<VoteResponse<TypeConfig<R>>> for VoteReply {
    fn from(response: VoteResponse<TypeConfig<R>>) -> Self {
        Self {
            vote: response.vote.into(),
            granted: response.vote_granted,
            last: response.last_log_id.map(Into::into),
        }
    }
}

impl<R: AsyncRuntime> From<VoteReply> for VoteResponse<TypeConfig<R>> {
    fn from(reply: VoteReply) -> Self {
        Self { vote: reply.vote.into(), vote_granted: reply.granted, last_log_id: reply.last.map(Into::into) }
    }
}

/// A follower's answer to an append.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    /// The logs match up to this entry.
    Matched(Option<LogIdRecord>),
    /// The logs differ before the new entries.
    Conflict(LogIdRecord),
    /// The follower has a higher vote.
    HigherVote(VoteRecord),
}

impl<R: AsyncRuntime> From<AppendResult<TypeConfig<R>>> for AppendReply {
    fn from(result: AppendResult<TypeConfig<R>>) -> Self {
        match result {
            Ok(matched) => Self::Matched(matched.map(Into::into)),
            // Released coordinators cannot read a hint. Without one, the leader finds the match by binary search.
            Err(AppendError::Conflict { log_id, hint: _ }) => Self::Conflict(log_id.into()),
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl<R: AsyncRuntime> From<AppendReply> for AppendResult<TypeConfig<R>> {
    fn from(reply: AppendReply) -> Self {
        match reply {
            AppendReply::Matched(matched) => Ok(matched.map(Into::into)),
            AppendReply::Conflict(at) => Err(AppendError::Conflict { log_id: at.into(), hint: None }),
            AppendReply::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        }
    }
}

/// Precedes the bytes of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    /// The vote of the sending leader.
    pub(crate) vote: VoteRecord,
    /// The metadata of the snapshot.
    pub(crate) meta: SnapshotMetaRecord,
    /// The number of bytes that follow.
    pub(crate) bytes: u64,
}

/// The receiver's vote once the snapshot is installed or refused.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotReply {
    pub(crate) vote: VoteRecord,
}

/// Asks a follower to take over the leadership.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TransferMessage {
    from: VoteRecord,
    to: CoordinatorId,
    last: Option<LogIdRecord>,
}

impl<R: AsyncRuntime> From<TransferLeaderRequest<TypeConfig<R>>> for TransferMessage {
    fn from(request: TransferLeaderRequest<TypeConfig<R>>) -> Self {
        Self {
            from: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied().map(Into::into),
        }
    }
}

impl<R: AsyncRuntime> From<TransferMessage> for TransferLeaderRequest<TypeConfig<R>> {
    fn from(message: TransferMessage) -> Self {
        Self::new(message.from.into(), message.to, message.last.map(Into::into))
    }
}

/// Whether the receiver accepts the leadership.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TransferReply {
    Accepted,
    VoteChanged { expected: VoteRecord, actual: VoteRecord },
    NotFlushed { expected: Option<LogIdRecord>, actual: Option<LogIdRecord> },
}

impl<R: AsyncRuntime> From<TransferLeaderResponse<TypeConfig<R>>> for TransferReply {
    fn from(response: TransferLeaderResponse<TypeConfig<R>>) -> Self {
        match response {
            Ok(()) => Self::Accepted,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                Self::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                Self::NotFlushed { expected: expected.map(Into::into), actual: actual.map(Into::into) }
            }
        }
    }
}

impl<R: AsyncRuntime> From<TransferReply> for TransferLeaderResponse<TypeConfig<R>> {
    fn from(reply: TransferReply) -> Self {
        match reply {
            TransferReply::Accepted => Ok(()),
            TransferReply::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() })
            }
            TransferReply::NotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            }),
        }
    }
}

/// Requests the log index up to which a follower must apply the log before a read.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadIndexMessage {}

/// The answer to a [`ReadIndexMessage`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ReadIndexReply {
    /// A majority confirmed the receiver's leadership after the request arrived.
    At {
        /// Every write that was acknowledged before is at this log index or below.
        index: u64,
    },
    /// The receiver is not the leader.
    NotLeader {
        /// The leader, if it is known.
        leader: Option<CoordinatorId>,
    },
    /// No majority confirmed the leadership in time.
    NoQuorum,
}

/// Asks the leader for one step of a membership change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChangeMessage {
    pub(crate) change: MembershipChange,
}

/// The answer to a [`ChangeMessage`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ChangeReply {
    /// The step is done, or was done before. This is the current status of the group.
    Done(GroupStatus),
    /// Nothing was changed.
    Refused(MembershipChangeRefusal),
    /// Nothing was changed: the receiver is not the leader, or its lease has expired.
    NotLeader {
        /// The leader, if it is known.
        leader: Option<CoordinatorId>,
    },
    /// The leader changed in the meantime: the step may still take effect.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::SeededRuntime;

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_term_before_it() {
        let leader = |term| Vote::new_committed(term, CoordinatorId(1));
        let overridden = |transfer, own| {
            let message = VoteMessage { vote: Vote::new(6, CoordinatorId(2)).into(), last: None, transfer };
            message.into_request::<SeededRuntime>(own).leadership_transfer_from
        };

        assert_eq!(overridden(true, leader(5)), Some(leader(5)));
        assert_eq!(overridden(true, leader(6)), None);
        assert_eq!(overridden(false, leader(5)), None);
    }
}
