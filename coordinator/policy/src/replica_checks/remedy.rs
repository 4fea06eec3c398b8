//! Decides from a replica's checks whether it is convicted, and which remedy is next. The cheapest one comes first.

use std::time::Duration;

use helixflow_model::Fence;

use super::CheckTimings;
use super::evidence::confirmed_failure;
use super::watched::{Streak, WatchedReplica};
use crate::state::{
    CHECK_ATTEMPTS, CheckFailure, ClusterState, Conviction, ModelKey, QuickCheck, Remedy, ReplicaVerdict,
    RestartObstacle, Symptom,
};

/// The replicas of one version.
pub(super) struct Siblings<'a> {
    /// The version's ready replicas.
    watched: &'a [&'a WatchedReplica],
    /// The number of placed replicas, and of those with a conviction. Both include the ones that are restarting.
    placed: usize,
    convicted: usize,
    /// The running replicas without a conviction, of all versions of the model.
    sound: Vec<Fence>,
}

impl<'a> Siblings<'a> {
    pub(super) fn new(
        state: &ClusterState,
        version: &ModelKey,
        watched: &'a [&'a WatchedReplica],
        sound: Vec<Fence>,
    ) -> Self {
        let placed = || state.replicas().iter().filter(|(_, replica)| replica.model == *version);
        let convicted = placed().filter(|(id, _)| state.conviction(**id).is_some()).count();

        Self { watched, placed: placed().count(), convicted, sound }
    }

    /// Whether so many fail, with `newly_convicted` more, that the cause is hardly in each of their engines. A few among many are not.
    const fn fail_alike(&self, newly_convicted: usize) -> bool {
        let failing = self.convicted + newly_convicted;
        failing >= 2 && failing * 2 >= self.placed
    }

    /// Whether each replica without a conviction has passed a check since this time.
    fn have_passed(&self, check: QuickCheck, since: Duration) -> bool {
        let unconvicted = self.watched.iter().filter(|replica| replica.convicted_at.is_none());
        let mut streaks =
            unconvicted.flat_map(|replica| &replica.streaks).filter(|(key, _)| key.check == check);

        streaks.all(|(_, streak)| !streak.is_failing() && streak.last_pass.is_some_and(|time| time >= since))
    }
}

pub(super) fn verdict(
    state: &ClusterState,
    replica: &WatchedReplica,
    siblings: &Siblings<'_>,
    timings: CheckTimings,
    now: Duration,
) -> Option<ReplicaVerdict> {
    let Some(conviction) = state.conviction(replica.fence.replica) else {
        let failure = confirmed_failure(state, replica)?;
        let obstacle = obstacle(replica, failure, siblings, 1);
        return Some(ReplicaVerdict::Fails(failure, obstacle.map_or(Remedy::ClearCaches, Remedy::Report)));
    };

    let streak = replica.streaks.get(&conviction.failure.into());
    let Some(streak) = streak.filter(|streak| streak.passes < CHECK_ATTEMPTS) else {
        return Some(ReplicaVerdict::Recovered);
    };

    if conviction.generation != replica.fence.generation {
        let failure = confirmed_failure(state, replica)?;
        return Some(ReplicaVerdict::Fails(failure, Remedy::Report(RestartObstacle::RestartFailed)));
    }

    // A replica that is too busy to answer must not hold the restart up for ever.
    let has_waited = now.saturating_sub(replica.since) >= timings.comparison();
    let is_alone = has_waited || siblings.have_passed(conviction.failure.check, replica.since);

    let obstacle = obstacle(replica, conviction.failure, siblings, 0);
    let remedy = next_remedy(state, replica, conviction, streak, obstacle, is_alone)?;
    Some(ReplicaVerdict::Fails(conviction.failure, remedy))
}

/// Returns why a replica must keep its engine. `newly_convicted` is 1 if its conviction is not in the state yet.
fn obstacle(
    replica: &WatchedReplica,
    failure: CheckFailure,
    siblings: &Siblings<'_>,
    newly_convicted: usize,
) -> Option<RestartObstacle> {
    let only_misses_calls = failure.check == QuickCheck::ToolCall && failure.symptom == Symptom::WrongAnswer;

    if replica.uses_prefill {
        Some(RestartObstacle::UsesPrefill)
    } else if siblings.fail_alike(newly_convicted) {
        Some(RestartObstacle::SeveralFail)
    } else if only_misses_calls && siblings.sound.iter().all(|fence| *fence == replica.fence) {
        Some(RestartObstacle::LastReplica)
    } else {
        None
    }
}

/// Returns the remedy that follows the present one, if it is time for it.
fn next_remedy(
    state: &ClusterState,
    replica: &WatchedReplica,
    conviction: Conviction,
    streak: &Streak,
    obstacle: Option<RestartObstacle>,
    is_alone: bool,
) -> Option<Remedy> {
    let has_restart_left = state.has_restart_left(replica.fence.replica);
    let still_fails = streak.is_failing() && streak.failures >= CHECK_ATTEMPTS;

    match conviction.remedy {
        Remedy::ClearCaches if obstacle.is_some() => obstacle.map(Remedy::Report),
        Remedy::ClearCaches if !still_fails || !is_alone => None,
        Remedy::ClearCaches if has_restart_left => Some(Remedy::Restart),
        Remedy::ClearCaches => Some(Remedy::Report(RestartObstacle::TooManyRestarts)),

        // When an obstacle ends, the remedies begin again, since the last failure may be old by now.
        Remedy::Report(
            RestartObstacle::SeveralFail | RestartObstacle::TooManyRestarts | RestartObstacle::LastReplica,
        ) => (streak.is_failing() && has_restart_left && obstacle.is_none()).then_some(Remedy::ClearCaches),

        Remedy::Restart | Remedy::Report(RestartObstacle::RestartFailed | RestartObstacle::UsesPrefill) => {
            None
        }
    }
}
