//! Tests of graceful shutdown: a node drains its shards within a timeout before its actors stop.

use helixflow_env::Env;
use helixflow_model::ShardPhase;
use tokio::time::timeout;

use crate::coordinator::Coordinator;
use crate::host::{Behavior, DRAIN_TIMEOUT, FakeHost, entries, start};

#[tokio::test(start_paused = true)]
async fn every_shard_is_drained_before_the_node_ends() {
    let env = Env::simulated(1);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::Healthy);
    let mut node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1), (2, 1)]);

    coordinator.phase(1, 1, ShardPhase::Ready).await;
    coordinator.phase(2, 1, ShardPhase::Ready).await;
    entries(&mut log);
    host.behavior.send_replace(Behavior::DrainWaits);
    node.shut_down();
    coordinator.phase(1, 1, ShardPhase::Draining).await;
    assert!(!node.shards().borrow().is_empty(), "streams still run");

    host.behavior.send_replace(Behavior::Healthy);
    node.wait_until_ended().await;

    let log = entries(&mut log);
    for replica in ["replica-1 g1", "replica-2 g1"] {
        let position = |what: &str| log.iter().position(|line| *line == format!("{what} {replica}"));
        assert!(position("drain") < position("drained") && position("drained") < position("drop"), "{log:?}");
        assert!(position("drain").is_some(), "{log:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn streams_that_never_finish_do_not_stop_the_node_from_ending() {
    let env = Env::simulated(2);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::DrainWaits);
    let mut node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);

    coordinator.phase(1, 1, ShardPhase::Ready).await;
    node.shut_down();
    assert!(
        timeout(DRAIN_TIMEOUT * 9 / 10, node.wait_until_ended()).await.is_err(),
        "streams have their time"
    );

    node.wait_until_ended().await;
    assert_eq!(entries(&mut log).last().map(String::as_str), Some("drop replica-1 g1"));
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_fails_while_it_drains_is_not_waited_for() {
    let env = Env::simulated(3);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::DrainWaits);
    let mut node = start(&env, &host).await;

    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    node.shut_down();
    coordinator.phase(1, 1, ShardPhase::Draining).await;
    host.behavior.send_replace(Behavior::FailsInDrain);
    assert!(timeout(DRAIN_TIMEOUT / 10, node.wait_until_ended()).await.is_ok());
}
