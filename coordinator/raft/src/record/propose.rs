//! Writes that a coordinator forwards to the leader, many in one message.

use helixflow_model::{CoordinatorId, FeatureLevel, RequestId};
use helixflow_policy::state::{Command, CommandOutcome, WriteId};
use helixflow_proto::context::CallContext;
use serde::{Deserialize, Serialize};

use super::payload::Named;
use crate::codec::{CodecError, Layout, Record};

const MESSAGE: Layout = Layout { name: "proposal", version: 4 };
const REPLY: Layout = Layout { name: "proposal reply", version: 3 };

/// A write before the leader adds its timestamp.
#[derive(Clone, Debug)]
pub(crate) struct WriteRecord {
    /// Its number within a session, if it has one.
    pub(crate) write: Option<WriteId>,
    /// The change.
    pub(crate) command: Command,
}

/// A write, with the context of the call that requested it.
#[derive(Debug)]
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

/// A forwarded write as it is sent.
type WriteFields = (RequestId, Option<String>, Option<WriteId>, Named<Command>);

/// The writes to propose.
#[derive(Debug)]
pub(crate) struct ProposeMessage {
    pub(crate) writes: Vec<ForwardedWrite>,
}

impl Record for ProposeMessage {
    fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let writes = self.writes.iter().map(|ForwardedWrite { request_id, traceparent, write }| {
            (request_id, traceparent, write.write, Named(&write.command))
        });

        MESSAGE.encode(&Vec::from_iter(writes))
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let writes: Vec<WriteFields> = MESSAGE.decode(bytes)?;
        let writes = writes.into_iter().map(|(request_id, traceparent, write, Named(command))| {
            ForwardedWrite { request_id, traceparent, write: WriteRecord { write, command } }
        });

        Ok(Self { writes: writes.collect() })
    }
}

/// The result of each write, in the same order.
#[derive(Debug)]
pub(crate) struct ProposeReply {
    pub(crate) answers: Vec<WriteAnswer>,
}

impl Record for ProposeReply {
    fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let answers = self.answers.iter().map(|answer| answer.as_ref().map(Named));
        REPLY.encode(&Vec::from_iter(answers))
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let answers: Vec<WriteAnswer<Named<CommandOutcome>>> = REPLY.decode(bytes)?;
        let answers = answers.into_iter().map(|answer| answer.map(|Named(outcome)| outcome));

        Ok(Self { answers: answers.collect() })
    }
}

/// The result of a write, with an outcome in the format `O`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum WriteAnswer<O = CommandOutcome> {
    /// The write was committed and applied.
    Applied {
        /// Its log index.
        index: u64,
        /// Its outcome.
        outcome: O,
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

impl<O> WriteAnswer<O> {
    fn map<P>(self, convert: impl FnOnce(O) -> P) -> WriteAnswer<P> {
        match self {
            Self::Applied { index, outcome } => WriteAnswer::Applied { index, outcome: convert(outcome) },
            Self::NotLeader { leader } => WriteAnswer::NotLeader { leader },
            Self::Unknown => WriteAnswer::Unknown,
            Self::LevelTooLow { needed, by, level } => WriteAnswer::LevelTooLow { needed, by, level },
            Self::DiskLow => WriteAnswer::DiskLow,
        }
    }

    const fn as_ref(&self) -> WriteAnswer<&O> {
        match *self {
            Self::Applied { index, ref outcome } => WriteAnswer::Applied { index, outcome },
            Self::NotLeader { leader } => WriteAnswer::NotLeader { leader },
            Self::Unknown => WriteAnswer::Unknown,
            Self::LevelTooLow { needed, by, level } => WriteAnswer::LevelTooLow { needed, by, level },
            Self::DiskLow => WriteAnswer::DiskLow,
        }
    }
}
