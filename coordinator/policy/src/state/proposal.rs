//! The content of a log entry: a command, its timestamp, and its number within a session.

use std::fmt;

use helixflow_model::{Sequence, SessionId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::Command;

/// A write, as the log holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The leader's wall-clock time when it appended the write. The state's own clock follows it.
    pub stamp: UnixMillis,
    /// Its number within a session. Without one, a repetition is applied again.
    pub write: Option<WriteId>,
    /// The change.
    pub command: Command,
}

/// The identity of a write. A session applies each number once, however often it is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteId {
    /// The session that numbers the write.
    pub session: SessionId,
    /// Higher than that of the session's previous write, whose outcome must be known.
    pub sequence: Sequence,
}

impl From<Command> for Proposal {
    /// A write without a session that does not advance the clock.
    fn from(command: Command) -> Self {
        Self { stamp: UnixMillis(0), write: None, command }
    }
}

impl fmt::Display for Proposal {
    /// Only the command's name: a plan of a thousand moves is too long for a log line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str((&self.command).into())
    }
}
