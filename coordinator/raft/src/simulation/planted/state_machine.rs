//! The state machine, with a planted bug or without.

use std::io;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use helixflow_model::{Epoch, FeatureLevel};
use helixflow_policy::state::CommandOutcome;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};

use super::{Bug, Types};
use crate::codec::{decode, encode};
use crate::record::StateRecord;
use crate::state_machine::{Builder, StateMachine};
use crate::types::{LogId, OpenraftSnapshot, SnapshotMeta, StoredMembership};

/// One entry in this many is skipped.
const SKIP_ONE_IN: u64 = 41;
/// The replica with the bug [`Bug::EntrySkipped`].
const SKIPPING_REPLICA: u64 = 2;

/// The state machine, with a planted bug or without.
pub(in crate::simulation) struct PlantedStateMachine {
    machine: StateMachine,
    bug: Option<Bug>,
    replica: u64,
    /// The feature level of this process.
    level: FeatureLevel,
}

impl PlantedStateMachine {
    pub(in crate::simulation) fn new(
        machine: StateMachine,
        bug: Option<Bug>,
        replica: u64,
        level: FeatureLevel,
    ) -> Self {
        Self { machine, bug, replica, level }
    }
}

type Item = io::Result<EntryResponder<Types>>;

/// Changes an entry as the bug would. An older build fails on a newer command.
fn alter(item: Item, bug: Option<Bug>, replica: u64, level: FeatureLevel) -> Item {
    let (mut entry, responder) = item?;
    if let EntryPayload::Normal(proposal) = &entry.payload
        && proposal.command.level() > level
    {
        return Err(io::Error::other(format!("{proposal} is newer than this build")));
    }

    let is_affected =
        entry.log_id.index % SKIP_ONE_IN == 0 && matches!(entry.payload, EntryPayload::Normal(_));
    match bug {
        Some(Bug::EntrySkipped) if is_affected && replica == SKIPPING_REPLICA && responder.is_none() => {
            entry.payload = EntryPayload::Blank;
        }
        Some(Bug::WriteLost) if is_affected => {
            entry.payload = EntryPayload::Blank;
            if let Some(responder) = responder {
                responder.send(Some(CommandOutcome::Put { revision: Epoch(1) }));
            }
            return Ok((entry, None));
        }
        Some(Bug::NumberForgotten) => {
            if let EntryPayload::Normal(proposal) = &mut entry.payload {
                proposal.write = None;
            }
        }
        _ => {}
    }

    Ok((entry, responder))
}

/// Returns the state without its sessions.
fn without_sessions(data: &Bytes) -> io::Result<Bytes> {
    let StateRecord(state) = decode(data)?;
    Ok(encode(&StateRecord(state.without_sessions()))?.into())
}

impl RaftStateMachine<Types> for PlantedStateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        RaftStateMachine::<Types>::applied_state(&mut self.machine).await
    }

    async fn apply<S: Stream<Item = Item> + Unpin + OptionalSend>(&mut self, entries: S) -> io::Result<()> {
        let bug = self.bug;
        let replica = self.replica;
        let level = self.level;
        let altered = entries.map(move |item| alter(item, bug, replica, level));
        RaftStateMachine::<Types>::apply(&mut self.machine, altered).await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        RaftStateMachine::<Types>::try_create_snapshot_builder(&mut self.machine, force).await
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        RaftStateMachine::<Types>::get_snapshot_builder(&mut self.machine).await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Bytes) -> io::Result<()> {
        let drops_sessions = self.bug == Some(Bug::SnapshotWithoutSessions);
        let data = if drops_sessions { without_sessions(&data)? } else { data };
        RaftStateMachine::<Types>::install_snapshot(&mut self.machine, meta, data).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<OpenraftSnapshot>> {
        RaftStateMachine::<Types>::get_current_snapshot(&mut self.machine).await
    }
}
