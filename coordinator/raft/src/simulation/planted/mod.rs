//! Planted bugs, each in a wrapper around disk, log or state machine. The simulation must find every one of them.

mod disk;
mod log;
mod state_machine;
mod storage;

use std::str::FromStr;

use super::runtime::SimulatedRuntime;
use crate::types::TypeConfig;

pub use disk::UnsyncedDisk;
pub(super) use log::PlantedStore;
pub(super) use state_machine::PlantedStateMachine;
pub(super) use storage::PlantedStorage;

type Types = TypeConfig<SimulatedRuntime>;

/// A bug that a coordinator could have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Syncs do nothing.
    SyncLeftOut,
    /// Votes are not written.
    VoteNotPersisted,
    /// A batch is acknowledged at once, and written with the next one.
    AnswerBeforeSync,
    /// A follower keeps entries that conflict with its leader's.
    TruncationForgotten,
    /// After some batches nothing is written any more, and yet every write is acknowledged.
    AcknowledgedWithoutDisk,
    /// One replica skips an entry.
    EntrySkipped,
    /// Every replica skips an entry that was acknowledged.
    WriteLost,
    /// Writes lose their number in a session, so that a repeated write is applied again.
    NumberForgotten,
    /// A process of an older build claims to know every command.
    LevelOverstated,
    /// A snapshot holds no sessions.
    SnapshotWithoutSessions,
    /// Reads are stale where they should be confirmed.
    StaleRead,
}

/// All planted bugs.
pub const BUGS: [Bug; 11] = [
    Bug::SyncLeftOut,
    Bug::VoteNotPersisted,
    Bug::AnswerBeforeSync,
    Bug::TruncationForgotten,
    Bug::AcknowledgedWithoutDisk,
    Bug::EntrySkipped,
    Bug::WriteLost,
    Bug::NumberForgotten,
    Bug::LevelOverstated,
    Bug::SnapshotWithoutSessions,
    Bug::StaleRead,
];

impl FromStr for Bug {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        BUGS.into_iter().find(|bug| format!("{bug:?}") == name).ok_or(())
    }
}
