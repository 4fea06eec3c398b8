//! The one scheduler of the quick checks. It finds the replicas that answer wrongly or far too slowly, and the versions that a rollout must reject.
//!
//! For example, the engine of replica 7 begins to write only "!". Its node counts a repetitive answer, so the leader sends it the quick
//! checks. It fails the chat check with three different questions, which its version has passed before. So it leaves the routing, and its node clears its
//! caches. It fails three more times, while replicas 8 and 9 pass. Only now does the planner restart it. Half an hour later its new engine
//! passes three times, and the conviction ends.
//!
//! Clients' answers only decide when a replica is checked. The verdict rests on the checks alone.
//!
//! ```text
//! watched    the attempts at one replica, and when the next is due
//! evidence   when failed attempts count, and what they say about the version
//! remedy     what follows from them for the replica
//! pace       compares the speeds of replicas
//! ```

mod evidence;
mod pace;
mod remedy;
mod watched;

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{Epoch, Fence, ModelTask, ShardReport};

use crate::placement::is_on_attached_engine;
use crate::state::{ClusterState, ModelKey, QuickCheck, ReplicaVerdict, Symptom};
use watched::{RankCheck, WatchedReplica};

/// The default of a coordinator's `replica_check_interval_s`.
pub const DEFAULT_CHECK_INTERVAL_S: u32 = 20;
const DEFAULT_INTERVAL: Duration = Duration::from_secs(DEFAULT_CHECK_INTERVAL_S as u64);

/// The result of an attempt at a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckOutcome {
    /// The answer is right, in whatever words.
    Passed,
    /// The engine has answered wrongly, or with an error, as the text describes.
    Failed(Symptom, String),
    /// The attempt says nothing: the replica was busy or out of reach, or its engine has crashed meanwhile.
    Inconclusive,
}

/// An attempt that is to be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckAttempt {
    /// The replica.
    pub fence: Fence,
    /// The replica's data-parallel rank, if it has several.
    pub rank: Option<u8>,
    /// The check.
    pub check: QuickCheck,
    /// The number of the check's question, below [`CHECK_ATTEMPTS`](crate::state::CHECK_ATTEMPTS). A failure is confirmed with the next one.
    pub question: u8,
    /// Whether a rollout waits for the result. A refusal or a timeout then counts as a failure, or the rollout would wait for ever.
    pub decides_version: bool,
    /// The verdict for which the node has to clear the replica's caches first.
    pub convicted_at: Option<Epoch>,
    /// Tells the result of an earlier engine, or one from before the verdict, from a current one.
    watch_serial: u64,
}

/// The times of the checks, which are all multiples of the configured interval.
#[derive(Clone, Copy, Debug)]
struct CheckTimings {
    /// Between the checks of a replica that serves requests.
    interval: Duration,
}

impl CheckTimings {
    /// Returns the times for a check that a rollout waits for. A long interval between the regular checks must not hold rollouts up.
    fn for_rollout(self) -> Self {
        Self { interval: self.interval.min(DEFAULT_INTERVAL) }
    }

    /// Between the checks of an idle replica.
    fn idle(self) -> Duration {
        self.interval * 15
    }

    /// The least time before a check that suspicious answers cause, and before another try after an inconclusive one.
    fn suspicious(self) -> Duration {
        self.interval / 4
    }

    /// Between the attempts that confirm a failure or a recovery.
    fn confirmation(self) -> Duration {
        self.interval / 20
    }

    /// Between the attempts before a restart. The replica does no harm meanwhile, and a passing fault must not cost half an hour.
    fn before_restart(self) -> Duration {
        self.interval / 2
    }

    /// The longest wait for the checks of the other replicas, and the time over which speeds are compared.
    fn comparison(self) -> Duration {
        self.interval * 3
    }
}

/// The leader's observations of the replicas: soft state, which starts empty after an election. Times count from any fixed moment.
#[derive(Clone, Debug)]
pub struct CheckMonitor {
    /// Whether replicas are checked regularly. The checks of rollouts run in any case.
    is_regular: bool,
    timings: CheckTimings,
    replicas: BTreeMap<Fence, WatchedReplica>,
    last_serial: u64,
}

impl CheckMonitor {
    /// An interval of zero turns all checks off but those of rollouts.
    pub const fn new(interval: Duration) -> Self {
        let is_regular = !interval.is_zero();
        let interval = if is_regular { interval } else { DEFAULT_INTERVAL };

        Self { is_regular, timings: CheckTimings { interval }, replicas: BTreeMap::new(), last_serial: 0 }
    }

    /// Records the reports of the replicas that are ready. A replica that has been absent, as for a start or a sleep, begins anew.
    pub fn observe<'r>(
        &mut self,
        state: &ClusterState,
        ready: impl Iterator<Item = &'r ShardReport>,
        now: Duration,
    ) {
        let mut before = std::mem::take(&mut self.replicas);

        for shard in ready {
            // Each data-parallel rank has the same report.
            let fence = shard.fence;
            if self.replicas.contains_key(&fence) {
                continue;
            }
            let Some(version) = checked_version(state, fence) else { continue };

            let is_regular = self.is_regular && is_worth_checking(state, fence);
            if !is_regular && !state.has_open_checks(version) {
                continue;
            }

            let convicted_at = state.current_conviction(fence).map(|conviction| conviction.since);
            let known = before.remove(&fence).filter(|known| known.convicted_at == convicted_at);
            let mut replica = known.unwrap_or_else(|| {
                self.last_serial += 1;
                WatchedReplica::new(state, self.last_serial, version.clone(), convicted_at, shard, now)
            });

            replica.is_regular = is_regular;
            replica.observe(state, shard, self.timings, now);
            self.replicas.insert(fence, replica);
        }
    }

    /// Returns at most `limit` attempts that are due, the most urgent first. Each of them has to be given to [`Self::record`].
    pub fn start_due(&mut self, state: &ClusterState, limit: usize, now: Duration) -> Vec<CheckAttempt> {
        let mut due = Vec::new();
        for replicas in self.by_version().values() {
            let convicted = replicas.iter().filter(|replica| replica.convicted_at.is_some());
            let last_conviction = convicted.map(|replica| replica.since).max();

            for replica in replicas {
                let times = replica.due_times(state, last_conviction, self.timings);
                let times = times.filter(|(_, time)| *time <= now);

                let is_urgent = replica.is_doubted() || state.has_open_checks(&replica.version);
                due.extend(times.map(|(check, time)| (!is_urgent, time, replica.fence, check)));
            }
        }

        due.sort_unstable();
        due.truncate(limit);

        let start = |(.., fence, check): (bool, Duration, Fence, RankCheck)| {
            Some(self.replicas.get_mut(&fence)?.start(state, check))
        };
        due.into_iter().filter_map(start).collect()
    }

    /// Records the end of an attempt.
    pub fn record(&mut self, attempt: CheckAttempt, outcome: CheckOutcome, now: Duration) {
        if let Some(replica) = self.replicas.get_mut(&attempt.fence) {
            replica.record(attempt, outcome, now);
        }
    }

    /// Returns the verdicts that the state lacks.
    pub fn verdicts(&self, state: &ClusterState, now: Duration) -> Vec<(Fence, ReplicaVerdict)> {
        let mut verdicts = if self.is_regular { Vec::new() } else { lift_verdicts(state) };

        for (version, replicas) in self.by_version() {
            let siblings =
                remedy::Siblings::new(state, version, &replicas, self.sound_replicas(state, version));

            for replica in &replicas {
                let mut verdict = evidence::version_verdict(state, replica);

                // The verdict on an unreliable check comes last, since an upgrade that refuses it must hold up no other.
                if replica.is_regular {
                    verdict = verdict
                        .or_else(|| remedy::verdict(state, replica, &siblings, self.timings, now))
                        .or_else(|| pace::verdict(state, replica, &replicas, self.timings, now))
                        .or_else(|| evidence::unreliable_check(state, replica));
                }

                verdicts.extend(verdict.map(|verdict| (replica.fence, verdict)));
            }
        }

        verdicts
    }

    /// Returns the running replicas without a conviction, of all versions of a model.
    fn sound_replicas(&self, state: &ClusterState, version: &ModelKey) -> Vec<Fence> {
        let of_model = self.replicas.values().filter(|replica| replica.version.id == version.id);
        of_model
            .map(|replica| replica.fence)
            .filter(|fence| state.conviction(fence.replica).is_none())
            .collect()
    }

    fn by_version(&self) -> BTreeMap<&ModelKey, Vec<&WatchedReplica>> {
        let mut versions: BTreeMap<&ModelKey, Vec<&WatchedReplica>> = BTreeMap::new();
        for replica in self.replicas.values() {
            versions.entry(&replica.version).or_default().push(replica);
        }

        versions
    }
}

/// Returns the version of a replica that can answer a check. A prefill replica cannot, nor can a model that does not generate.
pub fn checked_version(state: &ClusterState, fence: Fence) -> Option<&ModelKey> {
    let replica =
        state.replicas().get(&fence.replica).filter(|replica| replica.generation == fence.generation)?;
    let spec = state.models().get(&replica.model)?;

    (spec.task() == ModelTask::Generate).then_some(&replica.model)
}

/// The built-in engine refuses logits that are not numbers by itself, and on a CPU the checks would take a good part of its time.
fn is_worth_checking(state: &ClusterState, fence: Fence) -> bool {
    // Only checks end a conviction, also after a move to the built-in engine.
    if state.conviction(fence.replica).is_some() {
        return true;
    }

    let replica = state.replicas().get(&fence.replica);
    replica
        .is_some_and(|replica| replica.head().is_some_and(|head| is_on_attached_engine(state, replica, head)))
}

/// Without checks nothing would end a verdict, and a replica could stay out of the routing for ever.
fn lift_verdicts(state: &ClusterState) -> Vec<(Fence, ReplicaVerdict)> {
    let mut verdicts = Vec::new();
    for (id, replica) in state.replicas() {
        let fence = Fence { replica: *id, generation: replica.generation };

        if state.conviction(*id).is_some() {
            verdicts.push((fence, ReplicaVerdict::Recovered));
        } else if state.slowdown(fence).is_some() {
            verdicts.push((fence, ReplicaVerdict::KeepsPace));
        }
    }

    verdicts
}
