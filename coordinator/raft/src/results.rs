//! Result and error types of writes, reads and membership changes.

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::FeatureLevel;
use helixflow_policy::state::{ClusterState, CommandOutcome};
use helixflow_proto::error::{Reason, status};
use tonic::Status;

use super::membership_change::MembershipChangeRefusal;

/// A command that is in the log and was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedWrite {
    /// Its log index.
    pub index: u64,
    /// What applying it returned.
    pub outcome: CommandOutcome,
}

/// Why a command was not written, or has no known outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was written: no leader with a quorum was found in time.
    #[error(
        "no majority of coordinators answered in time, so nothing was written: start the missing coordinators, then try again"
    )]
    NoQuorum,
    /// It may have been written.
    #[error(
        "the outcome of the write is unknown, it may still take effect: check the status, or send the same command again"
    )]
    OutcomeUnknown,
    /// Too many writes wait already.
    #[error("too many writes are queued at this coordinator: try again shortly")]
    QueueFull,
    /// The command is larger than a log entry may be.
    #[error("the command has {bytes} bytes, but the limit of a log entry is {limit}: split it")]
    TooLarge {
        /// Its size.
        bytes: usize,
        /// The bound.
        limit: usize,
    },
    /// A coordinator or a node is not upgraded yet, so nothing was written.
    #[error(
        "this change has to wait for the end of the upgrade, since it needs feature {needed} and {by} has {level}: \
         upgrade and start {by}, or remove it"
    )]
    LevelTooLow {
        /// The feature level that the command needs.
        needed: FeatureLevel,
        /// The name of the coordinator or the node.
        by: String,
        /// Its level.
        level: FeatureLevel,
    },
    /// The leader's disk is nearly full, so nothing was written.
    #[error(
        "the disk of the leading coordinator is nearly full, so nothing was written: free space there, or make another coordinator the leader with `helixflow coordinator transfer-leader`"
    )]
    DiskLow,
    /// This coordinator's Raft has stopped.
    #[error("this coordinator is stopping: ask another one")]
    Stopped,
}

impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Self {
        let reason = match &error {
            ProposeError::NoQuorum => Reason::NoQuorum,
            ProposeError::OutcomeUnknown => Reason::OutcomeUnknown,
            ProposeError::QueueFull => Reason::QueueFull,
            ProposeError::TooLarge { .. } => Reason::InvalidParameter,
            ProposeError::LevelTooLow { .. } => Reason::LevelTooLow,
            ProposeError::DiskLow => Reason::DiskLow,
            ProposeError::Stopped => Reason::Draining,
        };
        status(reason, error.to_string())
    }
}

/// What a read guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Linearizable: it sees every write that was acknowledged before it began. The leader asks a majority whether it
    /// still leads; nothing is written to the log.
    Confirmed,
    /// What this coordinator has applied, also without a quorum.
    Stale,
}

/// The state that a read returned, and how current it is.
#[derive(Clone, Debug)]
pub struct ReadResult {
    /// The state as this coordinator has applied it.
    pub state: Arc<ClusterState>,
    /// What the read guarantees.
    pub consistency: Consistency,
    /// How long ago this coordinator last knew of a quorum: writes since then may be missing. Zero for a confirmed
    /// read; `None` when it has known of none since it started.
    pub age: Option<Duration>,
    /// The last applied log index.
    pub applied: u64,
}

/// Why a read was not confirmed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader with a quorum confirmed it in time.
    #[error(
        "no majority of coordinators confirmed the read in time: start the missing coordinators, or request a stale read"
    )]
    NoQuorum,
    /// Too many reads wait already.
    #[error("too many reads are queued at this coordinator: try again shortly")]
    QueueFull,
    /// This coordinator's Raft has stopped.
    #[error("this coordinator is stopping: ask another one")]
    Stopped,
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Self {
        let reason = match &error {
            ReadError::NoQuorum => Reason::NoQuorum,
            ReadError::QueueFull => Reason::QueueFull,
            ReadError::Stopped => Reason::Draining,
        };
        status(reason, error.to_string())
    }
}

/// Why a step of a membership change was not made, or may not have been.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipChangeError {
    /// The leader refuses it.
    #[error(transparent)]
    Refused(#[from] MembershipChangeRefusal),
    /// No leader was found in time.
    #[error(
        "no majority of coordinators answered in time, so nothing was changed: start the missing ones, then try again; helixflow coordinator recover is for when they are lost for good"
    )]
    NoQuorum,
    /// There is no group to change.
    #[error(
        "this coordinator belongs to no cluster yet: make one with helixflow cluster bootstrap, or add it to one with helixflow coordinator add, asking a member"
    )]
    NoCluster,
    /// It may have been made.
    #[error(
        "it is unknown whether the change took effect: check helixflow coordinator list, or give the same command again"
    )]
    OutcomeUnknown,
    /// This coordinator's Raft has stopped.
    #[error("this coordinator is stopping: ask another one")]
    Stopped,
}

impl From<MembershipChangeError> for Status {
    fn from(error: MembershipChangeError) -> Self {
        let reason = match &error {
            MembershipChangeError::Refused(_) | MembershipChangeError::NoCluster => Reason::Refused,
            MembershipChangeError::NoQuorum => Reason::NoQuorum,
            MembershipChangeError::OutcomeUnknown => Reason::OutcomeUnknown,
            MembershipChangeError::Stopped => Reason::Draining,
        };
        status(reason, error.to_string())
    }
}
