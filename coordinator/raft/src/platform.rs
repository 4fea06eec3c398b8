//! The platform abstraction of a Raft group: an async runtime, and the state machine behind the log.
//!
//! Production has one of each. A simulation brings a seeded runtime, and a state machine that may have a planted bug.

use bytes::Bytes;
use openraft::AsyncRuntime;
use openraft::storage::RaftStateMachine;

use super::runtime::SeededRuntime;
use super::state_machine::StateMachine;
use super::types::TypeConfig;

/// openraft on this platform.
pub(super) type Raft<R> = openraft::Raft<TypeConfig<R>, <R as Platform>::StateMachine>;

/// An async runtime, and the state machine that goes with it.
pub(crate) trait Platform: AsyncRuntime + Sized {
    /// Applies the log.
    type StateMachine: RaftStateMachine<TypeConfig<Self>, SnapshotData = Bytes>;
}

impl Platform for SeededRuntime {
    type StateMachine = StateMachine;
}
