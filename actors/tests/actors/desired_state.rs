//! Tests of reconciliation: a node starts the desired shards, stops unlisted ones, and replaces generations.

use helixflow_env::Env;
use helixflow_model::ShardPhase;

use crate::coordinator::{Coordinator, NODE};
use crate::host::{Behavior, FakeHost, entries, start};

#[tokio::test(start_paused = true)]
async fn a_node_joins_runs_its_shard_and_reports_it() {
    let env = Env::simulated(1);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::Healthy);
    let _node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);

    let report = coordinator.phase(1, 1, ShardPhase::Ready).await;
    let load = report.replicas[0].load;
    assert_eq!((report.node.0, load.queued, load.busy_milli), (NODE, 3, 3000));
    assert_eq!(report.replicas[0].numerics.0, "fake-1");
    assert_eq!(entries(&mut log), ["fetch replica-1 g1", "load replica-1 g1"]);

    let later = coordinator.report(|later| later.sequence > report.sequence && !later.gpus.is_empty()).await;
    assert_eq!(later.gpus[0].info.gpu.as_str(), "fake-0");
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_is_no_longer_named_is_drained_and_dropped() {
    let env = Env::simulated(2);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::Healthy);
    let _node = start(&env, &host).await;

    coordinator.assign(5, &[(1, 1), (2, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    coordinator.phase(2, 1, ShardPhase::Ready).await;
    entries(&mut log);
    coordinator.assign(6, &[(2, 1)]);
    coordinator.report(|report| report.replicas.len() == 1).await;
    assert_eq!(entries(&mut log), ["drain replica-1 g1", "drained replica-1 g1", "drop replica-1 g1"]);
}

#[tokio::test(start_paused = true)]
async fn a_newer_generation_starts_once_the_older_one_has_ended() {
    let env = Env::simulated(3);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::Healthy);
    let _node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);

    coordinator.phase(1, 1, ShardPhase::Ready).await;
    entries(&mut log);
    host.behavior.send_replace(Behavior::DrainWaits);
    coordinator.assign(6, &[(1, 2)]);
    coordinator.phase(1, 1, ShardPhase::Draining).await;
    host.behavior.send_replace(Behavior::Healthy);
    coordinator.phase(1, 2, ShardPhase::Ready).await;

    let order = [
        "drain replica-1 g1",
        "drained replica-1 g1",
        "drop replica-1 g1",
        "fetch replica-1 g2",
        "load replica-1 g2",
    ];
    assert_eq!(entries(&mut log), order);
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_is_removed_while_it_is_fetched_ends_at_once() {
    let env = Env::simulated(4);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::FetchHangs);
    let _node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);

    let report =
        coordinator.report(|report| report.replicas.iter().any(|shard| !shard.detail.is_empty())).await;
    assert_eq!(report.replicas[0].detail, "7 of 9 bytes");

    coordinator.assign(6, &[]);
    coordinator.report(|report| report.replicas.is_empty()).await;
    assert_eq!(entries(&mut log), ["fetch replica-1 g1"]);
}
