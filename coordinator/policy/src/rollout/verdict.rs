//! Judges the new version of a rollout by its start, its error rate, and the requests that it leaves unanswered.

use std::time::Duration;

use helixflow_model::RequestCounts;

use super::health::VersionHealth;

/// A canary passes after this many successful requests, or after the longest observation.
const ENOUGH_REQUESTS: u64 = 20;
const MAX_OBSERVATION: Duration = Duration::from_secs(60);
/// The shortest observation, in which every gateway learns of the canary. It suffices for a model without requests.
const MIN_OBSERVATION: Duration = Duration::from_secs(2);
/// Fewer failures prove nothing.
const MIN_FAILURES: u64 = 3;
/// Abandoned requests that show a version without any answer to hang, and their multiple of the open ones. Clients also give up for
/// reasons of their own, and do so minutes before the first long answer ends.
const MIN_ABANDONED: u64 = 10;
const ABANDONED_PER_OPEN: u64 = 4;
/// The z-score of a clearly higher error rate. The test is repeated in every round, so the usual 1.96 would cause false alarms.
const MIN_Z_SCORE: f64 = 3.0;

/// Returns why the new version must be rolled back, if it must. A version with a ready replica can start, so a failed one is the
/// fault of its GPU.
pub(super) fn defect(new: &VersionHealth, old: &VersionHealth, elapsed: Duration) -> Option<String> {
    if let Some(failure) = new.failure.as_ref().filter(|_| new.ready == 0) {
        return Some(format!("failed to start {failure}"));
    }

    if hangs(new, old.requests, elapsed) {
        return Some(format!(
            "answered none of its requests, and clients gave up on {}",
            new.requests.abandoned
        ));
    }

    let fails_alone = old.requests.failed == 0 && fails_mostly(new.requests);
    let [new, old] = [new, old].map(|version| Rate::of_failures(version.requests));
    (fails_alone || new.is_clearly_above(old)).then(|| {
        format!(
            "failed {} of {} requests, and the version before it {} of {}",
            new.count, new.total, old.count, old.total
        )
    })
}

pub(super) const fn fails_mostly(requests: RequestCounts) -> bool {
    let Rate { count, total } = Rate::of_failures(requests);
    count >= MIN_FAILURES && count > total / 2
}

/// A single answer rules this out, so that a client cannot roll back a working version by cancelling requests.
fn hangs(new: &VersionHealth, old: RequestCounts, elapsed: Duration) -> bool {
    let is_worse = if old.total() == 0 { elapsed >= MAX_OBSERVATION } else { old.succeeded > old.abandoned };
    let enough = MIN_ABANDONED.max(new.open.saturating_mul(ABANDONED_PER_OPEN));
    new.lifetime.succeeded == 0 && new.requests.abandoned >= enough && is_worse
}

/// Returns whether the rollout must not advance: the version has had requests and answered none, or clients give up on it far more
/// often than on the old one.
pub(super) fn is_doubtful(new: &VersionHealth, old: &VersionHealth) -> bool {
    let is_unanswered = new.lifetime.succeeded == 0 && (new.open > 0 || new.lifetime.total() > 0);
    is_unanswered
        || (old.requests.total() > 0 && Rate::of_abandoned(new).is_clearly_above(Rate::of_abandoned(old)))
}

/// Returns whether a canary has been observed for long enough. Without requests, the evidence is the token that its node has asked for.
pub(super) fn has_passed(new: &VersionHealth, old: &VersionHealth, elapsed: Duration) -> bool {
    let is_unused = [new, old].iter().all(|version| version.open == 0 && version.requests.total() == 0);
    let is_known = is_unused || new.requests.succeeded >= ENOUGH_REQUESTS || elapsed >= MAX_OBSERVATION;
    new.ready > 0 && elapsed >= MIN_OBSERVATION && is_known
}

/// The requests with a bad outcome, among all.
#[derive(Clone, Copy)]
struct Rate {
    count: u64,
    total: u64,
}

impl Rate {
    const fn of_failures(counts: RequestCounts) -> Self {
        Self { count: counts.failed, total: counts.succeeded.saturating_add(counts.failed) }
    }

    const fn of_abandoned(version: &VersionHealth) -> Self {
        Self {
            count: version.requests.abandoned,
            total: version.requests.total().saturating_add(version.open),
        }
    }

    /// The rate must be twice the old one, and significantly higher in a two-proportion z-test.
    #[expect(clippy::cast_precision_loss, reason = "the counts are far below 2^53")]
    fn is_clearly_above(self, old: Self) -> bool {
        if self.count < MIN_FAILURES || old.total == 0 {
            return false;
        }

        let [new_count, new_total, old_count, old_total] =
            [self.count, self.total, old.count, old.total].map(|count| count as f64);
        let new_rate = new_count / new_total;
        let old_rate = old_count / old_total;
        let pooled = (new_count + old_count) / (new_total + old_total);
        let variance = pooled * (1.0 - pooled) * (1.0 / new_total + 1.0 / old_total);
        new_rate >= 2.0 * old_rate && new_rate - old_rate >= MIN_Z_SCORE * variance.sqrt()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version([succeeded, failed, abandoned, open]: [u64; 4]) -> VersionHealth {
        let requests = RequestCounts { succeeded, failed, abandoned, ..RequestCounts::default() };
        VersionHealth { ready: 1, open, requests, lifetime: requests, ..VersionHealth::default() }
    }

    #[test]
    fn unanswered_requests_hold_a_rollout_and_only_many_without_any_answer_roll_it_back() {
        let busy = [100, 0, 5, 8];
        let none = [0; 4];
        for (new, old, seconds, expected) in [
            (none, busy, 600, (false, false)),
            ([0, 0, 0, 1], busy, 600, (true, false)),
            ([0, 0, 1, 0], busy, 600, (true, false)),
            ([0, 0, 12, 3], busy, 10, (true, true)),
            ([0, 0, 12, 0], [50, 50, 0, 0], 10, (true, true)),
            // Long answers are still running.
            ([0, 0, 12, 40], busy, 600, (true, false)),
            ([1, 0, 50, 0], busy, 600, (true, false)),
            ([20, 0, 2, 8], busy, 600, (false, false)),
            // Clients give up on both versions.
            ([0, 0, 12, 0], [1, 0, 50, 0], 600, (true, false)),
            ([0, 0, 12, 0], none, 10, (true, false)),
            ([0, 0, 12, 0], none, 60, (true, true)),
        ] {
            let new = version(new);
            let old = version(old);
            let verdict =
                (is_doubtful(&new, &old), defect(&new, &old, Duration::from_secs(seconds)).is_some());
            assert_eq!(verdict, expected, "{new:?} beside {old:?}");
        }
    }

    #[test]
    fn only_a_clearly_higher_error_rate_counts() {
        let counts = |(failed, total): (u64, u64)| version([total - failed, failed, 0, 0]);
        for (new, old, is_higher) in [
            ((3, 3), (0, 0), true),
            ((3, 30), (0, 0), false),
            ((2, 2), (0, 1000), false),
            ((3, 20), (0, 20), false),
            ((3, 20), (0, 200), true),
            ((10, 100), (10, 1000), true),
            ((10, 100), (80, 1000), false),
            ((1500, 10_000), (1000, 10_000), false),
            ((20, 20), (100, 100), false),
        ] {
            assert_eq!(
                defect(&counts(new), &counts(old), Duration::ZERO).is_some(),
                is_higher,
                "{new:?} beside {old:?}"
            );
        }
    }
}
