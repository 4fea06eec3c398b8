//! Tests of region loss, evacuation and return: who declares each, and what happens to the region's replicas.

use std::{collections::BTreeMap, time::Duration};

use helixflow_model::{CoordinatorId, Epoch, NodeId, RegionStatus};
use helixflow_policy::{
    failover::{GroupView, RegionContact, VoterView, judge_regions, successor},
    placement::{PlacementInputs, plan},
    state::{ClusterState, Command, CommandOutcome},
};

use crate::support::{add_version, apply, cluster, region, register, spec};

fn set(state: &mut ClusterState, name: &str, status: RegionStatus) -> CommandOutcome {
    apply(state, Command::SetRegionStatus { region: region(name), status, expected: None })
}

/// Judges region b, whose last digest came so many seconds ago after as many of steady ones, and returns its status.
fn judge_after(state: &mut ClusterState, silent: u64, steady: u64) -> RegionStatus {
    let contact = RegionContact { silent: Duration::from_secs(silent), steady: Duration::from_secs(steady) };
    for change in judge_regions(state, &BTreeMap::from([(region("b"), contact)])) {
        assert_eq!(apply(state, change), CommandOutcome::Applied);
    }
    state.region(&region("b")).status
}

/// Makes the planned moves until there are none, and returns the nodes of all replicas.
fn settle(state: &mut ClusterState) -> Vec<u64> {
    loop {
        let ready = state
            .replicas()
            .iter()
            .map(|(id, replica)| helixflow_model::Fence { replica: *id, generation: replica.generation });
        let ready = ready.collect();
        let live = state.nodes().keys().copied().collect();
        let planned = plan(state, &PlacementInputs { live, ready, ..PlacementInputs::default() });
        let Some(command) = planned.into_command() else { break };
        assert_eq!(apply(state, command), CommandOutcome::Applied);
    }

    let mut nodes: Vec<u64> =
        state.replicas().values().filter_map(|replica| replica.head()).map(|node| node.0).collect();
    nodes.sort_unstable();
    nodes
}

#[test]
fn a_silent_region_is_suspected_lost_and_later_returns() {
    let mut state = cluster(&[("a", 10), ("b", 10)]);
    register(&mut state, 1, "a");
    let steps = [
        (1, 100, RegionStatus::Healthy),
        (5, 0, RegionStatus::Suspect),
        (1, 100, RegionStatus::Healthy),
        (6, 0, RegionStatus::Suspect),
        (0, 0, RegionStatus::Suspect),
        (14, 0, RegionStatus::Suspect),
        (15, 0, RegionStatus::Failed),
        (0, 0, RegionStatus::Failed),
        (1, 3, RegionStatus::Failed),
        (1, 15, RegionStatus::Returning),
        (6, 0, RegionStatus::Returning),
        (1, 29, RegionStatus::Returning),
        (1, 30, RegionStatus::Healthy),
    ];

    for (silent, steady, expected) in steps {
        assert_eq!(judge_after(&mut state, silent, steady), expected, "after {silent} s and {steady} s");
    }
}

#[test]
fn the_leader_leaves_alone_what_an_operator_set_and_what_has_changed() {
    let mut state = cluster(&[("a", 10), ("b", 10)]);
    register(&mut state, 1, "a");
    assert_eq!(set(&mut state, "b", RegionStatus::Failed), CommandOutcome::Applied);
    assert_eq!(judge_after(&mut state, 0, 1000), RegionStatus::Failed);
    assert_eq!(set(&mut state, "b", RegionStatus::Healthy), CommandOutcome::Applied);

    let outdated = Command::SetRegionStatus {
        region: region("b"),
        status: RegionStatus::Suspect,
        expected: Some(Epoch(1)),
    };
    assert_eq!(apply(&mut state, outdated), CommandOutcome::Unchanged);
    assert!(matches!(set(&mut state, "nowhere", RegionStatus::Failed), CommandOutcome::Refused { .. }));
}

#[test]
fn other_regions_take_over_the_replicas_of_a_lost_or_evacuated_one() {
    for status in [RegionStatus::Failed, RegionStatus::Evacuating] {
        let mut state = cluster(&[("a", 10), ("a", 10), ("b", 10), ("b", 10)]);
        apply(&mut state, add_version(spec("m", 4, 2)));
        assert_eq!(settle(&mut state), [1, 3]);

        set(&mut state, "b", status);
        assert_eq!(settle(&mut state), [1, 2], "{status}");

        set(&mut state, "b", RegionStatus::Healthy);
        assert_eq!(settle(&mut state), [1, 2], "nothing moves back");
    }
}

#[test]
fn a_suspected_region_keeps_its_replicas_and_gets_no_new_ones() {
    let mut state = cluster(&[("a", 10), ("b", 10), ("b", 10)]);
    apply(&mut state, add_version(spec("m", 4, 2)));
    assert_eq!(settle(&mut state), [1, 2]);

    set(&mut state, "b", RegionStatus::Suspect);
    let scale = Command::ScaleModel { model: spec("m", 4, 2).id, version: "1".to_owned(), replicas: 3 };
    apply(&mut state, scale);
    assert_eq!(settle(&mut state), [1, 2]);
}

#[test]
fn leadership_leaves_an_evacuated_region_first() {
    let mut state = cluster(&[("a", 10), ("b", 10)]);
    register(&mut state, 1, "a");
    register(&mut state, 2, "b");

    let voters = BTreeMap::from([(CoordinatorId(2), VoterView { lag: 0, silent: Some(Duration::ZERO) })]);
    let group = GroupView { leader: CoordinatorId(1), since_change: Duration::from_secs(5), voters };
    assert_eq!(successor(&state, &group), None);

    set(&mut state, "a", RegionStatus::Evacuating);
    assert_eq!(successor(&state, &group), Some(CoordinatorId(2)));

    set(&mut state, "b", RegionStatus::Evacuating);
    assert_eq!(successor(&state, &group), None, "both are evacuated");
    assert!(state.nodes().contains_key(&NodeId(1)));
}
