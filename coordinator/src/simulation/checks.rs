//! Invariants that are checked during a run: all replicas have the same state in an epoch, and that state is valid.
//!
//! A term may have two leaders, the higher id after the lower: openraft orders leaders by term and id. The checks of
//! states and of client histories show whether both committed to the same log.

use std::collections::BTreeMap;

use helixflow_policy::check::check;
use helixflow_raft::RaftRole;
use helixflow_raft::simulation::encode_state;

use super::host::{Host, Observation, Process};

/// Compares the states of all replicas.
#[derive(Default)]
pub(super) struct StateChecker {
    /// The leaders by term and id, and when each was first seen, in milliseconds.
    leaders: BTreeMap<(u64, u64), u64>,
    /// By epoch: the first replica that reached it, and the checksum of its state.
    states: BTreeMap<u64, (u64, u32)>,
    /// By replica: the last checked epoch.
    epochs: BTreeMap<u64, u64>,
}

impl StateChecker {
    /// Returns the highest term with a leader, and the leader.
    pub(super) fn last_leader(&self) -> Option<(u64, u64)> {
        self.leaders.last_key_value().map(|(leader, _)| *leader)
    }

    /// Returns the last leader, and when it was first seen.
    pub(super) fn last_leader_since(&self) -> Option<(u64, u64)> {
        self.leaders.last_key_value().map(|((_, leader), since)| (*leader, *since))
    }

    /// Checks a replica, and returns what is wrong with it.
    pub(super) fn check_replica(&mut self, host: &Host, now: u64) -> Result<(), String> {
        let Process::Running(Observation { role, term, state }) = host.process.lock().clone() else {
            return Ok(());
        };

        if role == RaftRole::Leader {
            self.leaders.entry((term, host.id)).or_insert(now);
        }

        let epoch = state.epoch().0;
        if self.epochs.insert(host.id, epoch) == Some(epoch) {
            return Ok(());
        }
        if let Some(violation) = check(&state).first() {
            return Err(format!("the state of {} is invalid: {}", host.id, violation.0));
        }

        let bytes = encode_state(state.as_ref().clone()).map_err(|error| error.to_string())?;
        let checksum = crc32c::crc32c(&bytes);
        let (other, first) = *self.states.entry(epoch).or_insert((host.id, checksum));
        if first == checksum {
            Ok(())
        } else {
            Err(format!("the states of {other} and {} differ at epoch {epoch}", host.id))
        }
    }
}
