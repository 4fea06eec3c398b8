//! The autoscaler in a closed loop with replicas that batch requests.

use std::collections::VecDeque;
use std::time::Duration;

use helixflow_model::{Autoscaling, LoadReport};
use helixflow_policy::autoscale::{Autoscaler, Observation, Scaling, ScalingReason};
use proptest::prelude::*;

const SEQUENCES: u32 = 16;
const START_SECONDS: u32 = 30;
const SECOND: Duration = Duration::from_secs(1);
const STEPS_PER_SECOND: u32 = 5;
/// Requests generate 200 tokens on average, so a replica with a full batch serves two a second.
const RULE: Autoscaling =
    Autoscaling { min: 0, max: 40, queue_time_ms: None, time_per_token_ms: None, scale_down_delay_s: None };

fn seconds_per_token(batch: u32) -> f64 {
    f64::from(20_000 + 1250 * batch) / 1e6
}

#[derive(Default)]
struct Replica {
    ready_at: u32,
    is_draining: bool,
    tokens_left: Vec<f64>,
}

impl Replica {
    fn active(&self) -> u32 {
        u32::try_from(self.tokens_left.len()).unwrap_or(u32::MAX)
    }

    fn load(&self) -> LoadReport {
        let active = self.active();
        LoadReport {
            active,
            busy_milli: active * 1000,
            millitokens_per_second: u64::from(active) * 1_000_000_000 / u64::from(20_000 + 1250 * active),
            sequences: SEQUENCES,
            ..LoadReport::default()
        }
    }
}

struct Fleet {
    rule: Autoscaling,
    autoscaler: Autoscaler,
    random: u64,
    now: u32,
    start_seconds: u32,
    replicas: Vec<Replica>,
    /// The arrival times of the waiting requests.
    queue: VecDeque<u32>,
    changes: Vec<Scaling>,
    /// The number of requests that entered a batch, and of those that had waited for more than two seconds.
    admitted: u32,
    late: u32,
}

impl Fleet {
    fn new(rule: Autoscaling, replicas: u32, seed: u64) -> Self {
        Self {
            rule,
            autoscaler: Autoscaler::default(),
            random: seed,
            now: 0,
            start_seconds: START_SECONDS,
            replicas: (0..replicas).map(|_| Replica::default()).collect(),
            queue: VecDeque::new(),
            changes: Vec::new(),
            admitted: 0,
            late: 0,
        }
    }

    fn uniform(&mut self) -> f64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (f64::from((self.random >> 32) as u32) + 0.5) / 2f64.powi(32)
    }

    fn size(&self) -> u32 {
        self.replicas.iter().map(|replica| u32::from(!replica.is_draining)).sum()
    }

    /// Admits requests and generates tokens for a fraction of a second. Returns the number of finished requests.
    fn step(&mut self, rate: f64) -> u64 {
        let mut time = -self.uniform().ln();
        while time < rate / f64::from(STEPS_PER_SECOND) {
            self.queue.push_back(self.now);
            time -= self.uniform().ln();
        }

        while let Some(&arrival) = self.queue.front() {
            let now = self.now;
            let tokens = self.uniform().mul_add(300.0, 50.0);
            let open = self.replicas.iter_mut().filter(|it| it.ready_at <= now && !it.is_draining);
            let Some(replica) = open.filter(|it| it.active() < SEQUENCES).min_by_key(|it| it.active()) else {
                break;
            };

            replica.tokens_left.push(tokens);
            self.queue.pop_front();
            self.admitted += 1;
            self.late += u32::from(now - arrival > 2);
        }

        let mut finished = 0;
        for replica in &mut self.replicas {
            let before = replica.active();
            let tokens = 1.0 / f64::from(STEPS_PER_SECOND) / seconds_per_token(before);
            replica.tokens_left.retain_mut(|left| {
                *left -= tokens;
                *left > 0.0
            });
            finished += u64::from(before - replica.active());
        }

        finished
    }

    /// Runs for some seconds with Poisson arrivals at a rate per second, and returns the largest size.
    fn run(&mut self, seconds: u32, rate: f64) -> u32 {
        let mut largest = 0;
        for _ in 0..seconds {
            let finished = (0..STEPS_PER_SECOND).map(|_| self.step(rate)).sum();
            self.now += 1;
            self.replicas.retain(|replica| !replica.is_draining || replica.active() > 0);

            let mut loads: Vec<_> =
                self.replicas.iter().filter(|it| it.ready_at <= self.now).map(Replica::load).collect();
            let mut held = u32::try_from(self.queue.len()).unwrap_or(u32::MAX);
            if let Some(first) = loads.first_mut() {
                first.queued = std::mem::take(&mut held);
            }

            let seen = Observation {
                elapsed: SECOND,
                replicas: self.size(),
                loads: &loads,
                finished,
                held,
                is_in_use: false,
                is_starting: false,
                start_time: SECOND * START_SECONDS,
            };

            if let Some(change) = self.autoscaler.decide(&self.rule, &seen) {
                self.resize(change.replicas);
                self.changes.push(change);
            }

            largest = largest.max(self.size());
        }

        largest
    }

    fn resize(&mut self, size: u32) {
        for replica in self.replicas.iter_mut().filter(|it| !it.is_draining).skip(size as usize) {
            replica.is_draining = true;
        }
        while self.size() < size {
            self.replicas.push(Replica { ready_at: self.now + self.start_seconds, ..Replica::default() });
        }
    }

    /// A fleet that has served a rate for ten minutes, with its counts reset.
    fn settled(rule: Autoscaling, rate: f64, seed: u64) -> Self {
        let mut fleet = Self::new(rule, 1, seed);
        fleet.run(600, rate);
        fleet.admitted = 0;
        fleet.late = 0;
        fleet.changes = Vec::new();
        fleet
    }
}

#[test]
fn a_steady_load_is_served_in_time_without_oscillation() {
    for (seed, (rate, most)) in (0..).zip([(0.3, 1), (1.3, 2), (3.0, 3), (9.0, 7), (30.0, 19)]) {
        let mut fleet = Fleet::settled(RULE, rate, seed);
        let largest = fleet.run(1800, rate);
        assert!(largest <= most, "{rate} requests/s: {largest} replicas");
        assert!(fleet.late * 100 <= fleet.admitted, "{rate} requests/s: {} were late", fleet.late);
        assert!(fleet.changes.len() <= 4, "{rate} requests/s: {:?}", fleet.changes);
    }
}

#[test]
fn five_times_the_load_adds_replicas_within_seconds_and_its_end_removes_them_slowly() {
    for seed in 0..5 {
        let mut fleet = Fleet::settled(RULE, 4.0, seed);
        let before = fleet.size();
        assert!(fleet.run(15, 20.0) >= 10, "{:?}", fleet.changes);
        assert!(fleet.run(600, 20.0) <= 20, "{:?}", fleet.changes);
        assert!(fleet.queue.len() < 20);

        fleet.run(100, 4.0);
        assert!(fleet.size() >= 10, "{:?}", fleet.changes);

        fleet.run(500, 4.0);
        assert!(fleet.size() <= before + 1, "{:?}", fleet.changes);
    }
}

#[test]
fn replicas_are_ready_before_a_rising_load_needs_them() {
    for seed in 0..5 {
        let mut fleet = Fleet::settled(RULE, 6.0, seed);
        for step in 0..60 {
            fleet.run(10, f64::from(step).mul_add(0.5, 6.0));
        }
        assert!(fleet.late * 100 <= fleet.admitted, "{} of {} were late", fleet.late, fleet.admitted);
    }
}

#[test]
fn latency_targets_change_the_number_of_replicas() {
    let size = |queue_time_ms, time_per_token_ms| {
        Fleet::settled(Autoscaling { queue_time_ms, time_per_token_ms, ..RULE }, 9.0, 1).size()
    };
    let usual = size(None, None);
    assert!(size(Some(30_000), None) < usual);

    // 25 ms allow batches of four, with 0.8 requests a second.
    let quick = size(None, Some(25));
    assert!((12..=20).contains(&quick), "{quick}");

    // No number of replicas reaches 1 ms.
    assert!(size(None, Some(1)) <= usual + 1);
}

#[test]
fn an_idle_model_stops_and_a_hundred_requests_wake_one_replica() {
    let mut fleet = Fleet::settled(RULE, 0.5, 1);
    fleet.run(350, 0.0);
    assert_eq!(fleet.size(), 1);
    fleet.run(50, 0.0);
    let stop = fleet.changes.last().map(|change| (change.replicas, change.reason.to_string()));
    assert_eq!(stop, Some((0, "the model has had no request for 360 s".to_owned())));

    fleet.changes.clear();
    fleet.queue.extend([fleet.now; 100]);
    fleet.run(300, 0.0);
    assert_eq!(fleet.changes, [Scaling { replicas: 1, reason: ScalingReason::Wake { waiting: 100 } }]);
    assert!(fleet.queue.is_empty());
}

#[test]
fn released_requests_that_both_gateway_and_replica_report_are_no_burst() {
    let mut autoscaler = Fleet::settled(RULE, 0.5, 1).autoscaler;
    let full =
        [LoadReport { queued: 84, ..Replica { tokens_left: vec![1.0; 16], ..Replica::default() }.load() }];
    let idle = [LoadReport::default()];
    let none = [];
    for (loads, held) in [(&none[..], 100), (&idle, 100), (&full, 100), (&full, 0), (&full, 0), (&full, 0)] {
        let seen = Observation {
            elapsed: SECOND,
            replicas: 1,
            loads,
            finished: 0,
            held,
            is_in_use: true,
            is_starting: false,
            start_time: SECOND,
        };
        assert_eq!(autoscaler.decide(&RULE, &seen), None);
    }
}

#[test]
fn a_model_that_does_not_start_gets_no_further_replicas() {
    let mut fleet = Fleet::settled(RULE, 0.5, 1);
    fleet.run(400, 0.0);
    fleet.start_seconds = 10_000;
    assert_eq!(fleet.run(600, 10.0), 1);
}

#[test]
fn a_new_leader_keeps_the_replicas_until_it_knows_the_demand() {
    let mut fleet = Fleet::new(RULE, 12, 1);
    fleet.run(115, 1.0);
    assert_eq!(fleet.changes, []);
    fleet.run(60, 1.0);
    assert!(fleet.size() <= 2, "{:?}", fleet.changes);
}

/// Returns the replicas after a minute in which one replica has had this load, and has finished two requests a second.
fn replicas_for(load: LoadReport) -> (u32, String) {
    let mut autoscaler = Autoscaler::default();
    let mut replicas = 1;
    for _ in 0..60 {
        let seen = Observation {
            elapsed: SECOND,
            replicas,
            loads: &[load],
            finished: 2,
            held: 0,
            is_in_use: true,
            is_starting: false,
            start_time: SECOND,
        };
        replicas = autoscaler.decide(&RULE, &seen).map_or(replicas, |change| change.replicas);
    }

    (replicas, autoscaler.need().map(|need| need.to_string()).unwrap_or_default())
}

#[test]
fn a_full_kv_cache_limits_the_batch_and_an_engine_without_tokens_is_measured_in_requests() {
    let load = LoadReport {
        active: 8,
        busy_milli: 8000,
        sequences: 256,
        millitokens_per_second: 400_000,
        ..Default::default()
    };
    assert_eq!(replicas_for(load).0, 1);
    assert_eq!(replicas_for(LoadReport { kv_pages_free: 1, kv_pages_total: 100, ..load }).0, 2);

    let (replicas, reason) = replicas_for(LoadReport { sequences: 8, millitokens_per_second: 0, ..load });
    assert!(replicas == 2 && reason.starts_with("2 requests/s and 0 waiting"), "{replicas}: {reason}");
}

#[test]
fn prompts_that_keep_a_replica_busy_add_replicas_although_its_batch_has_room() {
    let load = LoadReport {
        active: 8,
        busy_milli: 8000,
        sequences: 256,
        millitokens_per_second: 400_000,
        prefill_backlog: 50_000,
        ..Default::default()
    };

    let reason = "2.0 requests/s with 0.45 s of prefill each need 1.8 replicas, including a reserve";
    assert_eq!(replicas_for(load), (2, reason.to_owned()));

    let (_, reason) = replicas_for(LoadReport { queued: 1, ..load });
    assert!(!reason.contains("prefill"), "waiting for a place in the batch is no prefill: {reason}");
}

#[test]
fn many_short_prompts_add_no_replica_although_one_is_always_in_progress() {
    let mut autoscaler = Autoscaler::default();
    let loads = [LoadReport {
        active: 40,
        busy_milli: 40_000,
        sequences: 256,
        millitokens_per_second: 4_000_000,
        prefill_backlog: 100,
        ..Default::default()
    }];

    let seen = Observation {
        elapsed: SECOND,
        replicas: 1,
        loads: &loads,
        finished: 100,
        held: 0,
        is_in_use: true,
        is_starting: false,
        start_time: SECOND,
    };
    assert_eq!((0..60).find_map(|_| autoscaler.decide(&RULE, &seen)), None);
}

fn any_load() -> impl Strategy<Value = LoadReport> {
    let count = || prop_oneof![0..40u32, any::<u32>()];
    let speed = prop_oneof![0..1_000_000u64, any::<u64>()];
    (count(), count(), count(), count(), speed).prop_map(|(queued, active, busy, sequences, speed)| {
        LoadReport {
            queued,
            active,
            prefill_backlog: busy,
            busy_milli: busy.saturating_mul(1000),
            sequences,
            millitokens_per_second: speed,
            ..LoadReport::default()
        }
    })
}

proptest! {
    #[test]
    fn any_reports_keep_the_limits_and_never_stop_a_model_with_requests(
        (min, extra, mut replicas) in (0..3u32, 1..9u32, 0..15u32),
        target in proptest::option::of(1..3000u32),
        rounds in proptest::collection::vec(
            (0..400_000u64, proptest::collection::vec(any_load(), 0..4), 0..50u64, 0..3u32, 0..2000u64), 1..30),
    ) {
        let rule = Autoscaling { min, max: min + extra, queue_time_ms: target, time_per_token_ms: target, scale_down_delay_s: target };
        let mut autoscaler = Autoscaler::default();
        for (elapsed, loads, finished, held, start) in rounds {
            let elapsed = Duration::from_millis(elapsed);
            let start_time = Duration::from_secs(start);
            let seen = Observation { elapsed, replicas, loads: &loads, finished, held, is_in_use: false, is_starting: false, start_time };
            if let Some(change) = autoscaler.decide(&rule, &seen) {
                prop_assert_ne!(change.replicas, replicas);
                prop_assert!(!change.reason.to_string().contains("NaN"));
                replicas = change.replicas;
            }

            prop_assert!((rule.min..=rule.max).contains(&replicas));
            prop_assert!(replicas > 0 || held == 0);
        }
    }
}
