//! Tests of the supervision tree: it shows each actor's activity, mailbox depth and restart count.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use helixflow_actors::{ActorKind, ActorReport, ActorState};
use helixflow_env::{Env, Randomness};
use helixflow_model::ShardPhase;

use crate::coordinator::{ADDRESS, Coordinator};
use crate::gpu::{FakeGpu, ReadBehavior};
use crate::host::{Behavior, FakeHost, in_time, start, start_with};

/// Returns the actor of this kind and name.
fn actor<'t>(tree: &'t ActorReport, kind: ActorKind, name: &str) -> Option<&'t ActorReport> {
    tree.all().into_iter().find(|actor| actor.kind == kind && actor.name == name)
}

#[tokio::test(start_paused = true)]
async fn every_actor_is_listed_with_what_it_does() {
    let env = Env::simulated(1);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let node = start_with(&env, &host, &["gpu-0", "gpu-1"].map(FakeGpu::new)).await;
    coordinator.assign(5, &[(1, 1), (2, 4)]);
    coordinator.phase(2, 4, ShardPhase::Ready).await;
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    coordinator.report(|report| report.gpus.len() == 2).await;

    let tree = node.tree().latest();
    let found: Vec<_> = tree.all().iter().map(|actor| (actor.kind, actor.name.as_str())).collect();
    let expected = [
        (ActorKind::Supervisor, ""),
        (ActorKind::Gpu, "gpu-0"),
        (ActorKind::Gpu, "gpu-1"),
        (ActorKind::Telemetry, ""),
        (ActorKind::Link, ADDRESS),
        (ActorKind::Membership, ""),
        (ActorKind::Shard, "replica-1 g1"),
        (ActorKind::Shard, "replica-2 g4"),
    ];

    assert_eq!(found, expected);
    assert!(tree.all().iter().all(|actor| actor.state == ActorState::Running), "{tree:#?}");

    for (kind, name, expected) in [
        (ActorKind::Supervisor, "", "runs epoch 5"),
        (ActorKind::Gpu, "gpu-0", "cool, full"),
        (ActorKind::Link, ADDRESS, "reporting"),
        (ActorKind::Membership, "", ADDRESS),
        (ActorKind::Shard, "replica-1 g1", "serving"),
    ] {
        let doing = actor(&tree, kind, name).map(|actor| actor.doing.as_str()).unwrap_or_default();
        assert!(doing.contains(expected), "{kind:?} {name}: {doing}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_actor_shows_its_used_restarts_and_a_removed_one_is_not_shown() {
    let env = Env::simulated(2);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = FakeGpu::new("gpu-0");
    let node = start_with(&env, &host, [&gpu]).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    let spent = |kind, name| {
        let tree = node.tree().latest();
        actor(&tree, kind, name).and_then(|actor| actor.restarts).map(|restarts| restarts.spent)
    };
    assert_eq!((spent(ActorKind::Gpu, "gpu-0"), spent(ActorKind::Telemetry, "")), (Some(0), Some(0)));
    gpu.read_behavior.send_replace(ReadBehavior::Panics);
    coordinator.report(|_| spent(ActorKind::Gpu, "gpu-0") == Some(2)).await;
    let tree = node.tree().latest();
    let failed = actor(&tree, ActorKind::Gpu, "gpu-0").expect("the GPU");
    assert!(failed.state == ActorState::Pausing && failed.doing.contains("on fire"), "{failed:?}");
    gpu.read_behavior.send_replace(ReadBehavior::Degrees(40));
    // The restarts leave the window.
    coordinator.report(|_| spent(ActorKind::Gpu, "gpu-0") == Some(0)).await;

    coordinator.assign(6, &[]);
    coordinator.report(|report| report.replicas.is_empty()).await;
    assert_eq!(actor(&node.tree().latest(), ActorKind::Shard, "replica-1 g1"), None);
}

/// Panics while `is_broken`, and so does the task that draws a number.
#[derive(Debug)]
struct BreakableRandom {
    is_broken: AtomicBool,
    random: Arc<dyn Randomness>,
}

impl Randomness for BreakableRandom {
    fn next_u64(&self) -> u64 {
        assert!(!self.is_broken.load(Ordering::Relaxed), "no entropy today");
        self.random.next_u64()
    }
}

#[tokio::test(start_paused = true)]
async fn links_and_membership_that_panic_are_restarted_after_a_pause_that_the_tree_shows() {
    let env = Env::simulated(5);
    let random = Arc::new(BreakableRandom { is_broken: true.into(), random: Arc::clone(&env.random) });
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let node = start(&Env { random: Arc::clone(&random) as Arc<dyn Randomness>, ..env }, &host).await;
    let services = [(ActorKind::Link, ADDRESS), (ActorKind::Membership, "")];

    let is_paused = |(kind, name)| {
        let tree = node.tree().latest();
        actor(&tree, kind, name).is_some_and(|actor| {
            let is_counted = actor.restarts.is_some_and(|restarts| restarts.spent == 1);
            actor.state == ActorState::Pausing && is_counted && actor.doing.contains("no entropy today")
        })
    };

    in_time(async {
        while !services.into_iter().all(is_paused) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;

    random.is_broken.store(false, Ordering::Relaxed);
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    coordinator.streams(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_late_event_for_a_removed_shard_does_not_add_an_actor() {
    let env = Env::simulated(4);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::LoadFails);
    let node = start(&env, &host).await;
    let shards = |state: ActorState| {
        let tree = node.tree().latest();
        let all =
            tree.all().into_iter().filter(|actor| (actor.kind, actor.state) == (ActorKind::Shard, state));
        all.map(|shard| shard.name.clone()).collect::<Vec<_>>()
    };

    coordinator.assign(5, &[(1, 1), (2, 1), (3, 1)]);
    coordinator.report(|_| shards(ActorState::Pausing).len() == 3).await;
    host.behavior.send_replace(Behavior::Healthy);

    // The first is removed and the second replaced; then the pause that all three began together is over.
    coordinator.assign(6, &[(2, 2), (3, 1)]);
    coordinator.phase(2, 2, ShardPhase::Ready).await;
    coordinator.phase(3, 1, ShardPhase::Ready).await;

    let all: Vec<_> =
        node.tree().latest().children.into_iter().filter(|a| a.kind == ActorKind::Shard).collect();
    let all: Vec<_> = all.iter().map(|shard| shard.name.as_str()).collect();
    assert_eq!(all, ["replica-2 g2", "replica-3 g1"]);
}

#[tokio::test(start_paused = true)]
async fn waiting_messages_are_counted_until_they_are_handled_or_their_actor_ends() {
    let env = Env::simulated(3);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;

    let waiting = || {
        let tree = node.tree().latest();
        let shard = actor(&tree, ActorKind::Shard, "replica-1 g1").map(|shard| shard.mailbox);
        (shard, tree.all().iter().map(|actor| actor.mailbox).sum::<usize>())
    };
    assert_eq!(waiting(), (Some(0), 0));

    // While it drains, the next check of the shard comes due.
    host.behavior.send_replace(Behavior::DrainWaits);
    coordinator.assign(6, &[]);
    coordinator.report(|_| waiting() == (Some(1), 1)).await;
    host.behavior.send_replace(Behavior::Healthy);
    coordinator.report(|report| report.replicas.is_empty()).await;
    assert_eq!(waiting(), (None, 0));
}
