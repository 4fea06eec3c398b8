//! Decides when the failed attempts at a check are evidence, and what they say about the replica's version.
//!
//! An engine that only repeats itself, or reports errors, is broken. A fluent wrong answer proves far less, since greedy answers are not
//! reproducible, and a sound model may sit on the edge of a question. So such a miss needs the other check to fail too, or many attempts.

use super::watched::{RankCheck, Streak, WatchedReplica};
use crate::state::{CHECK_ATTEMPTS, CheckFailure, ClusterState, QuickCheck, ReplicaVerdict};

/// The fluent misses in a row that are evidence on their own. A model that misses every second time has such a series once in 32,768 first
/// misses, and any shorter series marks the check as unreliable for good.
pub(super) const FLUENT_ATTEMPTS: u8 = 16;

/// Returns a check that the version has passed, and that the replica fails beyond chance.
pub(super) fn confirmed_failure(state: &ClusterState, replica: &WatchedReplica) -> Option<CheckFailure> {
    replica.streaks.iter().find_map(|(&key, streak)| {
        let is_confirmed =
            state.has_passed(&replica.version, key.check) && is_beyond_chance(state, replica, key, streak);
        let symptom = streak.symptom.filter(|_| is_confirmed)?;

        Some(CheckFailure { check: key.check, rank: key.rank, symptom })
    })
}

/// Returns the pass or the failure of a check that the state lacks for the replica's version.
pub(super) fn version_verdict(state: &ClusterState, replica: &WatchedReplica) -> Option<ReplicaVerdict> {
    let version = &replica.version;

    for (key, streak) in &replica.streaks {
        if streak.last_pass.is_some() && !state.has_passed(version, key.check) {
            return Some(ReplicaVerdict::Passes(key.check));
        }
    }

    for (&key, streak) in replica.streaks.iter().filter(|(key, _)| state.is_check_open(version, key.check)) {
        if state.is_required_by_rollout(version, key.check) {
            if is_beyond_chance(state, replica, key, streak) {
                return Some(ReplicaVerdict::VersionFails(key.check, streak.detail.clone()));
            }
        } else if streak.failures >= CHECK_ATTEMPTS {
            // The old version's failure only frees the new one of the check. Its answer is not kept, since it may quote a tenant's prompt.
            return Some(ReplicaVerdict::VersionFails(key.check, String::new()));
        }
    }

    None
}

/// Returns the verdict that the replica's version passes a check only sometimes, if the state lacks it.
pub(super) fn unreliable_check(state: &ClusterState, replica: &WatchedReplica) -> Option<ReplicaVerdict> {
    let mut wavering =
        replica.streaks.iter().filter(|(_, streak)| streak.has_wavered).map(|(key, _)| key.check);
    wavering.find(|check| !state.is_unreliable(&replica.version, *check)).map(ReplicaVerdict::Unreliable)
}

fn is_beyond_chance(state: &ClusterState, replica: &WatchedReplica, key: RankCheck, streak: &Streak) -> bool {
    if streak.clear_failures >= CHECK_ATTEMPTS {
        return true;
    }

    let version = &replica.version;
    let is_unreliable =
        |check: QuickCheck, streak: &Streak| streak.has_wavered || state.is_unreliable(version, check);

    // The other check counts only if a sound engine would pass it.
    let mut others = replica.streaks.iter().filter(|(other, _)| {
        let is_expected =
            state.has_passed(version, other.check) || state.is_required_by_rollout(version, other.check);
        other.rank == key.rank && other.check != key.check && is_expected
    });

    if is_unreliable(key.check, streak) {
        // An engine that writes random text must still be found after both checks have wavered once.
        return streak.failures >= FLUENT_ATTEMPTS
            && others.any(|(_, other)| other.failures >= FLUENT_ATTEMPTS);
    }

    let other_fails_too = others
        .any(|(other_key, other)| other.failures >= CHECK_ATTEMPTS && !is_unreliable(other_key.check, other));
    streak.failures >= FLUENT_ATTEMPTS || (streak.failures >= CHECK_ATTEMPTS && other_fails_too)
}
