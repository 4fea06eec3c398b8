//! The leader's verdicts, which are its conclusions from quick checks: which replicas answer wrongly, and which are far too slow.
//!
//! They are replicated, so that every gateway routes by them, and so that a new leader does not restart a replica a second time.

use std::fmt;

use helixflow_model::{Epoch, Fence, Generation, Incarnation, ReplicaId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::version_checks::{CheckSets, FailedChecks, add_check};
use super::{
    ClusterEvent, ClusterState, CommandOutcome, CommandRefusal, Field, MAX_REASON_BYTES, QuickCheck,
    SharedMap,
};

/// The most restarts of one replica for failed checks within a day. It bounds the cost of a fault that keeps returning.
const MAX_RESTARTS: usize = 2;
const DAY_MS: u64 = 24 * 3_600_000;

/// How a replica has failed a check. The answer itself is not kept, since a broken engine may quote another tenant's prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
pub enum Symptom {
    /// The answer is neither the expected one nor a repetition.
    #[strum(to_string = "a wrong answer")]
    WrongAnswer,
    /// The answer repeats a few tokens.
    #[strum(to_string = "an answer that only repeats itself")]
    Repetition,
    /// The engine has reported an error, and still runs.
    #[strum(to_string = "an error of its engine")]
    EngineError,
}

/// The remedy for a replica that fails a check, the cheapest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remedy {
    /// The replica is out of the routing, its node clears its caches, and it is checked again.
    ClearCaches,
    /// The replica is out of the routing, and the planner restarts it.
    Restart,
    /// The replica gets requests only while no other replica of its model passes the checks, and an admin has to look at it.
    Report(RestartObstacle),
}

/// Why a replica that fails a check is not restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
pub enum RestartObstacle {
    /// The engine before has failed too.
    #[strum(to_string = "a restart has not helped")]
    RestartFailed,
    /// The replica has had all its restarts of the last day.
    #[strum(to_string = "it has been restarted for failed checks twice within a day")]
    TooManyRestarts,
    /// The cause is probably one that the replicas share, or the check itself.
    #[strum(to_string = "several replicas fail alike")]
    SeveralFail,
    /// Other replicas compute its prompts.
    #[strum(to_string = "the fault may be that of a prefill replica")]
    UsesPrefill,
    /// It misses tool calls, but still answers chats, and no other replica could take those.
    #[strum(to_string = "it is the model's last replica, and still answers chats")]
    LastReplica,
}

/// A check that a replica has failed several times in a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckFailure {
    /// The check that has failed.
    pub check: QuickCheck,
    /// The data-parallel rank that has failed it, if the replica has several.
    pub rank: Option<u8>,
    /// How the last attempt has failed.
    pub symptom: Symptom,
}

impl fmt::Display for CheckFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = self.rank.map(|rank| format!(" on rank {rank}")).unwrap_or_default();
        write!(f, "the {}{place} with {}", self.check, self.symptom)
    }
}

/// The record of a replica that fails a check. It lasts until the replica passes that check again, in this generation or a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conviction {
    /// The generation that has failed.
    pub generation: Generation,
    /// The log index of the verdict for which the node clears the replica's caches.
    pub since: Epoch,
    /// The check that the replica fails, and its symptom.
    pub failure: CheckFailure,
    /// The remedy that the leader has chosen for the replica.
    pub remedy: Remedy,
}

/// One conclusion of the leader about a replica, or about its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaVerdict {
    /// The replica has passed a check, so all replicas of its version have to.
    Passes(QuickCheck),
    /// The replica fails a check.
    Fails(CheckFailure, Remedy),
    /// The replica's conviction ends.
    Recovered,
    /// The replica takes this many times as long for a token as the others.
    Slow(u32),
    /// The replica no longer counts as slow.
    KeepsPace,
    /// The replica fails a check that its version has never passed, and for which a rollout waits. The text describes the last attempt.
    VersionFails(QuickCheck, String),
    /// The replica has missed a check and then passed it without any remedy, so such misses say nothing about the version's replicas.
    Unreliable(QuickCheck),
}

/// All verdicts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Verdicts {
    /// The checks that a replica of each version has passed.
    pub(super) passed: CheckSets,
    /// The checks in `passed` that the version passes only sometimes.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub(super) unreliable: CheckSets,
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub(super) failed: FailedChecks,
    replicas: SharedMap<ReplicaId, ReplicaRecord>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ReplicaRecord {
    /// A restored cluster must not act on a verdict that was in its backup.
    incarnation: Option<Incarnation>,
    conviction: Option<Conviction>,
    /// The generation that is slow, and by which factor.
    slowdown: Option<(Generation, u32)>,
    /// The times of the latest restarts for failed checks.
    restarts: Vec<UnixMillis>,
}

impl Verdicts {
    pub(super) fn is_empty(&self) -> bool {
        self.passed.is_empty()
            && self.unreliable.is_empty()
            && self.failed.is_empty()
            && self.replicas.is_empty()
    }
}

impl ClusterState {
    fn replica_record(&self, id: ReplicaId) -> Option<&ReplicaRecord> {
        let incarnation = self.identity.as_ref().map(|identity| identity.incarnation);
        self.verdicts.replicas.get(&id).filter(|record| record.incarnation == incarnation)
    }

    /// Returns a replica's conviction, which may be that of an earlier generation.
    pub fn conviction(&self, id: ReplicaId) -> Option<Conviction> {
        self.replica_record(id)?.conviction
    }

    /// Returns the conviction of exactly this generation.
    pub fn current_conviction(&self, fence: Fence) -> Option<Conviction> {
        self.conviction(fence.replica).filter(|conviction| conviction.generation == fence.generation)
    }

    /// Whether a replica's caches are being cleared, or its restart is due, for failed checks. It gets no requests meanwhile.
    pub(crate) fn is_under_repair(&self, fence: Fence) -> bool {
        let remedy = self.current_conviction(fence).map(|conviction| conviction.remedy);
        matches!(remedy, Some(Remedy::ClearCaches | Remedy::Restart))
    }

    /// Returns the factor by which a replica is slower than the others, if it has been found too slow.
    pub fn slowdown(&self, fence: Fence) -> Option<u32> {
        let (generation, factor) = self.replica_record(fence.replica)?.slowdown?;
        (generation == fence.generation).then_some(factor)
    }

    /// Whether a replica may still be restarted for failed checks today.
    pub(crate) fn has_restart_left(&self, id: ReplicaId) -> bool {
        let restarts = self.replica_record(id).into_iter().flat_map(|record| &record.restarts);
        restarts.filter(|time| self.is_within_a_day(**time)).count() < MAX_RESTARTS
    }

    const fn is_within_a_day(&self, time: UnixMillis) -> bool {
        self.clock.0.saturating_sub(time.0) < DAY_MS
    }

    pub(super) fn record_verdict(
        &mut self,
        fence: Fence,
        verdict: ReplicaVerdict,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let replica =
            self.replicas.get(&fence.replica).filter(|replica| replica.generation == fence.generation);
        let version = replica.ok_or(CommandRefusal::ReplicaChanged { fence })?.model.clone();

        let incarnation = self.identity.as_ref().map(|identity| identity.incarnation);
        let before = self.replica_record(fence.replica).cloned();
        let before = before.unwrap_or(ReplicaRecord { incarnation, ..ReplicaRecord::default() });
        let mut record = before.clone();

        match verdict {
            ReplicaVerdict::Passes(check) => return Ok(add_check(&mut self.verdicts.passed, version, check)),
            ReplicaVerdict::Unreliable(check) => {
                return Ok(add_check(&mut self.verdicts.unreliable, version, check));
            }
            ReplicaVerdict::VersionFails(_, detail) if detail.len() > MAX_REASON_BYTES => {
                return Err(CommandRefusal::InvalidField { field: Field::Deployment });
            }
            ReplicaVerdict::VersionFails(check, detail) => {
                return Ok(self.record_failure(version, check, detail));
            }
            ReplicaVerdict::Fails(failure, _) if !self.has_passed(&version, failure.check) => {}
            ReplicaVerdict::Fails(failure, remedy) => self.convict(&mut record, fence, failure, remedy),
            ReplicaVerdict::Recovered => record.conviction = None,
            ReplicaVerdict::Slow(factor) => record.slowdown = Some((fence.generation, factor)),
            ReplicaVerdict::KeepsPace => record.slowdown = None,
        }

        if record == before {
            return Ok(CommandOutcome::Unchanged);
        }

        // A plan from before a recovery must not restart the replica.
        self.verdicts.replicas.insert_mut(fence.replica, record);
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    /// Changes nothing for a remedy that is out of turn, as one from a deposed leader may be.
    fn convict(&self, record: &mut ReplicaRecord, fence: Fence, failure: CheckFailure, remedy: Remedy) {
        let earlier = self.current_conviction(fence);

        let since = match (earlier, remedy) {
            (None | Some(Conviction { remedy: Remedy::Report(_), .. }), Remedy::ClearCaches) => self.epoch,
            (None, Remedy::Report(_)) => self.epoch,
            (Some(Conviction { remedy: Remedy::ClearCaches, since, .. }), Remedy::Report(_)) => since,
            (Some(Conviction { remedy: Remedy::ClearCaches, since, .. }), Remedy::Restart)
                if self.has_restart_left(fence.replica) =>
            {
                record.restarts.retain(|time| self.is_within_a_day(*time));
                record.restarts.push(self.clock);
                since
            }
            _ => return,
        };

        record.conviction = Some(Conviction { generation: fence.generation, since, failure, remedy });
    }

    /// Drops the verdicts on replicas and versions that are gone.
    pub(super) fn forget_ended_verdicts(&mut self) {
        let Verdicts { passed, unreliable, failed, replicas } = self.verdicts.clone();

        for version in passed.keys().chain(unreliable.keys()).chain(failed.keys()) {
            if self.pool(version).is_none() {
                self.verdicts.passed.remove_mut(version);
                self.verdicts.unreliable.remove_mut(version);
                self.verdicts.failed.remove_mut(version);
            }
        }

        for id in replicas.keys() {
            if !self.replicas.contains_key(id) {
                self.verdicts.replicas.remove_mut(id);
            }
        }
    }

    /// Returns the event of [`Self::record_verdict`]. A restart has the event of its move, and a failed version that of its rollback.
    pub(super) fn verdict_event(&self, fence: Fence, verdict: &ReplicaVerdict) -> Option<ClusterEvent> {
        let id = fence.replica;
        let replica = self.replicas.get(&id)?;

        let (reason, message) = match verdict {
            ReplicaVerdict::Passes(_)
            | ReplicaVerdict::VersionFails(..)
            | ReplicaVerdict::Fails(_, Remedy::Restart) => {
                return None;
            }
            ReplicaVerdict::Unreliable(check) => (
                "CheckUnreliable",
                format!(
                    "version {} passes the {check} only sometimes, so a fluent miss of it takes no replica out of the routing",
                    replica.model.version
                ),
            ),
            ReplicaVerdict::Fails(failure, Remedy::ClearCaches) => (
                "ChecksFailed",
                format!(
                    "{id} has failed {failure}, several times in a row: it leaves the routing, and its caches are cleared"
                ),
            ),
            ReplicaVerdict::Fails(failure, Remedy::Report(obstacle)) => {
                let message = format!(
                    "{id} fails {failure}, and is not restarted because {obstacle}: it gets requests only while no other replica passes"
                );
                ("ChecksFailed", message)
            }
            ReplicaVerdict::Recovered => ("ChecksPassed", format!("{id} no longer fails its checks")),
            ReplicaVerdict::Slow(factor) => (
                "ReplicaSlowed",
                format!(
                    "{id} takes {factor} times as long for a token as the other replicas, so its conversations move"
                ),
            ),
            ReplicaVerdict::KeepsPace => ("ReplicaKeepsPace", format!("{id} gets conversations again")),
        };

        let nodes = replica.shards.iter().map(|shard| shard.node).collect();
        let event = ClusterEvent { nodes, ..ClusterEvent::of_model(reason, &replica.model.id, message) };
        Some(event.warning_if(matches!(verdict, ReplicaVerdict::Fails(..) | ReplicaVerdict::Slow(_))))
    }
}
