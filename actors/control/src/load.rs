//! The smoothed load estimate of one replica, in integer arithmetic.
//!
//! Counts are passed on unchanged, because they show the current queue. The routing signals (number of requests, tokens
//! per second) are smoothed, since every batch makes both jump several times a second.

use std::time::Duration;

use helixflow_model::LoadReport;

/// The time after which half of a change is visible while a replica is idle or has just begun to work: a few decoding steps of a large batch.
const HALF_TIME: Duration = Duration::from_millis(500);
/// It grows to this while the replica stays busy. Over less time, a long prompt looks like a slow GPU.
const LONGEST_HALF_TIME: Duration = Duration::from_secs(10);
/// In between, it is this fraction of the busy time.
const BUSY_TIME_DIVISOR: u32 = 4;

/// The smoothed load of one replica.
#[derive(Clone, Debug, Default)]
pub struct LoadEstimate {
    /// The last smoothed report, and its time.
    last: Option<(LoadReport, Duration)>,
    /// How long the replica has had requests without a break.
    busy_time: Duration,
}

impl LoadEstimate {
    /// Records a report at `now`, the time since the process started, and returns it with `busy_milli` and
    /// `millitokens_per_second` smoothed. The `busy_milli` of `report` is ignored: it is computed from the queue and
    /// the batch.
    pub fn update(&mut self, report: LoadReport, now: Duration) -> LoadReport {
        let busy = (u64::from(report.queued) + u64::from(report.active)).saturating_mul(1000);
        let (busy, speed) = match self.last {
            None => (busy, report.millitokens_per_second),
            Some((last, at)) => {
                let step = now.saturating_sub(at);
                self.busy_time = if busy == 0 { Duration::ZERO } else { self.busy_time.saturating_add(step) };
                let half_time = (self.busy_time / BUSY_TIME_DIVISOR).clamp(HALF_TIME, LONGEST_HALF_TIME);
                let speed =
                    smooth(last.millitokens_per_second, report.millitokens_per_second, step, half_time);
                (smooth(u64::from(last.busy_milli), busy, step, half_time), speed)
            }
        };

        let smoothed = LoadReport {
            busy_milli: u32::try_from(busy).unwrap_or(u32::MAX),
            millitokens_per_second: speed,
            ..report
        };
        self.last = Some((smoothed, now));
        smoothed
    }
}

/// Returns `last`, moved towards `value` by `step / (step + half_time)` of the difference. The division rounds the move
/// up, so that a constant value is reached in the end.
fn smooth(last: u64, value: u64, step: Duration, half_time: Duration) -> u64 {
    let step = step.as_nanos();
    let half_time = half_time.as_nanos();
    let difference = u128::from(last.abs_diff(value));
    let change = difference.saturating_mul(step).div_ceil(step.saturating_add(half_time));
    // No more than the difference, which is a `u64`.
    let change = u64::try_from(change.min(difference)).unwrap_or(u64::MAX);
    if value > last { last + change } else { last - change }
}

/// Returns the index of the data-parallel rank with the fewest requests. Equal ones take turns as `turn` rises.
pub fn least_busy(loads: &[LoadReport], turn: usize) -> usize {
    let ranks = (0..loads.len()).map(|step| turn.wrapping_add(step) % loads.len());
    ranks.min_by_key(|rank| (loads[*rank].queued, loads[*rank].active)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn queue(queued: u32) -> LoadReport {
        LoadReport { queued, kv_pages_free: 7, ..LoadReport::default() }
    }

    #[test]
    fn the_least_busy_ranks_take_turns() {
        let loads = [(0, 2), (0, 2), (1, 1), (0, 3)].map(|(queued, active)| LoadReport {
            queued,
            active,
            ..LoadReport::default()
        });
        assert_eq!([0, 1, 2, 3].map(|turn| least_busy(&loads, turn)), [0, 1, 0, 0]);
    }

    #[test]
    fn half_of_a_change_is_visible_after_half_a_second_and_all_of_it_in_the_end() {
        let mut estimate = LoadEstimate::default();
        assert_eq!(estimate.update(queue(0), Duration::ZERO).busy_milli, 0);
        let half = estimate.update(queue(8), HALF_TIME);
        assert_eq!((half.busy_milli, half.queued, half.kv_pages_free), (4000, 8, 7));
        let settled = (2..400).map(|n| estimate.update(queue(8), HALF_TIME * n)).last();
        assert_eq!(settled.map(|load| load.busy_milli), Some(8000));
    }

    #[test]
    fn a_replica_that_stays_busy_is_smoothed_over_more_time_until_it_is_idle() {
        let mut estimate = LoadEstimate::default();
        let mut busy = |queued, step| estimate.update(queue(queued), HALF_TIME * step).busy_milli;
        assert!((0..100).all(|step| busy(8, step) == 8000));
        assert_eq!([busy(29, 100), busy(0, 101)], [9000, 4500]);
    }

    proptest! {
        #[test]
        fn smoothed_values_stay_between_the_last_and_the_new_one_at_any_size(
            last: u64, value: u64, millis: u64,
        ) {
            let smoothed = smooth(last, value, Duration::from_millis(millis), HALF_TIME);
            prop_assert!((last.min(value)..=last.max(value)).contains(&smoothed));
        }
    }
}
