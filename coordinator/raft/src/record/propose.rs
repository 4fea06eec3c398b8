//! Writes that a coordinator forwards to the leader, many in one message.

use helixflow_model::{CoordinatorId, FeatureLevel, RequestId};
use helixflow_policy::state::{Command, CommandOutcome, WriteId};
use helixflow_proto::context::CallContext;
use serde::{Deserialize, Serialize};

use crate::codec::Record;

/// A write before the leader adds its timestamp.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct WriteRecord {
    /// Its number within a session, if it has one.
    pub(crate) write: Option<WriteId>,
    /// The change.
    pub(crate) command: Command,
}

/// A write, with the context of the call that requested it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ForwardedWrite {
    /// The request id of the call.
    pub(crate) request_id: RequestId,
    /// The parent of its trace spans.
    pub(crate) traceparent: Option<String>,
    pub(crate) write: WriteRecord,
}

impl ForwardedWrite {
    pub(crate) fn new(context: &CallContext, write: WriteRecord) -> Self {
        Self { request_id: context.request_id.clone(), traceparent: context.current_traceparent(), write }
    }
}

/// The writes to propose.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProposeMessage {
    pub(crate) writes: Vec<ForwardedWrite>,
}

impl Record for ProposeMessage {
    const NAME: &'static str = "proposal";
    const VERSION: u8 = 3;
}

/// The result of each write, in the same order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProposeReply {
    pub(crate) answers: Vec<WriteAnswer>,
}

impl Record for ProposeReply {
    const NAME: &'static str = "proposal reply";
    const VERSION: u8 = 2;
}

/// The result of a write.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum WriteAnswer {
    /// The write was committed and applied.
    Applied {
        /// Its log index.
        index: u64,
        /// Its outcome.
        outcome: CommandOutcome,
    },
    /// Nothing was appended: the receiver is not the leader, or its lease has expired.
    NotLeader {
        /// The leader, if it is known.
        leader: Option<CoordinatorId>,
    },
    /// The write was appended, and then the leader changed: it may still be applied.
    Unknown,
    /// Nothing was appended: a member could not apply the command.
    LevelTooLow {
        /// The feature level of the command.
        needed: FeatureLevel,
        /// The member with the lowest level.
        by: CoordinatorId,
        /// Its feature level.
        level: FeatureLevel,
    },
    /// Nothing was appended: the leader's disk is nearly full.
    DiskLow,
}
