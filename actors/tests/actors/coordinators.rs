//! Tests of coordinator discovery: a node reports to the coordinators that the cluster names, as they are added and removed.

use helixflow_env::Env;
use helixflow_model::ShardPhase;

use crate::coordinator::{ADDRESS, Coordinator};
use crate::host::{Behavior, FakeHost, start};

const ADDED: &str = "127.0.0.1:7001";

#[tokio::test(start_paused = true)]
async fn a_coordinator_that_was_added_gets_reports_and_a_removed_one_gets_none() {
    let env = Env::simulated(1);
    let first = Coordinator::start(&env).await;
    let added = Coordinator::start_at(&env, ADDED).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let _node = start(&env, &host).await;
    first.streams(1).await;
    first.name_coordinators(5, &[ADDRESS, ADDED]);

    added.report(|_| true).await;
    added.streams(1).await;
    first.streams(1).await;
    first.name_coordinators(6, &[ADDED]);
    first.streams(0).await;
    added.streams(1).await;
    first.name_coordinators(7, &[ADDRESS, ADDED]);
    first.streams(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_cluster_names_no_coordinators_reports_to_the_configured_ones() {
    let env = Env::simulated(2);
    let first = Coordinator::start(&env).await;
    let added = Coordinator::start_at(&env, ADDED).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let _node = start(&env, &host).await;

    first.name_coordinators(5, &[ADDED]);
    added.streams(1).await;
    first.streams(0).await;
    first.name_coordinators(6, &[]);
    first.streams(1).await;
    added.streams(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_configured_coordinators_are_gone_returns_to_one_that_the_cluster_named() {
    let env = Env::simulated(3);
    let first = Coordinator::start(&env).await;
    let added = Coordinator::start_at(&env, ADDED).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let mut node = start(&env, &host).await;
    first.name_coordinators(5, &[ADDRESS, ADDED]);
    added.streams(1).await;
    node.shut_down();
    node.wait_until_ended().await;

    let without_the_first = Env { network: Env::simulated(0).network, ..env };
    let added = Coordinator::start_at(&without_the_first, ADDED).await;
    let _node = start(&without_the_first, &host).await;
    added.send_update(6, &[(1, 1)], &[ADDRESS, ADDED]);
    added.phase(1, 1, ShardPhase::Ready).await;
}
