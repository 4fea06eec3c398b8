//! Client sessions for exactly-once writes: a write that is proposed twice is applied once.
//!
//! A session stores the number and the outcome of its last write. The same number again returns that outcome; a lower
//! number is refused. A write of an unknown or expired session is refused as well, because it is unknown whether it
//! was applied before. An id is the log index that opened the session, so the id of an expired one is never reused.
//!
//! Time is the state's clock, which follows the leader's. A leader whose clock is far ahead expires sessions
//! early: their writers are refused and open new ones, but nothing is applied twice.

use std::time::Duration;

use helixflow_model::{Epoch, Sequence, SessionId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::{
    ClusterState, Command, CommandOutcome, CommandRefusal, MAX_SESSIONS, WriteId, members::check_limit,
    outcome::Resource, retain,
};

/// A session expires after this time without a write: longer than any client retries one write.
pub const SESSION_TTL: Duration = Duration::from_secs(10 * 60);

/// A writer's session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterSession {
    /// The state's clock at its last write.
    pub last_used: UnixMillis,
    /// Its last write; `None` before the first.
    pub last_write: Option<CompletedWrite>,
}

/// A write that was applied, and its outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompletedWrite {
    /// Its number.
    pub sequence: Sequence,
    /// The answer to every repetition.
    pub outcome: CommandOutcome,
}

impl ClusterState {
    /// Returns the state as a faulty snapshot would have it. The simulation plants that bug, to show that its checks find it.
    #[must_use]
    pub fn without_sessions(mut self) -> Self {
        self.sessions = Default::default();
        self
    }

    /// Opens a session under this entry's index, and removes the expired ones.
    pub(super) fn open_session(&mut self) -> Result<CommandOutcome, CommandRefusal> {
        let now = self.clock;
        retain(&mut self.sessions, |session| session.is_open(now));
        check_limit(self.sessions.size(), MAX_SESSIONS, Resource::Sessions)?;
        let session = SessionId(self.epoch.0);
        self.sessions.insert_mut(session, WriterSession { last_used: now, last_write: None });
        Ok(CommandOutcome::Opened { session })
    }

    /// Keeps the sessions that were open by the clock `before`, and lets their time run from `now`.
    pub(super) fn set_sessions_back(&mut self, before: UnixMillis, now: UnixMillis) {
        let open = self.sessions.iter().filter(|(_, session)| session.is_open(before));
        self.sessions =
            open.map(|(id, session)| (*id, WriterSession { last_used: now, ..session.clone() })).collect();
    }

    /// Applies a session's write, unless it was applied before.
    pub(super) fn apply_once(&mut self, write: WriteId, command: Command) -> CommandOutcome {
        match self.earlier_outcome(write) {
            Err(reason) => CommandOutcome::Refused { reason },
            Ok(Some(outcome)) => outcome,
            Ok(None) => {
                let outcome = self.apply_command(command);
                if let Some(session) = self.sessions.get_mut(&write.session) {
                    session.last_write =
                        Some(CompletedWrite { sequence: write.sequence, outcome: outcome.clone() });
                }
                outcome
            }
        }
    }

    /// The outcome of a write that was applied before; `None` for a new one.
    fn earlier_outcome(&mut self, write: WriteId) -> Result<Option<CommandOutcome>, CommandRefusal> {
        let now = self.clock;
        let expired = CommandRefusal::SessionExpired { session: write.session };
        let session = self.sessions.get_mut(&write.session).filter(|session| session.is_open(now));
        let session = session.ok_or(expired)?;
        session.last_used = now;

        let last = session.last_write.as_ref();
        let newest = last.map_or(Sequence(0), |completed| completed.sequence);
        if write.sequence > newest {
            return Ok(None);
        }

        match last.filter(|completed| completed.sequence == write.sequence) {
            Some(completed) => Ok(Some(completed.outcome.clone())),
            None => Err(CommandRefusal::SequenceTooLow { write: write.sequence, newest }),
        }
    }
}

impl WriterSession {
    fn is_open(&self, now: UnixMillis) -> bool {
        u128::from(now.0.saturating_sub(self.last_used.0)) < SESSION_TTL.as_millis()
    }

    /// The log index that opened a session.
    pub(crate) fn opened_at(id: SessionId) -> Epoch {
        Epoch(id.0)
    }
}
