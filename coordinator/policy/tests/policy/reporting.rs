//! Tests of regional reporting: the coordinators that receive a node's reports, the regional reporter, and the judge of each
//! node.

use std::time::Duration;

use crate::heat::report;
use crate::support::{cluster, region, register, set_health};
use helixflow_model::{CoordinatorId, NodeId};
use helixflow_policy::{
    failover::{
        HealthScope, Lease, Leases, NODE_LEASE, REPORTER_LEASE, RegionPeers, condense, is_reporter, judge,
        report_targets, spans_regions,
    },
    state::{ClusterState, Command, Heat, NodeHealth},
};
use proptest::prelude::*;

/// Coordinators 1 and 2 in region a, 3 and 4 in b, and a node in each of a, b and c.
fn two_regions() -> ClusterState {
    let mut state = cluster(&[("a", 1), ("b", 1), ("c", 1)]);
    for (id, in_region) in [(1, "a"), (2, "a"), (3, "b"), (4, "b")] {
        register(&mut state, id, in_region);
    }
    state
}

fn target_addresses(state: &ClusterState, of: &str) -> Vec<String> {
    report_targets(state, &region(of)).into_iter().map(|coordinator| coordinator.grpc.clone()).collect()
}

/// A coordinator that has been listening for an hour, with these heartbeats: id and age in milliseconds.
fn heartbeats(ages: &[(u64, u64)]) -> RegionPeers {
    let silent = ages.iter().map(|(id, age)| (CoordinatorId(*id), Duration::from_millis(*age)));
    RegionPeers { listening: Duration::from_secs(3600), silent: silent.collect() }
}

#[test]
fn a_node_reports_to_its_own_region_or_to_all_if_that_has_no_coordinator() {
    let state = two_regions();
    assert_eq!(target_addresses(&state, "a"), ["a:101", "a:102"]);
    assert_eq!(target_addresses(&state, "b"), ["b:103", "b:104"]);
    assert_eq!(target_addresses(&state, "c").len(), 4);
    assert!(spans_regions(&state));

    let mut one = cluster(&[]);
    register(&mut one, 1, "a");
    assert!(!spans_regions(&one));
}

#[test]
fn the_live_coordinator_with_the_lowest_id_is_the_regional_reporter() {
    let state = two_regions();
    let lease = REPORTER_LEASE.as_millis() as u64;
    let reports = |id, heartbeats: &RegionPeers| is_reporter(&state, CoordinatorId(id), heartbeats);
    assert!(reports(1, &heartbeats(&[])) && reports(3, &heartbeats(&[])));
    assert!(!reports(2, &heartbeats(&[(1, 0)])) && !reports(2, &heartbeats(&[(1, lease - 1)])));
    assert!(reports(2, &heartbeats(&[(1, lease)])));
    assert!(reports(4, &heartbeats(&[(1, 0)])), "other regions do not count");
    assert!(!reports(9, &heartbeats(&[])), "an unregistered coordinator reports for no region");
}

#[test]
fn a_coordinator_that_has_just_started_waits_for_a_lease() {
    let state = two_regions();
    let fresh = |listening| RegionPeers { listening, ..RegionPeers::default() };
    assert!(!is_reporter(&state, CoordinatorId(2), &fresh(REPORTER_LEASE / 2)));
    assert!(is_reporter(&state, CoordinatorId(2), &fresh(REPORTER_LEASE)));
    assert!(is_reporter(&state, CoordinatorId(1), &fresh(Duration::ZERO)), "there is none below it");
}

#[test]
fn in_one_region_the_leader_judges_all_nodes_and_in_several_each_reporter_its_own() {
    let included = |scope: &HealthScope<'_>| ["a", "b", "c"].map(|name| scope.includes(&region(name)));
    let state = two_regions();
    let scope = |state: &ClusterState, leads, reports| {
        included(&HealthScope::of(state, CoordinatorId(1), leads, reports))
    };

    assert_eq!(scope(&state, false, false), [false, false, false]);
    assert_eq!(scope(&state, false, true), [true, false, false]);
    assert_eq!(
        scope(&state, true, false),
        [false, false, true],
        "the leader judges the nodes that report to all"
    );
    assert_eq!(scope(&state, true, true), [true, false, true]);

    let mut one = cluster(&[("a", 1)]);
    register(&mut one, 1, "a");
    assert_eq!(scope(&one, true, true), [true, true, true]);
    assert_eq!(scope(&one, false, true), [false, false, false]);
    assert!(HealthScope::of(&one, CoordinatorId(1), false, true).is_empty());
}

#[test]
fn a_judge_changes_only_nodes_in_its_scope_and_ignores_reports_of_others() {
    let mut state = two_regions();
    set_health(&mut state, 2, NodeHealth::Lost);

    let steady = Duration::from_secs(3600);
    let silent = |seconds| Lease { silent: Duration::from_secs(seconds), steady };
    let nodes = [(NodeId(1), silent(12)), (NodeId(2), silent(0)), (NodeId(3), silent(12))];
    let leases = Leases { observed_for: steady, nodes: nodes.into(), ..Leases::default() };
    let judged = |id, leads, reports| -> Vec<u64> {
        let scope = HealthScope::of(&state, CoordinatorId(id), leads, reports);
        let changes = judge(&state, &leases, NODE_LEASE, &scope);
        let node = |command: &Command| match command {
            Command::SetNodeHealth { node, .. } => node.0,
            other => panic!("{other:?} is no health change"),
        };
        changes.iter().map(node).collect()
    };

    assert_eq!(judged(3, false, true), [2], "b's node has recovered");
    assert_eq!(judged(1, false, true), <[u64; 0]>::default(), "all of a is silent: the judge may be cut off");
    assert_eq!(judged(3, false, false), <[u64; 0]>::default());
}

#[test]
fn a_forwarded_report_gets_older_and_the_ages_of_its_gpus_stay_relative_to_it() {
    let mut received = report(1, &[Heat::default()]);
    received.age = Duration::from_millis(40);
    received.gpus[0].age = Duration::from_millis(200);
    let digest = condense(&received, Duration::from_secs(3));
    assert_eq!(digest.age, Duration::from_millis(3040));
    assert_eq!(digest.gpus[0].age, Duration::from_millis(200), "the report's own age is added");
}

proptest! {
    #[test]
    fn of_connected_coordinators_in_a_region_exactly_one_is_the_reporter(
        placed in prop::collection::vec(0..2_usize, 1..8), alive in prop::collection::vec(any::<bool>(), 8),
    ) {
        let mut state = cluster(&[]);
        for (id, in_region) in (1..).zip(&placed) {
            register(&mut state, id, ["a", "b"][*in_region]);
        }

        let lives = |id: u64| alive[id as usize - 1];
        let live: Vec<_> = (1..=placed.len() as u64).filter(|id| lives(*id)).map(|id| (id, 200)).collect();
        for in_region in 0..2 {
            let living: Vec<u64> = live.iter().map(|(id, _)| *id).filter(|id| placed[*id as usize - 1] == in_region).collect();
            let reporters: Vec<_> = living.iter().filter(|id| is_reporter(&state, CoordinatorId(**id), &heartbeats(&live))).collect();
            prop_assert_eq!(reporters, living.first().into_iter().collect::<Vec<_>>());
        }
    }
}
