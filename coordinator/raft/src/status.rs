//! The status of the Raft group, in types without openraft.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::CoordinatorId;

/// A coordinator's role in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum RaftRole {
    /// It accepts writes.
    Leader,
    /// It replicates a leader's log, and votes.
    Follower,
    /// It asks for votes.
    Candidate,
    /// It has no vote: it is an observer, or the group is not bootstrapped yet.
    Learner,
    /// Its Raft has stopped.
    Stopped,
}

/// The status of the group, as far as one coordinator knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The coordinator whose view this is.
    pub id: CoordinatorId,
    /// Its role.
    pub role: RaftRole,
    /// The leader, if it knows one.
    pub leader: Option<CoordinatorId>,
    /// The term.
    pub term: u64,
    /// The last applied log index.
    pub applied: u64,
    /// The members with a vote.
    pub voters: BTreeSet<CoordinatorId>,
    /// Voters and learners, with `host:port` of their Raft ports.
    pub members: BTreeMap<CoordinatorId, String>,
    /// How long ago it last knew of a quorum; `None` if it has known of none since it started.
    pub quorum_age: Option<Duration>,
    /// Why a message on the Raft port was refused, if one was meant for another coordinator or disk.
    pub misdirected_message: Option<String>,
}
