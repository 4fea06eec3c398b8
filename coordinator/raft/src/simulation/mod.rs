//! Raft for the coordinator's deterministic simulation: a seeded runtime, and bugs that are planted around the log and
//! the state machine. Only tests enable the feature `simulation`.
#![expect(clippy::expect_used, reason = "only tests use this module")]

mod planted;
mod runtime;

use std::io;

use helixflow_model::FeatureLevel;
use helixflow_policy::state::ClusterState;
use tonic::service::Routes;

pub use self::planted::{BUGS, Bug, UnsyncedDisk};
use self::planted::{PlantedStateMachine, PlantedStorage, PlantedStore};
use self::runtime::SimulatedRuntime;
pub use self::runtime::{seed, set_clock};
use crate::record::StateRecord;
use crate::{Handle, LoadedMember, RaftLog, RaftSetup, RaftStartError, codec, routes};

/// Starts Raft as [`crate::start`] does, as a build of this feature level that may have a bug.
pub async fn start(
    setup: RaftSetup,
    bug: Option<Bug>,
    level: FeatureLevel,
) -> Result<(Handle, Routes), RaftStartError> {
    let id = setup.id.0;
    let LoadedMember { launcher, store, state_machine } = LoadedMember::load(setup).await?;
    let log = launcher.load_log::<SimulatedRuntime>(PlantedStore::new(store, bug))?;
    let RaftLog { storage, first_index, scrubber, writer } = log;
    let log = RaftLog { storage: PlantedStorage::new(storage, bug), first_index, scrubber, writer };
    let state = state_machine.watch();
    let state_machine = PlantedStateMachine::new(state_machine, bug, id, level);
    let (group, handle) = launcher.start::<SimulatedRuntime>(log, state_machine, state).await?;
    Ok((handle, routes(group)))
}

/// Encodes a state as a snapshot holds it.
pub fn encode_state(state: ClusterState) -> io::Result<Vec<u8>> {
    Ok(codec::encode(&StateRecord(state))?)
}
