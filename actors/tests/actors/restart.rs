//! Tests of restarts: a failed shard is restarted within its budget, then reported; a restarted node keeps its desired
//! state.

use helixflow_env::Env;
use helixflow_model::ShardPhase;

use crate::coordinator::Coordinator;
use crate::host::{Behavior, FakeHost, entries, reported, start};

#[tokio::test(start_paused = true)]
async fn a_shard_that_keeps_failing_is_reported_with_the_error_and_restarted_later() {
    let env = Env::simulated(1);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::LoadFails);
    let _node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);

    let report = coordinator.phase(1, 1, ShardPhase::Failed).await;
    assert_eq!(report.replicas[0].detail, "no memory today");

    let loads = |log: Vec<String>| log.iter().filter(|line| line.starts_with("load")).count();
    assert_eq!(loads(entries(&mut log)), 6, "the first start and the five restarts of the budget");

    host.behavior.send_replace(Behavior::Healthy);
    let report = coordinator.phase(1, 1, ShardPhase::Ready).await;
    assert_eq!(report.replicas[0].detail, "");
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_panics_is_restarted_and_its_replica_dropped() {
    let env = Env::simulated(2);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::Healthy);
    let _node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    host.behavior.send_replace(Behavior::CheckPanics);

    let report = coordinator.phase(1, 1, ShardPhase::Fetching).await;
    assert!(report.replicas[0].detail.contains("the engine is on fire"), "{report:?}");

    host.behavior.send_replace(Behavior::Healthy);
    coordinator.phase(1, 1, ShardPhase::Ready).await;

    let expected = [
        "fetch replica-1 g1",
        "load replica-1 g1",
        "drop replica-1 g1",
        "fetch replica-1 g1",
        "load replica-1 g1",
    ];
    assert_eq!(entries(&mut log), expected);
}

#[tokio::test(start_paused = true)]
async fn an_error_that_a_restart_cannot_cure_is_reported_at_once() {
    let env = Env::simulated(3);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::LoadUnsupported);
    let _node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);

    let report = coordinator.phase(1, 1, ShardPhase::Failed).await;
    assert_eq!(report.replicas[0].detail, "half a model is not served");
    assert_eq!(entries(&mut log), ["fetch replica-1 g1", "load replica-1 g1"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_without_a_coordinator_runs_its_shards_again() {
    let env = Env::simulated(4);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let mut node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 3)]);
    coordinator.phase(1, 3, ShardPhase::Ready).await;
    node.shut_down();
    node.wait_until_ended().await;

    let alone = Env { network: Env::simulated(0).network, ..env };
    let node = start(&alone, &host).await;
    let is_ready = |report: &helixflow_model::NodeReport| {
        report.replicas.iter().any(|shard| shard.fence.generation.0 == 3 && shard.phase == ShardPhase::Ready)
    };
    reported(&node, is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_lower_epoch_after_a_restart_is_ignored() {
    let env = Env::simulated(5);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let mut node = start(&env, &host).await;
    coordinator.assign(9, &[(1, 3)]);
    coordinator.phase(1, 3, ShardPhase::Ready).await;
    node.shut_down();
    node.wait_until_ended().await;

    coordinator.assign(8, &[(2, 1)]);
    let _node = start(&env, &host).await;
    coordinator.assign(10, &[(1, 3), (3, 1)]);
    let report = coordinator.phase(3, 1, ShardPhase::Ready).await;
    let replicas: Vec<u64> = report.replicas.iter().map(|shard| shard.fence.replica.0).collect();
    assert_eq!(replicas, [1, 3], "replica 2 was never started");
}
