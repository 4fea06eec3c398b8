//! Tests of node failure detection by report age: losses, recoveries, and detectors that are partitioned themselves.

use std::time::Duration;

use helixflow_model::{CoordinatorId, NodeId};
use helixflow_policy::{
    check::check,
    failover::{
        HealthScope, Lease, Leases, MAX_CHANGES, NODE_LEASE, ReportTimes, doubtful, is_isolated, judge,
    },
    state::{ClusterState, Command, CommandOutcome, NodeHealth},
};
use proptest::prelude::*;

use crate::support::{apply, cluster, join, set_health};

const HOUR: Duration = Duration::from_secs(3600);

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The leases of a long-running judge: each node has been silent for this many seconds, after an hour of steady
/// reports.
fn leases(silent: &[u64]) -> Leases {
    let nodes = (1..)
        .zip(silent)
        .map(|(node, silent)| (NodeId(node), Lease { silent: seconds(*silent), steady: HOUR }));
    Leases { observed_for: HOUR, nodes: nodes.collect(), ..Leases::default() }
}

/// The scope of the leader in a cluster of one region.
fn all_nodes(state: &ClusterState) -> HealthScope<'_> {
    HealthScope::of(state, CoordinatorId(1), true, false)
}

fn health_changes(state: &ClusterState, leases: &Leases) -> Vec<(u64, NodeHealth)> {
    let change = |command| match command {
        Command::SetNodeHealth { node, health, .. } => (node.0, health),
        other => panic!("{other:?} is no health change"),
    };
    judge(state, leases, NODE_LEASE, &all_nodes(state)).into_iter().map(change).collect()
}

#[test]
fn only_a_node_that_is_silent_for_its_lease_is_lost() {
    let state = cluster(&[("a", 1), ("a", 1), ("b", 1)]);
    assert_eq!(health_changes(&state, &leases(&[0, 9, 1])), []);
    assert_eq!(health_changes(&state, &leases(&[0, 10, 1])), [(2, NodeHealth::Lost)]);
}

#[test]
fn a_node_that_never_reported_is_lost_once_the_judge_has_listened_for_a_lease() {
    let state = cluster(&[("a", 1), ("a", 1)]);
    let mut known = leases(&[0]);
    assert_eq!(health_changes(&state, &known), [(2, NodeHealth::Lost)]);
    known.observed_for = seconds(9);
    assert_eq!(health_changes(&state, &known), []);
}

#[test]
fn a_new_judge_gives_every_node_a_whole_lease() {
    let state = cluster(&[("a", 1), ("a", 1)]);
    let mut known = leases(&[0, 600]);
    known.observed_for = seconds(3);
    assert_eq!(health_changes(&state, &known), []);
}

#[test]
fn a_judge_without_any_report_waits_longer() {
    let state = cluster(&[("a", 1), ("a", 1)]);
    assert_eq!(health_changes(&state, &leases(&[12, 12])), []);
    assert_eq!(health_changes(&state, &leases(&[31, 30])), [(1, NodeHealth::Lost), (2, NodeHealth::Lost)]);
    let minute = judge(&state, &leases(&[50, 50]), seconds(60), &all_nodes(&state));
    assert_eq!(minute, [], "nor does it wait for less than the lease");
}

#[test]
fn a_judge_asks_others_about_several_silent_nodes_and_believes_them() {
    let state = cluster(&[("a", 1); 6]);
    let doubtful = |leases: &Leases| doubtful(&state, leases, NODE_LEASE, &all_nodes(&state));
    assert_eq!(doubtful(&leases(&[12, 0, 0, 0, 0, 0])), [NodeId(1)], "only one link may have failed");
    assert_eq!(doubtful(&leases(&[10, 9, 0, 0, 0, 0])), [NodeId(1), NodeId(2)], "they fell silent together");
    assert_eq!(doubtful(&leases(&[9, 9, 9, 0, 0, 0])), [], "none is silent for long enough");

    let mut known = leases(&[12, 13, 31, 0, 0, 0]);
    assert_eq!(doubtful(&known), [NodeId(1), NodeId(2), NodeId(3)]);

    known.elsewhere = Some([(NodeId(1), seconds(0)), (NodeId(2), seconds(13))].into());
    let lost = [(3, NodeHealth::Lost), (2, NodeHealth::Lost)];
    assert_eq!(health_changes(&state, &known), lost, "nobody could tell of the third one for too long");

    known.elsewhere = None;
    assert_eq!(health_changes(&state, &known).len(), 3, "there is no other coordinator");
}

#[test]
fn a_node_that_another_coordinator_hears_is_not_lost() {
    let state = cluster(&[("a", 1); 3]);
    let mut known = leases(&[600, 0, 0]);

    known.elsewhere = Some([(NodeId(1), seconds(1))].into());
    assert_eq!(health_changes(&state, &known), []);

    known.elsewhere = Some([].into());
    assert_eq!(health_changes(&state, &known), [(1, NodeHealth::Lost)], "no other coordinator has answered");
}

#[test]
fn silence_counts_only_while_the_judge_hears_another_node_and_a_quorum() {
    let mut state = cluster(&[("a", 1); 2]);
    set_health(&mut state, 1, NodeHealth::Lost);

    let mut known = leases(&[600, 0]);
    assert_eq!(known.witnessed_silences(&state, NODE_LEASE), [(NodeId(1), seconds(600))].into());

    known.nodes.insert(NodeId(2), Lease { silent: seconds(0), steady: seconds(6) });
    assert_eq!(known.witnessed_silences(&state, NODE_LEASE), [(NodeId(1), seconds(6))].into());

    known.since_isolated = Some(seconds(2));
    assert_eq!(known.witnessed_silences(&state, NODE_LEASE), [(NodeId(1), seconds(2))].into());
}

#[test]
fn a_judge_that_was_cut_off_declares_no_node_lost_for_a_lease() {
    let state = cluster(&[("a", 1), ("a", 1)]);
    let mut times = ReportTimes::begin(NODE_LEASE, &state, seconds(0));
    let first_loss = (0..100).find_map(|second| {
        if second > 60 {
            times.record(NodeId(1), seconds(second));
        }

        let mut leases = times.leases(&state, seconds(second));
        if second <= 60 {
            times.record_cut_off(&mut leases);
        }

        Some((second, *health_changes(&state, &leases).first()?))
    });
    assert_eq!(first_loss, Some((70, (2, NodeHealth::Lost))), "only the node that has not come back");
}

#[test]
fn a_coordinator_is_isolated_after_half_a_lease_without_a_quorum() {
    let ages = [Some(seconds(4)), Some(seconds(5)), None];
    assert_eq!(ages.map(|age| is_isolated(age, NODE_LEASE)), [false, true, true]);
}

#[test]
fn a_lost_node_is_live_again_only_after_steady_reports() {
    let mut state = cluster(&[("a", 1), ("a", 1)]);
    set_health(&mut state, 1, NodeHealth::Lost);

    let mut known = leases(&[0, 0]);
    known.nodes.insert(NodeId(1), Lease { silent: seconds(0), steady: seconds(4) });
    assert_eq!(health_changes(&state, &known), []);

    known.nodes.insert(NodeId(1), Lease { silent: seconds(0), steady: seconds(5) });
    assert_eq!(health_changes(&state, &known), [(1, NodeHealth::Live)]);

    known.nodes.insert(NodeId(1), Lease { silent: seconds(11), steady: HOUR });
    assert_eq!(health_changes(&state, &known), []);
}

#[test]
fn a_round_makes_a_limited_number_of_changes() {
    let state = cluster(&[("a", 1); 40]);
    let mut silent = [50; 40];
    silent[0] = 0;
    silent[20] = 70;

    let changes = health_changes(&state, &leases(&silent));
    assert_eq!(changes.len(), MAX_CHANGES);
    assert_eq!(changes[0], (21, NodeHealth::Lost), "the longest silence comes first");
}

#[test]
fn a_node_that_has_just_joined_is_not_judged_by_earlier_silence() {
    let mut state = cluster(&[("a", 1)]);
    let mut times = ReportTimes::begin(NODE_LEASE, &state, seconds(0));
    for second in 0..100 {
        times.record(NodeId(1), seconds(second));
        assert_eq!(health_changes(&state, &times.leases(&state, seconds(second))), []);
    }

    apply(&mut state, join(2, "a", 1));
    assert_eq!(health_changes(&state, &times.leases(&state, seconds(100))), []);

    for second in 101..110 {
        times.record(NodeId(1), seconds(second));
        assert_eq!(health_changes(&state, &times.leases(&state, seconds(second))), []);
    }

    times.record(NodeId(1), seconds(110));
    assert_eq!(health_changes(&state, &times.leases(&state, seconds(110))), [(2, NodeHealth::Lost)]);
}

/// The number of health changes of node 1 within an hour, while only one of two judges receives its reports.
fn conflicting_changes() -> usize {
    let mut state = cluster(&[("a", 1), ("a", 1)]);
    let begin = |state: &ClusterState| ReportTimes::begin(NODE_LEASE, state, seconds(0));
    let mut judges = [(begin(&state), true), (begin(&state), false)];
    let mut changes = 0;
    for second in 1..3600 {
        for (times, receives) in &mut judges {
            times.record(NodeId(2), seconds(second));
            if *receives {
                times.record(NodeId(1), seconds(second));
            }

            let leases = times.leases(&state, seconds(second));
            for change in judge(&state, &leases, NODE_LEASE, &all_nodes(&state)) {
                assert_eq!(apply(&mut state, change), CommandOutcome::Applied);
                changes += 1;
            }
        }
    }

    changes
}

#[test]
fn two_judges_with_different_reports_override_each_other_less_and_less_often() {
    let changes = conflicting_changes();
    assert!((2..40).contains(&changes), "{changes} changes an hour");
}

#[test]
fn old_recoveries_do_not_delay_the_next_one() {
    let mut state = cluster(&[("a", 1), ("a", 1)]);
    let mut times = ReportTimes::begin(NODE_LEASE, &state, seconds(0));
    let mut waits = Vec::new();
    for (lost_at, again_after) in [(100, 200), (200, 300), (300, 1000), (1000, 1200)] {
        set_health(&mut state, 1, NodeHealth::Lost);
        let mut recovered = None;
        for second in lost_at..again_after {
            times.record(NodeId(1), seconds(second));
            times.record(NodeId(2), seconds(second));

            let leases = times.leases(&state, seconds(second));
            for change in judge(&state, &leases, NODE_LEASE, &all_nodes(&state)) {
                assert_eq!(apply(&mut state, change), CommandOutcome::Applied);
                recovered = recovered.or(Some(second - lost_at));
            }
        }

        waits.push(recovered);
    }

    assert_eq!(waits, [5, 10, 20, 5].map(Some));
}

#[test]
fn a_stalled_judge_listens_for_a_lease_before_it_judges_again() {
    let state = cluster(&[("a", 1), ("a", 1)]);
    let mut times = ReportTimes::begin(NODE_LEASE, &state, seconds(0));
    for second in 0..60 {
        times.record(NodeId(1), seconds(second));
        times.record(NodeId(2), seconds(second));
        times.leases(&state, seconds(second));
    }

    let leases = times.leases(&state, seconds(100));
    assert_eq!(leases.observed_for, seconds(0));

    times.record(NodeId(1), seconds(101));
    assert_eq!(health_changes(&state, &times.leases(&state, seconds(101))), []);
}

proptest! {
    #[test]
    fn every_change_is_accepted_and_the_same_leases_lead_to_no_further_ones(
        health in prop::collection::vec(any::<bool>(), 1..30),
        silent in prop::collection::vec((0..40_u64, 0..10_u64), 30),
        observed_for in 0..60_u64,
    ) {
        let mut state = cluster(&vec![("a", 1); health.len()]);
        for (node, live) in (1..).zip(&health) {
            if !live {
                set_health(&mut state, node, NodeHealth::Lost);
            }
        }

        let nodes = (1..).zip(&silent).map(|(node, (silent, steady))| {
            (NodeId(node), Lease { silent: seconds(*silent), steady: seconds(*steady) })
        });
        let leases = Leases { observed_for: seconds(observed_for), nodes: nodes.collect(), ..Leases::default() };
        for _ in 0..3 {
            let changes = judge(&state, &leases, NODE_LEASE, &all_nodes(&state));
            prop_assert!(changes.len() <= MAX_CHANGES);
            for change in changes {
                prop_assert_eq!(apply(&mut state, change), CommandOutcome::Applied);
            }
        }

        prop_assert_eq!(judge(&state, &leases, NODE_LEASE, &all_nodes(&state)), []);
        prop_assert_eq!(check(&state), []);
    }
}
