//! openraft's type configuration, generic over the async runtime so that a simulation can supply a seeded one.
//!
//! Only the runtime is a parameter: entries, votes and members are the same types in production and in simulation.

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use helixflow_model::CoordinatorId;
use helixflow_policy::state::{CommandOutcome, Proposal};
use openraft::impls::{BoxedErrorSource, ChangeMembers, InlineBatch, ProgressResponder, leader_id_adv};
use openraft::{AsyncRuntime, EntryPayload, OptionalSend, RaftTypeConfig};
use serde::{Deserialize, Serialize};

/// A term and its leader, ordered by both (openraft's default). Of two candidates in one term the one with the higher
/// id also gets the votes that the other one has, so a split vote costs no second election. A term may therefore have
/// two leaders, one after the other.
pub(crate) type LeaderId = leader_id_adv::LeaderId<u64, CoordinatorId>;
/// A log entry's leader and index.
pub(crate) type LogId = openraft::LogId<LeaderId>;
/// A vote as it is stored and sent.
pub(crate) type Vote = openraft::Vote<LeaderId>;
/// The content of an entry.
pub(crate) type Payload = EntryPayload<Proposal, Membership>;
/// A log entry.
pub(crate) type Entry = openraft::Entry<LeaderId, Payload>;
/// Voters and learners, with their addresses.
pub(crate) type Membership = openraft::Membership<CoordinatorId, Member>;
/// A membership and the log id of its entry.
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
/// The last log id and the membership of a snapshot.
pub(crate) type SnapshotMeta = openraft::storage::SnapshotMeta<LeaderId, Membership>;
/// A snapshot with its bytes.
pub(crate) type OpenraftSnapshot = openraft::storage::Snapshot<LeaderId, Membership, Bytes>;

/// The random number of a data directory, drawn when its log is created. It reveals a wiped disk under an old
/// coordinator id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DiskId(pub u128);

impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A member's address, and the disk that the others expect there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Member {
    /// `host:port` of its Raft port.
    pub(crate) raft: String,
    /// The disk with its log.
    pub(crate) disk: DiskId,
}

/// What openraft is instantiated with; `R` is its async runtime.
pub(crate) struct TypeConfig<R>(PhantomData<fn() -> R>);

impl<R: AsyncRuntime> RaftTypeConfig for TypeConfig<R> {
    type D = Proposal;
    /// `None` for entries that hold no command.
    type R = Option<CommandOutcome>;
    type NodeId = CoordinatorId;
    type Node = Member;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = ChangeMembers<CoordinatorId, Member>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = R;
    type Responder<T>
        = ProgressResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

// Written by hand: derives would require the same traits of the runtime.
impl<R> Clone for TypeConfig<R> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<R> Copy for TypeConfig<R> {}
impl<R> Default for TypeConfig<R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}
impl<R> fmt::Debug for TypeConfig<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TypeConfig")
    }
}
impl<R> PartialEq for TypeConfig<R> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl<R> Eq for TypeConfig<R> {}
impl<R> PartialOrd for TypeConfig<R> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<R> Ord for TypeConfig<R> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}
