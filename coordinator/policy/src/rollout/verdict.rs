//! Judges the new version of a rollout by its start and by its error rate.

use std::time::Duration;

use helixflow_model::RequestCounts;

use super::VersionHealth;

/// A canary passes after this many successful requests, or after the longest observation.
const ENOUGH_REQUESTS: u64 = 20;
const MAX_OBSERVATION: Duration = Duration::from_secs(60);
/// The shortest observation, in which every gateway learns of the canary. It suffices for a model without requests.
const MIN_OBSERVATION: Duration = Duration::from_secs(2);
/// Fewer failures prove nothing.
const MIN_FAILURES: u64 = 3;
/// The z-score of a clearly higher error rate. The test is repeated in every round, so the usual 1.96 would cause false alarms.
const MIN_Z_SCORE: f64 = 3.0;

/// Returns why the new version must be rolled back, if it must. A version with a ready replica can start, so a failed one is the
/// fault of its GPU.
pub(super) fn defect(new: &VersionHealth, old: &VersionHealth) -> Option<String> {
    if let Some(failure) = new.failure.as_ref().filter(|_| new.ready == 0) {
        return Some(format!("failed to start {failure}"));
    }
    let (new, old) = (new.requests, old.requests);
    has_higher_error_rate(new, old).then(|| {
        format!(
            "failed {} of {} requests, and the version before it {} of {}",
            new.failed,
            total(new),
            old.failed,
            total(old)
        )
    })
}

/// Returns whether a canary without a defect has been observed for long enough.
pub(super) fn has_passed(new: &VersionHealth, old: &VersionHealth, elapsed: Duration) -> bool {
    let is_unused = [new, old].iter().all(|version| !version.is_busy && total(version.requests) == 0);
    let is_known = is_unused || new.requests.succeeded >= ENOUGH_REQUESTS || elapsed >= MAX_OBSERVATION;
    new.ready > 0 && elapsed >= MIN_OBSERVATION && is_known
}

const fn total(counts: RequestCounts) -> u64 {
    counts.succeeded.saturating_add(counts.failed)
}

/// The rate must be twice the old one, and significantly higher in a two-proportion z-test.
#[expect(clippy::cast_precision_loss, reason = "the counts are far below 2^53")]
fn has_higher_error_rate(new: RequestCounts, old: RequestCounts) -> bool {
    if new.failed < MIN_FAILURES {
        return false;
    }
    let [new_failed, new_total, old_failed, old_total] =
        [new.failed, total(new), old.failed, total(old)].map(|count| count as f64);
    let (new_rate, old_rate) = (new_failed / new_total, old_failed / old_total.max(1.0));
    // Most requests fail, and none of the old version's did, if it had any.
    if old.failed == 0 && new_rate > 0.5 {
        return true;
    }
    let pooled = (new_failed + old_failed) / (new_total + old_total);
    let variance = pooled * (1.0 - pooled) * (1.0 / new_total + 1.0 / old_total);
    new_rate >= 2.0 * old_rate && new_rate - old_rate >= MIN_Z_SCORE * variance.sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clearly_higher_error_rate_counts() {
        let counts =
            |(failed, total): (u64, u64)| RequestCounts { failed, succeeded: total - failed, abandoned: 0 };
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
            assert_eq!(has_higher_error_rate(counts(new), counts(old)), is_higher, "{new:?} beside {old:?}");
        }
    }
}
