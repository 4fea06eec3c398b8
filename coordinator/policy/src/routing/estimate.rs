//! The expected completion time of a request at a replica, from the replica's last report and the report's age.
//!
//! In integers: the replica's load, times the time per token of the fleet, times the replica's own slowness. The result ranks
//! replicas; it is not a promise.

use std::time::Duration;

use helixflow_model::LoadReport;

use super::{PERMILLE, curve::Curve};

/// The mean number of tokens that a request still has to generate: half of a common limit of 128.
const TOKENS_PER_REQUEST: u64 = 64;
/// The number of prompt tokens that a replica computes in the time of one generated token: about a dozen on a CPU, and some
/// hundreds on a large GPU.
const PREFILL_SPEEDUP: u64 = 64;
/// The time for prompts counts this many times: it delays the first token, on which clients wait most, and every other answer in the batch.
const PREFILL_WEIGHT: u64 = 3;
/// The least that a prompt counts for: even the shortest one takes part in a few steps before its first token.
const PROMPT_TOKENS: u32 = 512;
/// At this age, half of a reported value is replaced by the mean of all replicas: twice the longest report interval.
const HALF_LIFE_MS: u64 = 2000;
/// The same for the number of requests. While a batch of thirty answers several requests a second, the count of a moment ago
/// says little about one of several replicas between which requests are spread. So its weight falls with the square of its age.
const COUNT_HALF_LIFE_MS: u64 = 300;
/// The same for a replica's own slowness: other gateways prefer the fast ones too, and an old report does not show by how much.
const SPEED_HALF_LIFE_MS: u64 = 300;
/// From this age on, slowness ages so many times more slowly: a slow GPU stays slow.
const SETTLED_SPEED_MS: u64 = 1000;
const SETTLED_SPEED_DIVISOR: u64 = 64;
/// A report may be this much older than the newest one without a penalty: a few intervals, so that a hiccup moves no load.
const GRACE: Duration = Duration::from_secs(3);
/// The maximum number of requests at a replica, in thousandths: it keeps the arithmetic far from overflow.
const MAX_REQUESTS: u64 = 1_000_000 * PERMILLE;
/// The maximum of times and ages: it keeps the arithmetic far from overflow.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);

/// What the gateway itself knows of a replica. It is current, unlike the report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InFlight {
    /// The number of its own requests there.
    pub requests: u32,
    /// Those without a first token yet.
    pub awaiting_first_token: u32,
    /// The tokens of their prompts that are not cached, as far as the gateway can tell.
    pub prompt_tokens: u32,
    /// Whether the node did not answer lately.
    pub is_silent: bool,
}

/// What the completion time of the next request at a replica depends on, beside the gateway's own requests there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Estimate {
    /// The requests of other gateways, in thousandths.
    pub(super) others: u64,
    /// The requests that fit into the batch, in thousandths.
    slots: u64,
    /// The prompt tokens that the report still leaves to compute.
    backlog: u64,
    /// The time per token for a number of requests.
    curve: Curve,
    /// Its slowness relative to that, in thousandths.
    slowness: u64,
    /// Its heat, as additional requests in thousandths of all.
    penalty: u64,
    /// The time by which its report is overdue.
    overdue: Duration,
}

impl Estimate {
    /// The estimate for a replica with this load, of which `others` is the part of other gateways.
    pub(super) fn new(load: &LoadReport, age: Duration, others: u64, curve: Curve, slowness: u64) -> Self {
        // The replica has computed prompts since the report.
        let computed = micros_of(age.min(MAX_AGE)).saturating_mul(1000) * PREFILL_SPEEDUP
            / curve.time_per_token(PERMILLE).max(1);
        let backlog = u64::from(load.prefill_backlog).saturating_sub(computed);

        let speed_age = millis(age).min(SETTLED_SPEED_MS + millis(age) / SETTLED_SPEED_DIVISOR);
        let slowness = mix(slowness, PERMILLE, SPEED_HALF_LIFE_MS, SPEED_HALF_LIFE_MS + speed_age);
        Self {
            others: others.min(MAX_REQUESTS),
            slots: slots(load, age),
            backlog,
            curve,
            slowness,
            penalty: 0,
            overdue: Duration::ZERO,
        }
    }

    /// The same, with a heat penalty and the time by which the report is overdue.
    pub(super) fn with(self, penalty: u64, overdue: Duration) -> Self {
        Self { penalty, overdue, ..self }
    }

    /// Estimates the completion time of the next request, given the gateway's own ones at the replica. A request shares
    /// the batch with all others. If that is full, it waits until enough of them have ended. When the next one ends is
    /// unknown, so that counts as all tokens that a request still has to generate, and replicas with a free slot are
    /// preferred.
    ///
    /// The heat penalty counts as additional requests and not as additional time: one more request hardly slows a large
    /// batch, so a small addition of time would move most requests away from a GPU and overload all others.
    pub(super) fn completion(&self, own: InFlight) -> Duration {
        let time_per_token = self.time_per_token(own);
        let prefilling = prefill_time(self.backlog(own), time_per_token);
        let generating = answer_time(time_per_token);
        let waiting = match self.queued(own) {
            Some(queued) => generating + generating * u128::from(queued) / u128::from(self.slots),
            None => 0,
        };
        let time = Duration::from_micros(micros(generating + waiting + prefilling, self.slowness));
        time.saturating_add(self.overdue)
    }

    /// Estimates how long the next request waits for the others in the queue; zero as long as the batch has room.
    ///
    /// The reported time per token contains the time in the queue, so that the wait is a part of the whole time.
    pub(super) fn queue_time(&self, own: InFlight) -> Duration {
        let queued = u128::from(self.queued(own).unwrap_or_default());
        let waiting = answer_time(self.time_per_token(own)) * queued / u128::from(self.requests(own).max(1));
        Duration::from_micros(micros(waiting, self.slowness))
    }

    /// The prompt tokens that are left to compute: by the report, or by the gateway's own requests if those have more.
    pub(super) fn backlog(&self, own: InFlight) -> u64 {
        let own = own.prompt_tokens.max(own.awaiting_first_token.saturating_mul(PROMPT_TOKENS));
        self.backlog.max(own.into())
    }

    /// The part of the completion time that is due to other prompts.
    pub(super) fn backlog_time(&self, own: InFlight) -> Duration {
        Duration::from_micros(micros(
            prefill_time(self.backlog(own), self.time_per_token(own)),
            self.slowness,
        ))
    }

    fn requests(&self, own: InFlight) -> u64 {
        self.others + (u64::from(own.requests) * PERMILLE).min(MAX_REQUESTS)
    }

    fn time_per_token(&self, own: InFlight) -> u64 {
        self.curve.time_per_token(with_penalty(self.requests(own) + PERMILLE, self.penalty))
    }

    /// The number of requests that are too many for the batch, in thousandths; `None` if one more fits.
    pub(super) fn queued(&self, own: InFlight) -> Option<u64> {
        self.requests(own).checked_sub(self.slots)
    }

    /// The weighted time that this many prompt tokens take.
    pub(super) fn prefill(&self, tokens: u32) -> Duration {
        let computing = prefill_time(tokens.into(), self.curve.time_per_token(PERMILLE));
        Duration::from_micros(micros(computing, self.slowness))
    }
}

/// The weighted time that these prompt tokens take, in nanoseconds.
fn prefill_time(tokens: u64, time_per_token: u64) -> u128 {
    u128::from(tokens * PREFILL_WEIGHT) * u128::from(time_per_token) / u128::from(PREFILL_SPEEDUP)
}

/// The time that the tokens of a request take, in nanoseconds.
fn answer_time(time_per_token: u64) -> u128 {
    u128::from(TOKENS_PER_REQUEST.saturating_mul(time_per_token))
}

/// The requests that fit into the batch, in thousandths. It is full at its maximum number of sequences, or when there are fewer
/// free pages than its sequences use on average. If the node reports no maximum, a queue means that the batch is full. Only the
/// maximum outlasts the report: otherwise more requests fit as it ages.
fn slots(load: &LoadReport, age: Duration) -> u64 {
    let used = u64::from(load.kv_pages_total.saturating_sub(load.kv_pages_free));
    let no_pages = used > 0 && u64::from(load.kv_pages_free) * u64::from(load.active) < used;
    let is_full = no_pages || (load.sequences == 0 && load.queued > 0);
    let most = if load.sequences == 0 { MAX_REQUESTS } else { u64::from(load.sequences) * PERMILLE };
    let active = u64::from(load.active.max(1)) * PERMILLE;
    if is_full { most.min(active.saturating_mul(HALF_LIFE_MS + millis(age)) / HALF_LIFE_MS) } else { most }
}

/// The number of requests of other gateways at a replica, in thousandths: the reported one of this age, and the mean of all
/// replicas.
pub(super) fn aged_count(reported: u64, mean: u64, age: Duration) -> u64 {
    mix(reported, mean, COUNT_HALF_LIFE_MS.pow(2), COUNT_HALF_LIFE_MS.pow(2) + millis(age).pow(2))
}

fn micros(nanos: u128, slowness: u64) -> u64 {
    let micros = nanos * u128::from(slowness) / u128::from(PERMILLE * 1000);
    u64::try_from(micros).unwrap_or(u64::MAX).min(micros_of(MAX_AGE))
}

/// A replica's own value at this age, with a weight in thousandths. The rest of the weight goes to the mean of all
/// replicas.
pub(super) fn blend(own: u64, mean: u64, weight: u64, age: Duration) -> u64 {
    mix(own, mean, weight * HALF_LIFE_MS, PERMILLE * (HALF_LIFE_MS + millis(age)))
}

/// `share` parts of `own`, and `mean` for the rest of `total`.
fn mix(own: u64, mean: u64, share: u64, total: u64) -> u64 {
    let share = u128::from(share);
    let total = u128::from(total);
    let sum = u128::from(own) * share + u128::from(mean) * (total - share);
    u64::try_from(sum / total).unwrap_or(u64::MAX)
}

/// Adds a heat penalty in thousandths.
fn with_penalty(requests: u64, penalty: u64) -> u64 {
    let increased = u128::from(requests) * u128::from(PERMILLE + penalty) / u128::from(PERMILLE);
    u64::try_from(increased).unwrap_or(u64::MAX)
}

/// The time by which a report is overdue: its age beyond that of the newest one, so that there is no penalty when
/// all are late.
pub(super) fn overdue(age: Duration, newest: Duration) -> Duration {
    age.min(MAX_AGE).saturating_sub(newest.saturating_add(GRACE))
}

fn millis(age: Duration) -> u64 {
    micros_of(age.min(MAX_AGE)) / 1000
}

fn micros_of(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(queued: u32, active: u32) -> LoadReport {
        LoadReport { queued, active, busy_milli: (queued + active) * 1000, ..LoadReport::default() }
    }

    /// The estimate for a replica whose load is that of other gateways.
    fn estimate(load: &LoadReport, slowness: u64) -> Estimate {
        let others = u64::from(load.queued + load.active) * PERMILLE;
        Estimate::new(load, Duration::ZERO, others, Curve::fit(std::iter::empty()), slowness)
    }

    fn next(load: &LoadReport) -> Duration {
        estimate(load, PERMILLE).completion(InFlight::default())
    }

    #[test]
    fn more_work_takes_longer_and_so_does_a_slower_replica() {
        assert!(next(&load(0, 1)) < next(&load(0, 2)));
        assert!(next(&load(0, 2)) < next(&load(1, 2)));

        let slow = estimate(&load(0, 2), 2 * PERMILLE);
        assert_eq!(slow.completion(InFlight::default()).as_micros(), next(&load(0, 2)).as_micros() * 2);
        assert_eq!(
            slow.prefill(1024).as_micros(),
            estimate(&load(0, 2), PERMILLE).prefill(1024).as_micros() * 2
        );
    }

    #[test]
    fn a_queue_costs_more_than_a_batch() {
        assert!(next(&load(4, 4)) > next(&load(0, 8)));
    }

    #[test]
    fn a_request_waits_only_for_those_that_the_batch_has_no_room_for() {
        let load = |queued| LoadReport { sequences: 4, ..load(queued, 4) };
        let queue_time = |queued| estimate(&load(queued), PERMILLE).queue_time(InFlight::default());
        assert_eq!(queue_time(0), Duration::ZERO);
        assert!(queue_time(4) > Duration::ZERO && queue_time(40) > queue_time(4) * 4);
    }

    #[test]
    fn a_batch_is_full_without_free_sequences_or_pages_or_with_a_queue() {
        let load = LoadReport { active: 4, kv_pages_total: 100, kv_pages_free: 60, ..LoadReport::default() };
        let slots = |load| slots(&load, Duration::ZERO) / PERMILLE;
        let unlimited = MAX_REQUESTS / PERMILLE;
        assert_eq!(slots(load), unlimited);
        assert_eq!(slots(LoadReport { sequences: 5, ..load }), 5);
        assert_eq!(slots(LoadReport { queued: 1, ..load }), 4);
        assert_eq!(slots(LoadReport { queued: 1, sequences: 8, ..load }), 8);
        assert_eq!(slots(LoadReport { kv_pages_free: 19, ..load }), 4);
        assert_eq!(slots(LoadReport { kv_pages_free: 20, ..load }), unlimited);
    }

    #[test]
    fn own_requests_fill_the_batch_before_the_next_report() {
        let load = LoadReport { active: 3, sequences: 8, ..LoadReport::default() };
        let estimate = estimate(&load, PERMILLE);
        let with = |requests| estimate.completion(InFlight { requests, ..InFlight::default() });
        assert!(
            with(4) < with(0) * 2 && with(5) > with(4) * 3 / 2,
            "{:?} {:?} {:?}",
            with(0),
            with(4),
            with(5)
        );
    }

    #[test]
    fn reported_prompts_are_computed_in_the_meantime() {
        let load = LoadReport { prefill_backlog: 2000, ..load(0, 2) };
        let curve = Curve::fit(std::iter::empty());
        let after = |seconds| {
            let estimate = Estimate::new(&load, Duration::from_secs(seconds), 2000, curve, PERMILLE);
            estimate.completion(InFlight::default())
        };
        assert!(after(0) > after(1) && after(1) > after(60));
        assert_eq!(after(60), next(&LoadReport { prefill_backlog: 0, ..load }));
    }

    #[test]
    fn a_value_counts_less_with_age_and_with_less_weight() {
        assert_eq!(blend(100, 900, PERMILLE, Duration::ZERO), 100);
        assert_eq!(blend(100, 900, PERMILLE, Duration::from_secs(2)), 500);
        assert_eq!(blend(100, 900, PERMILLE / 2, Duration::ZERO), 500);
        assert_eq!(blend(100, 900, 0, Duration::ZERO), 900);
        assert_eq!(aged_count(100, 900, Duration::ZERO), 100);
        assert_eq!(aged_count(100, 900, Duration::from_millis(300)), 500);
        assert_eq!(aged_count(100, 900, Duration::from_millis(900)), 820);
    }

    #[test]
    fn a_report_is_overdue_only_if_others_are_newer() {
        let overdue_by = |age, newest| overdue(Duration::from_secs(age), Duration::from_secs(newest));
        assert_eq!(overdue_by(3, 0), Duration::ZERO);
        assert_eq!(overdue_by(63, 0), Duration::from_secs(60));
        assert_eq!(overdue_by(63, 61), Duration::ZERO);
    }

    #[test]
    fn extreme_loads_do_not_overflow() {
        let maximum = LoadReport {
            queued: u32::MAX,
            active: u32::MAX,
            prefill_backlog: u32::MAX,
            busy_milli: u32::MAX,
            ..LoadReport::default()
        };

        let curve = Curve::fit([(&maximum, PERMILLE), (&LoadReport::default(), 1)].into_iter());
        let slowness = curve.slowness(&maximum, 1);
        let estimate = Estimate::new(&maximum, Duration::MAX, u64::MAX, curve, slowness)
            .with(u64::MAX / 2, Duration::MAX);

        let own = InFlight {
            requests: u32::MAX,
            awaiting_first_token: u32::MAX,
            prompt_tokens: u32::MAX,
            is_silent: false,
        };
        assert!(estimate.completion(own) >= MAX_AGE && estimate.prefill(u32::MAX) <= MAX_AGE);
        assert!(blend(u64::MAX, u64::MAX, PERMILLE, Duration::MAX) == u64::MAX);
    }
}
