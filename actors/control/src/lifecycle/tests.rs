//! Tests of the shard lifecycle: the normal path, failures, and invariants for every order of events.

use helixflow_model::Backoff;
use proptest::prelude::*;

use super::*;

const POLICY: RestartPolicy = RestartPolicy {
    max_restarts: 2,
    window: Duration::from_secs(60),
    backoff: Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(8) },
};
const NOW: Duration = Duration::ZERO;

fn after(events: &[LifecycleEvent]) -> (Stage, Vec<LifecycleAction>) {
    let mut lifecycle = Lifecycle::new(POLICY);
    let actions = events.iter().filter_map(|event| lifecycle.step(*event, NOW)).collect();
    (lifecycle.stage(), actions)
}

#[test]
fn a_shard_is_fetched_loaded_served_drained_and_removed() {
    let events = [
        LifecycleEvent::Assigned,
        LifecycleEvent::Fetched,
        LifecycleEvent::Loaded,
        LifecycleEvent::Unassigned,
        LifecycleEvent::Ended,
    ];

    assert_eq!(
        after(&events),
        (Stage::Removed, vec![LifecycleAction::Start, LifecycleAction::Drain, LifecycleAction::Remove])
    );
    assert_eq!(after(&events[..3]).0, Stage::Ready);
}

#[test]
fn a_shard_that_is_unassigned_before_it_serves_is_killed() {
    for events in [&[LifecycleEvent::Assigned][..], &[LifecycleEvent::Assigned, LifecycleEvent::Fetched]] {
        let events = [events, &[LifecycleEvent::Unassigned]].concat();
        assert_eq!(after(&events), (Stage::Draining, vec![LifecycleAction::Start, LifecycleAction::Kill]));
    }
    assert_eq!(after(&[LifecycleEvent::Unassigned]), (Stage::Removed, vec![LifecycleAction::Remove]));
}

#[test]
fn a_shard_that_keeps_crashing_is_reported_failed_and_restarted_later() {
    let crash = LifecycleEvent::Crashed(RetryPolicy::Retry);
    let events = [
        LifecycleEvent::Assigned,
        crash,
        LifecycleEvent::BackoffElapsed,
        LifecycleEvent::Fetched,
        crash,
        LifecycleEvent::BackoffElapsed,
        crash,
        LifecycleEvent::BackoffElapsed,
    ];

    let second = Duration::from_secs;
    let (stage, actions) = after(&events[..7]);
    assert_eq!(stage, Stage::Failed);
    assert_eq!(
        actions,
        [
            LifecycleAction::Start,
            LifecycleAction::RestartAfter(second(1)),
            LifecycleAction::Start,
            LifecycleAction::RestartAfter(second(2)),
            LifecycleAction::Start,
            LifecycleAction::RestartAfter(second(60)),
        ]
    );

    assert_eq!(after(&events).0, Stage::Fetching);
}

#[test]
fn a_failure_that_somebody_has_to_cure_is_reported_at_once_and_tried_again_later() {
    let crash = LifecycleEvent::Crashed(RetryPolicy::Later);
    let events = [LifecycleEvent::Assigned, crash, LifecycleEvent::BackoffElapsed];
    let later = LifecycleAction::RestartAfter(POLICY.window);
    assert_eq!(after(&events[..2]), (Stage::Failed, vec![LifecycleAction::Start, later]));
    assert_eq!(after(&events).0, Stage::Fetching);
}

#[test]
fn a_failure_that_a_restart_cannot_cure_is_final() {
    let events = [
        LifecycleEvent::Assigned,
        LifecycleEvent::Crashed(RetryPolicy::Never),
        LifecycleEvent::BackoffElapsed,
    ];
    assert_eq!(after(&events), (Stage::Failed, vec![LifecycleAction::Start]));
}

#[test]
fn consecutive_slow_starts_are_a_failure_and_a_successful_one_resets_the_count() {
    let mut lifecycle = Lifecycle::new(POLICY);
    let mut now = NOW;
    lifecycle.step(LifecycleEvent::Assigned, now);

    let failed = [false, false, true, false, false, false, false].map(|becomes_ready| {
        lifecycle.step(LifecycleEvent::Fetched, now);
        now += Duration::from_mins(30);

        if becomes_ready {
            lifecycle.step(LifecycleEvent::Loaded, now);
        }

        lifecycle.step(LifecycleEvent::Crashed(RetryPolicy::Retry), now);
        let stage = lifecycle.stage();
        assert_eq!(lifecycle.step(LifecycleEvent::BackoffElapsed, now), Some(LifecycleAction::Start));

        stage == Stage::Failed
    });
    assert_eq!(failed, [false, false, false, false, false, true, true]);
}

fn any_event() -> impl Strategy<Value = LifecycleEvent> {
    prop::sample::select(vec![
        LifecycleEvent::Assigned,
        LifecycleEvent::Fetched,
        LifecycleEvent::Loaded,
        LifecycleEvent::Crashed(RetryPolicy::Retry),
        LifecycleEvent::Crashed(RetryPolicy::Never),
        LifecycleEvent::BackoffElapsed,
        LifecycleEvent::Unassigned,
        LifecycleEvent::Ended,
    ])
}

proptest! {
    /// An actor is started only when none runs, and drained or killed only when one does.
    #[test]
    fn at_most_one_actor_runs(events in prop::collection::vec((any_event(), 0u64..30), 0..100)) {
        let mut lifecycle = Lifecycle::new(POLICY);
        let mut now = NOW;
        let mut is_running = false;
        for (event, gap) in events {
            now += Duration::from_secs(gap);

            // Only an actor that runs can crash or end.
            if matches!(event, LifecycleEvent::Crashed(_) | LifecycleEvent::Ended) {
                if !is_running {
                    continue;
                }
                is_running = false;
            }

            match lifecycle.step(event, now) {
                Some(LifecycleAction::Start) => {
                    prop_assert!(!is_running);
                    is_running = true;
                }
                Some(LifecycleAction::Drain | LifecycleAction::Kill) => prop_assert!(is_running),
                Some(LifecycleAction::Remove) => prop_assert!(!is_running),
                Some(LifecycleAction::RestartAfter(_)) | None => {}
            }
        }
    }

    #[test]
    fn an_unassigned_shard_whose_actor_ends_is_removed_for_good(
        before in prop::collection::vec(any_event(), 0..30),
        after in prop::collection::vec(any_event(), 0..30),
    ) {
        let mut lifecycle = Lifecycle::new(POLICY);
        let end = [LifecycleEvent::Unassigned, LifecycleEvent::Ended];
        for event in before.into_iter().chain(end).chain(after) {
            lifecycle.step(event, NOW);
        }
        prop_assert_eq!(lifecycle.stage(), Stage::Removed);
    }
}

#[test]
fn a_rank_starts_once_and_the_head_counts_failures_across_generations() {
    let crash = LifecycleEvent::Crashed(RetryPolicy::Retry);
    let generation = |lifecycle: &mut Lifecycle, role| {
        *lifecycle = lifecycle.clone().next_generation(role);
        for event in [LifecycleEvent::Assigned, LifecycleEvent::Fetched, crash] {
            lifecycle.step(event, NOW);
        }

        let stage = lifecycle.stage();
        assert_eq!(
            (lifecycle.step(LifecycleEvent::BackoffElapsed, NOW), lifecycle.stage()),
            (None, Stage::AwaitsGeneration)
        );
        assert_eq!(lifecycle.step(LifecycleEvent::Unassigned, NOW), Some(LifecycleAction::Remove));

        stage
    };

    let mut head = Lifecycle::new(POLICY);
    let mut follower = Lifecycle::new(POLICY);
    assert_eq!(
        [(); 3].map(|()| generation(&mut head, ShardRole::Head)),
        [Stage::Backoff, Stage::Backoff, Stage::Failed]
    );

    assert_eq!(
        [(); 3].map(|()| generation(&mut follower, ShardRole::Follower)),
        [Stage::AwaitsGeneration; 3]
    );
}
