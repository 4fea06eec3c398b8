//! A rollout, a rollback, a restart or a drain that does not advance says why, in a simulated fleet.

use std::collections::BTreeSet;

use helixflow_model::{DeploymentSpec, NodeId, RolloutStrategy, SchedulingState};
use helixflow_policy::health::{Observations, ReplicaStatuses, waits};
use helixflow_policy::state::{ChangeOptions, Command, NodeHealth, RestartOptions};

use crate::deploy::{settings, steer};
use crate::serving_fleet::{Fleet, just_received};
use crate::support::{apply, model, set_health};

const NO_GPU: &str = "no node has a free GPU";

/// Returns a fleet of machines with one GPU each, on which `m` serves.
fn serving(machines: usize, replicas: u32) -> Fleet {
    let mut fleet = Fleet::new(&vec![1; machines]);
    fleet.deploy("m", settings("1", replicas, 1));
    fleet.run(10);
    fleet
}

fn waiting(fleet: &Fleet) -> String {
    let reports = just_received(fleet.reports());
    let statuses = ReplicaStatuses::derive(&fleet.state, Observations::of_reports(&reports));

    let all = waits(&fleet.state, &statuses, &fleet.obstacles);
    all.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

#[track_caller]
fn assert_waits(fleet: &Fleet, beginning: &str) {
    let text = waiting(fleet);
    assert!(text.starts_with(beginning), "{text:?}");
}

fn restart_all(fleet: &mut Fleet) {
    let options = RestartOptions::default();
    let replicas = fleet.state.replicas_to_restart(&model("m"), &BTreeSet::new(), options, |_| true).unwrap();
    apply(&mut fleet.state, Command::SetRestarts { replicas, options: Some(options) });
}

#[test]
fn a_rollout_that_advances_on_a_full_fleet_does_not_wait() {
    let mut fleet = serving(3, 3);
    fleet.start_ticks = 120;
    fleet.deploy("m", settings("2", 3, 1));

    fleet.run(30);
    assert_eq!(waiting(&fleet), "");
}

#[test]
fn a_rollout_without_a_spare_gpu_says_so() {
    let mut fleet = serving(1, 1);
    fleet.deploy("m", settings("2", 1, 1));

    fleet.run(30);
    assert_waits(&fleet, &format!("the rollout of m waits: {NO_GPU}"));
}

#[test]
fn a_rollback_without_a_spare_gpu_says_so() {
    let mut fleet = serving(1, 1);
    fleet.deploy("m", settings("2", 1, 1));
    steer(&mut fleet.state, "m", ChangeOptions { allows_downtime: true, ..ChangeOptions::default() });
    assert_eq!(fleet.settle(), "1 m@2");

    let expected = fleet.deployment().changed;
    apply(&mut fleet.state, Command::RollBack { name: model("m"), expected, reason: None });
    fleet.run(30);
    assert_waits(&fleet, &format!("the rollback of m waits: {NO_GPU}"));
}

#[test]
fn a_drain_without_room_says_so() {
    let mut fleet = serving(1, 1);
    apply(
        &mut fleet.state,
        Command::SetScheduling { node: NodeId(1), scheduling: SchedulingState::Draining },
    );

    fleet.run(5);
    assert_waits(
        &fleet,
        "the drain of node-1 waits to move replica-1 of m: every other suitable live node is",
    );
}

#[test]
fn a_drain_names_the_replacement_that_is_starting() {
    let mut fleet = serving(2, 1);
    fleet.start_ticks = 120;
    let node = fleet.state.replicas().values().next().unwrap().shards[0].node;
    apply(&mut fleet.state, Command::SetScheduling { node, scheduling: SchedulingState::Draining });

    fleet.run(5);
    assert_waits(
        &fleet,
        &format!("the drain of {node} waits to move replica-1 of m: replica-2 is still starting"),
    );
}

#[test]
fn a_restart_names_the_lost_node_that_blocks_it() {
    let mut fleet = serving(2, 2);
    set_health(&mut fleet.state, 2, NodeHealth::Lost);
    restart_all(&mut fleet);

    fleet.run(5);
    assert_waits(&fleet, "the restart of replica-1 of m waits: replica-2 is on node-2, which is lost");
}

#[test]
fn a_paused_canary_can_spare_its_only_replica_for_a_restart() {
    let mut fleet = serving(3, 2);
    let rollout = RolloutStrategy { canary_percent: Some(10), ..RolloutStrategy::default() };
    fleet.deploy("m", DeploymentSpec { rollout, ..settings("2", 2, 1) });
    assert_eq!(fleet.settle(), "2 m@1, 1 m@2");

    restart_all(&mut fleet);
    fleet.settle();

    let generations: Vec<u64> = fleet.state.replicas().values().map(|replica| replica.generation.0).collect();
    assert_eq!(generations, [2, 2, 2]);
}
