//! Lists the changes in the log of a coordinator that a later incarnation of its cluster lacks.

use std::io;

use helixflow_model::UnixMillis;
use helixflow_policy::state::{CommandOutcome, Fork};
use openraft::EntryPayload;

use super::snapshot::Snapshots;
use super::state_machine::StateMachine;
use super::types::Entry;

/// A change that an admin or a user has made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostChange {
    /// The log index of the change.
    pub index: u64,
    /// The time by the leader's clock.
    pub time: UnixMillis,
    /// A description of the change.
    pub description: String,
}

/// The changes that a coordinator has accepted after a fork.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostChanges {
    /// The changes that the coordinator's log has, the oldest first.
    pub changes: Vec<LostChange>,
    /// The number of entries after the fork that a snapshot has replaced, so that their changes are unknown.
    pub compacted_entries: u64,
}

pub(super) fn list(snapshots: Snapshots, entries: Vec<Entry>, fork: Fork) -> io::Result<LostChanges> {
    let mut machine = StateMachine::of_snapshot(snapshots)?;

    // If this coordinator was recovered too, its own log begins long after the fork.
    let last_shared = fork.index.max(machine.state().first_epoch().0);
    let after_snapshot = machine.applied().map_or(0, |at| at.index + 1);
    let first_kept = entries.first().map_or(after_snapshot, |entry| entry.log_id.index);

    let mut changes = Vec::new();
    for entry in entries {
        let id = entry.log_id;
        let change = match &entry.payload {
            EntryPayload::Normal(write) if fork.lacks(id.index, id.leader_id.term) => {
                let time = write.stamp;
                write.command.describe_change().map(|description| LostChange {
                    index: id.index,
                    time,
                    description,
                })
            }
            _ => None,
        };

        // The outcome of an entry that the snapshot has is unknown, so it is listed.
        let outcome = if Some(id) > machine.applied() { machine.apply_entry(entry) } else { None };
        if !matches!(outcome, Some(CommandOutcome::Refused { .. } | CommandOutcome::Unchanged)) {
            changes.extend(change);
        }
    }

    Ok(LostChanges { changes, compacted_entries: first_kept.saturating_sub(last_shared + 1) })
}
