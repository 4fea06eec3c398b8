//! Rollouts and drains on full machines: images that nodes lack, versions that crash, and downtime that is allowed once.

use helixflow_model::{NodeId, SchedulingState, UnixMillis};
use helixflow_policy::state::{BlockedRequest, ChangeOptions, Command, ModelKey};

use crate::deploy::{settings, steer};
use crate::serving_fleet::Fleet;
use crate::support::{apply, model, tenant};

/// Returns nodes of one GPU, on each of which version 1 of `m` serves.
fn full_fleet(nodes: u32) -> Fleet {
    let mut fleet = Fleet::new(&vec![1; nodes as usize]);
    fleet.deploy("m", settings("1", nodes, 1));
    fleet.load("m", 2);
    fleet.run(5);

    fleet.fewest_ready = nodes;
    fleet
}

fn version(name: &str) -> ModelKey {
    ModelKey { id: model("m"), version: name.to_owned() }
}

/// Waits for a ready replica of a version, and lets it crash.
fn crash(fleet: &mut Fleet, name: &str) {
    let key = version(name);

    for _ in 0..100 {
        let ready = fleet.serving(&key).next().map(|(fence, _)| *fence);
        if let Some(fence) = ready {
            fleet.crash(fence);
            return fleet.tick();
        }
        fleet.tick();
    }

    panic!("version {name} has no ready replica");
}

#[test]
fn no_replica_stops_while_a_node_pulls_the_image() {
    let mut fleet = full_fleet(3);
    fleet.pulls_image = [NodeId(3)].into();

    fleet.deploy("m", settings("image", 3, 1));
    assert_eq!((fleet.settle().as_str(), fleet.fewest_ready), ("3 m@1", 3));

    fleet.pulls_image.clear();
    assert_eq!((fleet.settle().as_str(), fleet.fewest_ready), ("3 m@image", 2));
}

#[test]
fn a_new_model_waits_a_moment_for_all_verdicts_so_that_its_replicas_are_spread() {
    let hosts_after_pull = |seconds| {
        let mut fleet = Fleet::new(&[2, 2]);
        fleet.pulls_image = [NodeId(2)].into();
        fleet.deploy("m", settings("image", 2, 1));
        fleet.run(seconds);

        fleet.pulls_image.clear();
        fleet.run(5);
        let mut hosts: Vec<u64> =
            fleet.state.replicas().values().map(|replica| replica.shards[0].node.0).collect();
        hosts.sort_unstable();
        hosts
    };

    assert_eq!(hosts_after_pull(2), [1, 2]);
    assert_eq!(hosts_after_pull(10), [1, 1], "a slow node holds nothing up");
}

#[test]
fn an_image_that_no_node_can_pull_stops_nothing() {
    let mut fleet = full_fleet(2);
    fleet.lacks_image = [NodeId(1), NodeId(2)].into();

    fleet.deploy("m", settings("image", 2, 1));
    assert_eq!((fleet.settle().as_str(), fleet.fewest_ready), ("2 m@1", 2));
}

#[test]
fn a_node_without_the_image_keeps_its_old_replica_until_it_has_that() {
    for node in 1..=3 {
        let mut fleet = full_fleet(3);
        fleet.lacks_image = [NodeId(node)].into();

        fleet.deploy("m", settings("image", 3, 1));
        assert_eq!((fleet.settle().as_str(), fleet.fewest_ready), ("1 m@1, 2 m@image", 2), "node {node}");

        fleet.lacks_image.clear();
        assert_eq!((fleet.settle().as_str(), fleet.deployment().rollout), ("3 m@image", None), "node {node}");
    }
}

#[test]
fn one_crash_halts_a_rollout_under_any_leader_until_it_is_resumed() {
    let mut fleet = full_fleet(3);
    fleet.deploy("m", settings("2", 3, 1));
    crash(&mut fleet, "2");

    fleet.elect();
    assert_eq!(fleet.settle(), "2 m@1, 1 m@2");
    assert!(fleet.deployment().halt_reason().is_some_and(|reason| reason.contains("crashed on node-")));

    steer(&mut fleet.state, "m", ChangeOptions { resumes: true, ..Default::default() });
    assert_eq!((fleet.settle().as_str(), fleet.deployment().rollout), ("3 m@2", None));
}

#[test]
fn a_second_crash_rolls_the_version_back() {
    let mut fleet = full_fleet(3);
    fleet.deploy("m", settings("2", 3, 1));
    crash(&mut fleet, "2");
    crash(&mut fleet, "2");

    assert_eq!(fleet.settle(), "3 m@1");
    assert!(fleet.deployment().rollback_reason.is_some_and(|reason| reason.contains("crashed 2 times")));
}

#[test]
fn a_version_that_keeps_crashing_does_not_put_its_rollback_off() {
    let mut fleet = full_fleet(3);
    fleet.deploy("m", settings("dies", 3, 1));

    assert_eq!(fleet.settle(), "3 m@1");
}

#[test]
fn the_crashes_of_an_earlier_attempt_do_not_halt_the_next_one() {
    let mut fleet = full_fleet(3);
    fleet.deploy("m", settings("2", 3, 1));
    crash(&mut fleet, "2");
    crash(&mut fleet, "2");
    fleet.settle();

    fleet.deploy("m", settings("2", 3, 1));
    assert_eq!(fleet.settle(), "3 m@2");
}

#[test]
fn crashes_that_are_traced_to_one_request_only_halt_the_rollout() {
    let mut fleet = full_fleet(3);
    fleet.deploy("m", settings("2", 3, 1));
    fleet.start_ticks = 1;
    for _ in 0..4 {
        crash(&mut fleet, "2");
    }

    let request = BlockedRequest {
        tenant: tenant("a"),
        hash: "h".to_owned(),
        model: version("2"),
        until: UnixMillis(1),
        conversation: None,
    };
    apply(&mut fleet.state, Command::BlockRequest { request: Some(Box::new(request)), now: UnixMillis(0) });

    assert_eq!(fleet.settle(), "2 m@1, 1 m@2");
    assert!(fleet.deployment().halt_reason().is_some());
}

#[test]
fn a_crash_of_the_old_version_or_after_the_rollout_changes_nothing() {
    let mut fleet = full_fleet(3);
    fleet.deploy("m", settings("2", 3, 1));
    crash(&mut fleet, "1");
    assert_eq!(fleet.settle(), "3 m@2");

    crash(&mut fleet, "2");
    crash(&mut fleet, "2");
    assert_eq!((fleet.settle().as_str(), fleet.deployment().rollout), ("3 m@2", None));
}

#[test]
fn downtime_is_allowed_for_one_rollout_alone() {
    let mut fleet = full_fleet(1);
    fleet.deploy("m", settings("2", 1, 1));
    assert_eq!(fleet.settle(), "1 m@1");

    steer(&mut fleet.state, "m", ChangeOptions { allows_downtime: true, ..Default::default() });
    assert_eq!(fleet.settle(), "1 m@2");

    fleet.deploy("m", settings("3", 1, 1));
    assert_eq!(fleet.settle(), "1 m@2");
}

#[test]
fn a_forced_drain_waits_while_another_replica_loads() {
    let mut fleet = full_fleet(3);
    fleet.start_ticks = 40;
    fleet.run(20);

    apply(&mut fleet.state, Command::ForceDrain { node: NodeId(1) });
    assert_eq!(fleet.run(5), "2 m");

    // A script goes on to the next machine as soon as the first one is back.
    apply(&mut fleet.state, Command::SetScheduling { node: NodeId(1), scheduling: SchedulingState::Active });
    fleet.run(2);
    apply(&mut fleet.state, Command::ForceDrain { node: NodeId(2) });

    assert_eq!(fleet.run(10), "3 m");
    assert_eq!((fleet.run(30).as_str(), fleet.fewest_ready), ("2 m", 2));
}
