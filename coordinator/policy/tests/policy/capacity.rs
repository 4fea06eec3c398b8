//! Tests of the forecast of capacity: the counts of prompts, their history, and the scenarios. The simulator holds the model against a fleet.

use std::time::Duration;

use helixflow_model::{CoordinatorId, ReplicaId, ShardReport, UnixMillis};
use helixflow_policy::capacity::{
    AnsweredPrompt, CacheCapacity, CacheChange, PoolCaches, PromptReuse, PromptTraffic, ReusedPart,
    TrafficHistory, TrafficMinute, TrafficQuarter, TrafficSpan, forecast,
};
use helixflow_policy::routing::{KnownPrefix, PrefixMemory};
use proptest::prelude::*;

use crate::fleet::served;
use crate::route_caches::chat;
use crate::support::model;

const QUARTER: Duration = Duration::from_mins(15);
/// The caches and the speed of each replica.
pub(crate) const GPU_TOKENS: u64 = 1_200_000;
pub(crate) const PREFILL_RATE: u32 = 15_000;

/// A turn that adds 2,000 tokens to a conversation of 90,000, and is answered in five seconds.
fn turn(pause_seconds: u64) -> PromptTraffic {
    let pause = Duration::from_secs(pause_seconds);
    let reuse = PromptReuse {
        tokens: 92_000,
        parts: vec![ReusedPart { tokens: 90_000, pause }],
        turn_pause: Some(pause),
    };
    let answered = AnsweredPrompt {
        tokens: 92_000,
        cached: 90_000,
        waited: Duration::ZERO,
        answered_in: Duration::from_secs(5),
    };

    PromptTraffic::of(&reuse, answered)
}

/// A quarter of an hour of so many people, each of whom has five turns in five minutes.
pub(crate) fn quarter_of(people: u32) -> TrafficQuarter {
    let mut traffic = PromptTraffic::default();
    for _ in 0..3 * people {
        [5, 10, 20, 60, 180].into_iter().for_each(|pause| traffic.add(&turn(pause)));
    }

    TrafficQuarter { start: UnixMillis(0), length: QUARTER, traffic }
}

fn caches(replicas: u64, prefill_rate: u32) -> Option<PoolCaches> {
    let state = served(&vec!["a"; replicas as usize]);
    let report = |id| {
        let mut shard = ShardReport::fixture(model("m"), ReplicaId(id));
        shard.cache.gpu_tokens = GPU_TOKENS;
        shard.cache.prefill_rate = prefill_rate;
        shard
    };

    let shards: Vec<ShardReport> = (1..=replicas).map(report).collect();
    PoolCaches::of(&state, &model("m"), shards.iter())
}

fn at_minute(minute: u64) -> UnixMillis {
    UnixMillis(minute * 60_000)
}

#[test]
fn a_shared_system_prompt_has_a_shorter_pause_than_the_conversation() {
    let memory = PrefixMemory::default();
    let now = Duration::from_secs(1000);
    memory.record(&chat("a", 10, None), ReplicaId(1).into(), 0, now - Duration::from_secs(200));
    memory.record(&chat("b", 1, None), ReplicaId(2).into(), 0, now - Duration::from_secs(3));

    let reuse = KnownPrefix::new(&memory, &chat("a", 11, None), now).reuse();

    let parts: Vec<_> = reuse.parts.iter().map(|part| (part.tokens, part.pause.as_secs())).collect();
    assert_eq!(parts, [(30_000 - 8192, 200), (8192, 3)]);
    assert_eq!(reuse.turn_pause, Some(Duration::from_secs(200)));
}

#[test]
fn a_person_who_compacts_a_conversation_is_known_by_the_session_key() {
    let memory = PrefixMemory::default();
    let now = Duration::from_secs(1000);
    memory.record(&chat("a", 50, Some("key")), ReplicaId(1).into(), 0, now - Duration::from_secs(40));

    let pause_of = |key| KnownPrefix::new(&memory, &chat("summary", 5, key), now).reuse().turn_pause;

    assert_eq!(pause_of(Some("key")), Some(Duration::from_secs(40)));
    assert_eq!(pause_of(None), None);
}

#[test]
fn the_engines_count_of_tokens_replaces_the_gateways_estimate() {
    let reuse = PromptReuse {
        tokens: 1000,
        parts: vec![ReusedPart { tokens: 900, pause: Duration::ZERO }],
        turn_pause: None,
    };
    let answered =
        AnsweredPrompt { tokens: 2000, cached: 0, waited: Duration::ZERO, answered_in: Duration::ZERO };

    let traffic = PromptTraffic::of(&reuse, answered);

    assert_eq!((traffic.new_tokens, traffic.reused_tokens), (200, vec![1800]));
}

#[test]
fn conversations_that_fit_into_the_caches_are_computed_once() {
    let found = forecast(&[quarter_of(20)], &caches(3, PREFILL_RATE).unwrap(), None).unwrap();

    assert_eq!(found.peak_people.round(), 20.0);
    assert_eq!(found.scenarios[0].prefill_ratio, 1.0);
}

#[test]
fn twice_the_people_lose_the_conversations_with_the_longest_pauses() {
    let found = forecast(&[quarter_of(25)], &caches(3, PREFILL_RATE).unwrap(), Some(50)).unwrap();

    // One turn in five computes 90,000 tokens again, beside the 10,000 new ones of the five.
    assert_eq!(found.scenarios[0].prefill_ratio.round(), 10.0);
}

#[test]
fn each_change_makes_room_for_more_people() {
    let found = forecast(&[quarter_of(20)], &caches(3, PREFILL_RATE).unwrap(), None).unwrap();
    let fit =
        |change| found.scenarios.iter().find(|scenario| scenario.change == change).unwrap().people_that_fit;

    assert!(fit(Some(CacheChange::Fp8)) > 1.3 * fit(None), "{found:?}");
    assert!((fit(Some(CacheChange::Replica)) / fit(None) - 4.0 / 3.0).abs() < 0.01, "{found:?}");
}

#[test]
fn the_busiest_quarter_of_the_day_decides() {
    let rush = TrafficQuarter { start: at_minute(600), ..quarter_of(40) };
    let found =
        forecast(&[quarter_of(5), rush, quarter_of(10)], &caches(3, PREFILL_RATE).unwrap(), None).unwrap();

    assert_eq!((found.peak_start, found.peak_people.round()), (at_minute(600), 40.0));
}

#[test]
fn there_is_no_forecast_until_an_engines_speed_is_measured() {
    assert!(caches(3, 0).is_none());
}

#[test]
fn requests_for_one_token_on_idle_engines_are_far_from_the_cliff() {
    let answered = AnsweredPrompt {
        tokens: 3000,
        cached: 0,
        waited: Duration::from_millis(200),
        answered_in: Duration::ZERO,
    };
    let mut traffic = PromptTraffic::default();
    (0..900).for_each(|_| traffic.add(&PromptTraffic::of(&PromptReuse::default(), answered)));

    let capacity = caches(3, PREFILL_RATE).unwrap().capacity(None);
    let span = TrafficSpan::new(traffic, QUARTER, capacity);

    assert!(span.people_that_fit(capacity) > 5.0 * span.people(), "{span:?}");
}

/// Returns the length in minutes and the requests of each quarter, the latest first.
fn quarters(history: &TrafficHistory, since: u64, now: u64) -> Vec<(u64, u64)> {
    let of_model = history.quarters(at_minute(since), at_minute(now)).remove(&model("m")).unwrap_or_default();
    of_model.iter().map(|quarter| (quarter.length.as_secs() / 60, quarter.traffic.requests)).collect()
}

/// A history in which a gateway had one request in each of these minutes.
fn history_of(gateway: u64, minutes: std::ops::Range<u64>) -> TrafficHistory {
    let mut history = TrafficHistory::default();
    minutes
        .for_each(|minute| history.record(CoordinatorId(gateway), model("m"), &turn(5), at_minute(minute)));
    history
}

#[test]
fn a_few_minutes_at_the_beginning_join_the_quarter_after_them() {
    let history = history_of(1, 1000..1032);

    assert_eq!(quarters(&history, 0, 1032), [(14, 14), (18, 18)]);
    assert_eq!(quarters(&history, 1027, 1032), [(5, 5)]);
}

#[test]
fn a_restarted_coordinator_gets_the_whole_day_back_from_another() {
    let now = at_minute(3000);
    let mut other = history_of(2, 1600..3000);
    other.learn(history_of(1, 1600..3000).share(0));

    let mut restarted = TrafficHistory::default();
    let mut first_minute = 0;
    for _ in 0..4 {
        let shared = other.share(first_minute);
        first_minute = TrafficHistory::next_to_ask(&shared, now);
        restarted.learn(shared);
    }

    let requests: u64 = quarters(&restarted, 0, 3000).iter().map(|(_, requests)| requests).sum();
    assert_eq!(requests, 2 * 1400);
}

#[test]
fn a_stale_copy_does_not_replace_a_gateways_own_counts() {
    let mut history = history_of(1, 1000..1001);
    let copy: Vec<TrafficMinute> = history.share(0);
    history.record(CoordinatorId(1), model("m"), &turn(5), at_minute(1000));

    history.learn(copy);

    assert_eq!(quarters(&history, 0, 1001), [(1, 2)]);
}

#[test]
fn the_history_forgets_yesterday_and_removed_models() {
    let mut history = history_of(1, 1000..1010);

    history.forget(at_minute(1005 + 24 * 60), |_| true);
    assert_eq!(history.share(0).len(), 5);

    history.forget(at_minute(1010), |_| false);
    assert_eq!(history.share(0), []);
}

proptest! {
    #[test]
    fn a_larger_cache_never_costs_more(
        pauses in prop::collection::vec(0..20_000_u64, 1..200),
        tokens in 0.0..1e8_f64,
        growth in 0.0..100.0_f64,
    ) {
        let mut traffic = PromptTraffic::default();
        pauses.into_iter().for_each(|pause| traffic.add(&turn(pause)));

        let small = CacheCapacity { gpu_tokens: tokens, tokens, prefill_rate: 60_000.0, replicas: 4.0 };
        let large = CacheCapacity { tokens: 2.0 * tokens, ..small };
        let span = TrafficSpan::new(traffic, QUARTER, small);

        prop_assert!(span.people_that_fit(large) >= 0.999 * span.people_that_fit(small));
        prop_assert!(span.work(large, growth).load <= span.work(small, growth).load.max(0.999) + 0.001);
        prop_assert!(span.work(small, growth).ratio() >= 1.0);
    }

    #[test]
    fn the_quarters_have_each_request_once(minutes in prop::collection::vec(0..200_u64, 1..50), later_ms in 0..3_600_000_u64) {
        let mut history = TrafficHistory::default();
        for minute in &minutes {
            history.record(CoordinatorId(1), model("m"), &turn(5), at_minute(*minute));
        }

        let quarters = &history.quarters(UnixMillis(0), UnixMillis(at_minute(200).0 + later_ms))[&model("m")];
        prop_assert_eq!(quarters.iter().map(|quarter| quarter.traffic.requests).sum::<u64>(), minutes.len() as u64);
        prop_assert!(quarters.iter().all(|quarter| quarter.length <= QUARTER * 3 / 2));
    }
}
