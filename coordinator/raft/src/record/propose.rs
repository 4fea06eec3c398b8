//! Writes that a coordinator forwards to the leader, many in one message.

use helixflow_model::{CoordinatorId, FeatureLevel, RequestId};
use helixflow_policy::state::{Command, CommandOutcome, LegacyCommand, LegacyOutcome, WriteId};
use helixflow_proto::context::CallContext;
use serde::{Deserialize, Serialize};

use super::payload::{Named, PayloadFormat};
use crate::codec::{CodecError, Layout, Record};

const LEGACY_MESSAGE: Layout = Layout { name: "proposal", version: 3 };
const NAMED_MESSAGE: Layout = Layout { version: 4, ..LEGACY_MESSAGE };
const LEGACY_REPLY: Layout = Layout { name: "proposal reply", version: 2 };
const NAMED_REPLY: Layout = Layout { version: 3, ..LEGACY_REPLY };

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

    fn fields<C>(&self, command: C) -> (&RequestId, &Option<String>, Option<WriteId>, C) {
        (&self.request_id, &self.traceparent, self.write.write, command)
    }

    fn from_fields<C>(fields: Vec<WriteFields<C>>, read: fn(C) -> Command) -> Vec<Self> {
        let write = |(request_id, traceparent, write, command)| Self {
            request_id,
            traceparent,
            write: WriteRecord { write, command: read(command) },
        };
        fields.into_iter().map(write).collect()
    }
}

/// A forwarded write as it is sent, with a command in the format `C`.
type WriteFields<C> = (RequestId, Option<String>, Option<WriteId>, C);

/// The writes to propose.
#[derive(Debug)]
pub(crate) struct ProposeMessage {
    pub(crate) writes: Vec<ForwardedWrite>,
    pub(crate) format: PayloadFormat,
}

impl Record for ProposeMessage {
    fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let writes = || self.writes.iter().map(|forwarded| (forwarded, &forwarded.write.command));
        let legacy =
            || writes().map(|(write, command)| Some(write.fields(LegacyCommand::of(command)?))).collect();
        match self.format.legacy::<Vec<_>>(legacy) {
            Some(legacy) => LEGACY_MESSAGE.encode(&legacy),
            None => NAMED_MESSAGE
                .encode(&Vec::from_iter(writes().map(|(write, command)| write.fields(Named(command))))),
        }
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(if LEGACY_MESSAGE.is_of(bytes) {
            let writes =
                ForwardedWrite::from_fields::<LegacyCommand>(LEGACY_MESSAGE.decode(bytes)?, Command::from);
            Self { writes, format: PayloadFormat::Legacy }
        } else {
            let writes = ForwardedWrite::from_fields(NAMED_MESSAGE.decode(bytes)?, |Named(command)| command);
            Self { writes, format: PayloadFormat::Named }
        })
    }
}

/// The result of each write, in the same order and in the format of the message.
#[derive(Debug)]
pub(crate) struct ProposeReply {
    pub(crate) answers: Vec<WriteAnswer>,
    pub(crate) format: PayloadFormat,
}

impl Record for ProposeReply {
    fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let legacy = || self.answers.iter().map(|answer| answer.try_map(LegacyOutcome::of)).collect();
        match self.format.legacy::<Vec<_>>(legacy) {
            Some(legacy) => LEGACY_REPLY.encode(&legacy),
            None => {
                let named =
                    self.answers.iter().filter_map(|answer| answer.try_map(|outcome| Some(Named(outcome))));
                NAMED_REPLY.encode(&Vec::from_iter(named))
            }
        }
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(if LEGACY_REPLY.is_of(bytes) {
            let answers: Vec<WriteAnswer<LegacyOutcome>> = LEGACY_REPLY.decode(bytes)?;
            let answers = answers.into_iter().map(|answer| answer.map(Into::into)).collect();
            Self { answers, format: PayloadFormat::Legacy }
        } else {
            let answers: Vec<WriteAnswer<Named<CommandOutcome>>> = NAMED_REPLY.decode(bytes)?;
            let answers = answers.into_iter().map(|answer| answer.map(|Named(outcome)| outcome)).collect();
            Self { answers, format: PayloadFormat::Named }
        })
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

    fn try_map<'a, P>(&'a self, convert: impl FnOnce(&'a O) -> Option<P>) -> Option<WriteAnswer<P>> {
        Some(match *self {
            Self::Applied { index, ref outcome } => {
                WriteAnswer::Applied { index, outcome: convert(outcome)? }
            }
            Self::NotLeader { leader } => WriteAnswer::NotLeader { leader },
            Self::Unknown => WriteAnswer::Unknown,
            Self::LevelTooLow { needed, by, level } => WriteAnswer::LevelTooLow { needed, by, level },
            Self::DiskLow => WriteAnswer::DiskLow,
        })
    }
}
