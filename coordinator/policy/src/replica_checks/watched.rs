//! The attempts at the checks of one replica, and when the next one is due.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{Epoch, Fence, ReplicaRole, RequestCounts, ShardReport};

use super::evidence::FLUENT_ATTEMPTS;
use super::pace::PaceHistory;
use super::{CheckAttempt, CheckOutcome, CheckTimings};
use crate::state::{CHECK_ATTEMPTS, CheckFailure, ClusterState, ModelKey, QuickCheck, Symptom};

/// A check at one data-parallel rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RankCheck {
    pub(super) check: QuickCheck,
    pub(super) rank: Option<u8>,
}

impl From<CheckFailure> for RankCheck {
    fn from(failure: CheckFailure) -> Self {
        Self { check: failure.check, rank: failure.rank }
    }
}

/// A replica since it became ready, or since its conviction began or ended.
#[derive(Clone, Debug)]
pub(super) struct WatchedReplica {
    serial: u64,
    pub(super) fence: Fence,
    pub(super) version: ModelKey,
    pub(super) since: Duration,
    pub(super) convicted_at: Option<Epoch>,
    /// Whether the replica gets the regular checks, and not only those for which a rollout waits.
    pub(super) is_regular: bool,
    /// Whether other replicas compute its prompts, also those of its checks.
    pub(super) uses_prefill: bool,
    /// The product name of its first GPU. All GPUs of a replica are of one kind.
    pub(super) gpu_kind: Option<String>,
    counts: RequestCounts,
    is_busy: bool,
    pub(super) streaks: BTreeMap<RankCheck, Streak>,
    pub(super) pace: PaceHistory,
}

/// The results of one check at one rank.
#[derive(Clone, Debug, Default)]
pub(super) struct Streak {
    /// The passes in a row.
    pub(super) passes: u8,
    /// The failures in a row. During a conviction they add up, so that a replica which fails every second time is decided too.
    pub(super) failures: u8,
    /// The number of those failures that were repetitions or errors, and not fluent answers.
    pub(super) clear_failures: u8,
    /// Whether a pass has ever followed a fluent miss without any remedy.
    pub(super) has_wavered: bool,
    /// The symptom and the description of the last failure.
    pub(super) symptom: Option<Symptom>,
    pub(super) detail: String,
    pub(super) last_pass: Option<Duration>,
    /// The inconclusive attempts in a row.
    inconclusive: u32,
    /// The end of the last attempt.
    last_attempt: Option<Duration>,
    /// The replica's counts at the beginning of the last attempt.
    counts: RequestCounts,
    is_running: bool,
}

impl Streak {
    const fn has_result(&self) -> bool {
        self.passes > 0 || self.failures > 0
    }

    /// Whether the last attempt with a result has failed.
    pub(super) const fn is_failing(&self) -> bool {
        self.passes == 0 && self.failures > 0
    }

    /// Whether further failures are needed before the present ones are evidence.
    const fn needs_confirmation(&self) -> bool {
        self.failures > 0 && self.clear_failures < CHECK_ATTEMPTS && self.failures < FLUENT_ATTEMPTS
    }
}

/// Returns the number of clients' answers that hint at a broken engine.
const fn suspicious_answers(counts: RequestCounts) -> u64 {
    counts.failed.saturating_add(counts.repetitive).saturating_add(counts.broken_tool_calls)
}

fn gpu_kind(state: &ClusterState, shard: &ShardReport) -> Option<String> {
    let head = state.replicas().get(&shard.fence.replica)?.head()?;
    let gpus = &state.nodes().get(&head)?.inventory.gpus;

    gpus.iter().find(|gpu| shard.gpus.contains(&gpu.id)).map(|gpu| gpu.name.clone())
}

impl WatchedReplica {
    pub(super) fn new(
        state: &ClusterState,
        serial: u64,
        version: ModelKey,
        convicted_at: Option<Epoch>,
        shard: &ShardReport,
        now: Duration,
    ) -> Self {
        let mut streaks = BTreeMap::new();
        for (rank, ..) in shard.ranks() {
            for check in QuickCheck::ALL {
                streaks.insert(RankCheck { check, rank: rank.index }, Streak::default());
            }
        }

        Self {
            serial,
            fence: shard.fence,
            version,
            since: now,
            convicted_at,
            is_regular: false,
            uses_prefill: shard.role == Some(ReplicaRole::DecodeOnly),
            gpu_kind: gpu_kind(state, shard),
            counts: shard.requests,
            is_busy: false,
            streaks,
            pace: PaceHistory::default(),
        }
    }

    pub(super) fn observe(
        &mut self,
        state: &ClusterState,
        shard: &ShardReport,
        timings: CheckTimings,
        now: Duration,
    ) {
        let is_slow = state.slowdown(self.fence).is_some();

        // A slow replica has no requests, so only its checks can show that it has recovered.
        self.is_busy = shard.load.active > 0 || is_slow;
        self.counts = shard.requests;
        self.pace.observe(shard.decode, is_slow, timings, now);
    }

    /// Whether a verdict on the replica is near, so that its checks go before those of others.
    pub(super) fn is_doubted(&self) -> bool {
        let has_suspicious_answers =
            |streak: &Streak| suspicious_answers(self.counts) != suspicious_answers(streak.counts);
        let is_doubted = |streak: &Streak| {
            streak.last_pass.is_some() && (streak.is_failing() || has_suspicious_answers(streak))
        };

        self.convicted_at.is_some() || self.streaks.values().any(is_doubted)
    }

    /// Returns the time of the next attempt at each check that needs one. `last_conviction` is the latest among the version's replicas.
    pub(super) fn due_times(
        &self,
        state: &ClusterState,
        last_conviction: Option<Duration>,
        timings: CheckTimings,
    ) -> impl Iterator<Item = (RankCheck, Duration)> {
        let waiting = self.streaks.iter().filter(|(_, streak)| !streak.is_running);

        waiting.filter_map(move |(check, streak)| {
            let is_open = state.is_check_open(&self.version, check.check);
            if !self.is_regular && !is_open {
                return None;
            }
            let Some(ended) = streak.last_attempt else { return Some((*check, self.since)) };

            // A model may be unable to pass a check, as one that knows no tools. Each engine then gets a single attempt.
            let is_required = is_open || state.has_passed(&self.version, check.check);
            if streak.has_result() && !is_required {
                return None;
            }

            let timings = if is_open { timings.for_rollout() } else { timings };
            let pause = if streak.inconclusive > 0 {
                // The node refuses every attempt for a model without a chat template.
                let longest = if is_required { timings.interval } else { timings.idle() };
                timings.suspicious().saturating_mul(streak.inconclusive).min(longest)
            } else if is_open && (CHECK_ATTEMPTS..FLUENT_ATTEMPTS).contains(&streak.failures) {
                // A canary without requests has no burst of load to wait out.
                Duration::ZERO
            } else if self.convicted_at.is_none() && last_conviction.is_some_and(|since| ended < since) {
                // A restart waits for the news that the other replicas are sound.
                Duration::ZERO
            } else {
                self.pause(state, *check, streak, timings)
            };
            Some((*check, ended + pause))
        })
    }

    fn pause(
        &self,
        state: &ClusterState,
        check: RankCheck,
        streak: &Streak,
        timings: CheckTimings,
    ) -> Duration {
        let conviction = state.conviction(self.fence.replica);
        let is_on_trial = conviction.is_some_and(|conviction| check == conviction.failure.into());

        if is_on_trial && (1..CHECK_ATTEMPTS).contains(&streak.passes) {
            return timings.confirmation();
        }
        if is_on_trial && state.is_under_repair(self.fence) {
            return timings.before_restart();
        }
        if self.convicted_at.is_some() {
            return timings.interval;
        }

        if streak.needs_confirmation() {
            timings.confirmation()
        } else if suspicious_answers(self.counts) != suspicious_answers(streak.counts) {
            timings.suspicious()
        } else if self.is_busy || self.counts.total() != streak.counts.total() || streak.is_failing() {
            timings.interval
        } else {
            timings.idle()
        }
    }

    pub(super) fn start(&mut self, state: &ClusterState, check: RankCheck) -> CheckAttempt {
        let streak = self.streaks.entry(check).or_default();
        streak.is_running = true;
        streak.counts = self.counts;

        CheckAttempt {
            fence: self.fence,
            rank: check.rank,
            check: check.check,
            question: if streak.is_failing() { streak.failures % CHECK_ATTEMPTS } else { 0 },
            decides_version: state.is_check_open(&self.version, check.check),
            convicted_at: self.convicted_at,
            watch_serial: self.serial,
        }
    }

    pub(super) fn record(&mut self, attempt: CheckAttempt, outcome: CheckOutcome, now: Duration) {
        if attempt.watch_serial != self.serial {
            return;
        }

        let streak = self.streaks.entry(RankCheck { check: attempt.check, rank: attempt.rank }).or_default();
        streak.is_running = false;
        streak.last_attempt = Some(now);
        streak.inconclusive =
            if outcome == CheckOutcome::Inconclusive { streak.inconclusive.saturating_add(1) } else { 0 };

        match outcome {
            CheckOutcome::Passed => {
                streak.passes = streak.passes.saturating_add(1);
                streak.last_pass = Some(now);
                if self.convicted_at.is_none() {
                    streak.has_wavered |= streak.failures > streak.clear_failures;
                    streak.failures = 0;
                    streak.clear_failures = 0;
                }
            }
            CheckOutcome::Failed(symptom, detail) => {
                streak.passes = 0;
                streak.failures = streak.failures.saturating_add(1);
                streak.clear_failures =
                    streak.clear_failures.saturating_add((symptom != Symptom::WrongAnswer).into());
                streak.symptom = Some(symptom);
                streak.detail = detail;
            }
            CheckOutcome::Inconclusive => {}
        }
    }
}
