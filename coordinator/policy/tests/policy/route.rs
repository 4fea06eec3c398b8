//! Tests of routing: the table built from state and reports, and the picks from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use helixflow_model::{
    DataRank, Epoch, Fence, Generation, LoadReport, ModelSpec, NodeId, Region, RegionStatus, ReplicaId,
    ShardPhase,
};
use helixflow_policy::{
    routing::{InFlight, NoReplica, PickContext, RoutingTable, SlowStart, pick},
    state::{ClusterState, Command, CommandOutcome, MoveReason, NodeHealth},
};
use proptest::prelude::*;

use crate::{
    fleet::{all_ready, load_of, numbers, picked, replica_of, report_with_phase, served, shares, table},
    support::{add_version, apply, apply_move, cluster, model, place, region, set_health, spec, whole},
};

#[test]
fn a_model_or_version_that_was_not_added_is_unknown() {
    let state = served(&["a"]);
    let table = table(&state, &all_ready(&state));
    let here = region("a");
    let context = PickContext::new(&here, 0);
    assert!(matches!(
        pick(&table, &model("n"), None, &context, |_| InFlight::default()),
        Err(NoReplica::UnknownModel { .. })
    ));

    assert!(matches!(
        pick(&table, &model("m"), Some("2"), &context, |_| InFlight::default()),
        Err(NoReplica::UnknownVersion { .. })
    ));
    assert!(pick(&table, &model("m"), Some("1"), &context, |_| InFlight::default()).is_ok());
}

#[test]
fn a_replica_that_is_not_ready_is_refused_with_its_phase() {
    let state = served(&["a"]);
    let picked_in = |phase| {
        let reports = BTreeMap::from([(NodeId(1), report_with_phase(&state, 1, phase))]);
        picked(&table(&state, &reports), "a", 0)
    };

    let m = model("m");
    assert_eq!(picked_in(ShardPhase::Fetching), Err(NoReplica::Loading { model: m.clone() }));
    assert_eq!(picked_in(ShardPhase::Loading), Err(NoReplica::Loading { model: m.clone() }));
    assert_eq!(picked_in(ShardPhase::Draining), Err(NoReplica::Draining { model: m.clone() }));
    assert_eq!(
        picked_in(ShardPhase::Failed),
        Err(NoReplica::Failed { model: m.clone(), why: String::new() })
    );
    assert_eq!(picked_in(ShardPhase::Ready), Ok(1));

    let without_reports = table(&state, &BTreeMap::new());
    assert_eq!(picked(&without_reports, "a", 0), Err(NoReplica::Loading { model: m }));
}

#[test]
fn a_model_without_any_replica_has_none_ready() {
    let mut state = cluster(&[("a", 10)]);
    apply(&mut state, add_version(spec("m", 5, 1)));
    let table = table(&state, &BTreeMap::new());
    assert_eq!(picked(&table, "a", 0), Err(NoReplica::NoneReady { model: model("m") }));
}

#[test]
fn equal_replicas_are_picked_equally_often() {
    let state = served(&["a", "a", "a"]);
    let shares = shares(&table(&state, &all_ready(&state)), "a");
    assert!(shares.len() == 3 && shares.values().all(|share| (900..1100).contains(share)), "{shares:?}");
}

#[test]
fn the_busiest_replica_is_picked_least() {
    let state = served(&["a", "a", "a"]);
    let mut reports = all_ready(&state);
    load_of(&mut reports, 1).active = 1;
    load_of(&mut reports, 2).active = 4;
    load_of(&mut reports, 3).active = 4;
    load_of(&mut reports, 3).queued = 10;

    let shares = shares(&table(&state, &reports), "a");
    assert!(shares[&1] > shares[&2] && !shares.contains_key(&3), "{shares:?}");
}

#[test]
fn of_equally_busy_replicas_the_one_with_the_faster_engine_is_picked() {
    let state = served(&["a", "a"]);
    let mut reports = all_ready(&state);
    for (node, millitokens_per_second) in [(1, 60_000), (2, 240_000)] {
        let load = load_of(&mut reports, node);
        *load = LoadReport { active: 4, busy_milli: 4000, millitokens_per_second, ..*load };
    }

    assert_eq!(shares(&table(&state, &reports), "a").keys().collect::<Vec<_>>(), [&2]);
}

#[test]
fn a_burst_between_two_reports_spreads() {
    let state = served(&["a", "a", "a"]);
    let table = table(&state, &all_ready(&state));
    let here = region("a");
    let mut own = BTreeMap::new();
    for random in numbers().take(300) {
        let context = PickContext::new(&here, random);
        let under_way = |DataRank { replica, .. }| own.get(&replica).copied().unwrap_or_default();
        let replica = pick(&table, &model("m"), None, &context, under_way).unwrap().candidate.fence.replica;
        own.entry(replica).or_insert_with(InFlight::default).requests += 1;
    }

    assert!(own.len() == 3 && own.values().all(|own| (97..=103).contains(&own.requests)), "{own:?}");
}

fn under_way(requests: u32) -> InFlight {
    InFlight { requests, ..InFlight::default() }
}

/// The node of every pick, which must not depend on the random number.
fn picked_with(table: &RoutingTable, own: impl Fn(DataRank) -> InFlight) -> NodeId {
    let here = region("a");
    let node = |random| {
        let context = PickContext::new(&here, random);
        pick(table, &model("m"), None, &context, &own).unwrap().candidate.node
    };
    let nodes: BTreeSet<NodeId> = numbers().take(100).map(node).collect();
    assert_eq!(nodes.len(), 1, "{nodes:?}");

    nodes.into_iter().next().unwrap()
}

#[test]
fn requests_of_a_tenant_stay_in_its_regions() {
    let state = served(&["a", "b", "b"]);
    let table = table(&state, &all_ready(&state));
    let here = region("a");
    let elsewhere = [region("b")].into();
    let nowhere = [region("c")].into();
    for random in numbers().take(100) {
        let context = PickContext { permitted: Some(&elsewhere), ..PickContext::new(&here, random) };

        // Not even when no other node answers.
        for is_silent in [false, true] {
            let own = |_| InFlight { is_silent, ..InFlight::default() };
            let picked = pick(&table, &model("m"), None, &context, own).unwrap().candidate;
            assert_eq!(*picked.region(), region("b"));
        }

        let context = PickContext { permitted: Some(&nowhere), ..context };
        let refused = pick(&table, &model("m"), None, &context, |_| InFlight::default()).unwrap_err();
        assert!(matches!(refused, NoReplica::OtherRegions { .. }), "{refused}");
    }
}

#[test]
fn own_requests_that_the_report_contains_count_once() {
    let state = served(&["a", "a"]);
    let mut reports = all_ready(&state);
    load_of(&mut reports, 1).active = 4;
    load_of(&mut reports, 2).active = 7;

    let reported = |DataRank { replica, .. }, _| if replica == ReplicaId(1) { 4 } else { 0 };
    let table = RoutingTable::build(&state, &reports, reported);
    let here = region("a");
    for random in numbers().take(100) {
        let context = PickContext::new(&here, random);
        let own = |DataRank { replica, .. }| under_way(if replica == ReplicaId(1) { 4 } else { 0 });
        assert_eq!(pick(&table, &model("m"), None, &context, own).unwrap().candidate.node, NodeId(1));
    }
}

#[test]
fn a_long_prompt_counts_before_the_next_report_and_once_after_it() {
    let state = served(&["a", "a"]);
    let mut reports = all_ready(&state);
    load_of(&mut reports, 2).active = 4;

    let picked = |reports: &_, prompt_tokens| {
        let own = |DataRank { replica, .. }| match replica {
            ReplicaId(1) => InFlight { awaiting_first_token: 1, prompt_tokens, ..under_way(1) },
            _ => under_way(4),
        };
        picked_with(&table(&state, reports), own)
    };
    assert_eq!((picked(&reports, 20), picked(&reports, 8000)), (NodeId(1), NodeId(2)));

    *load_of(&mut reports, 1) = LoadReport { active: 1, prefill_backlog: 800, ..LoadReport::default() };
    load_of(&mut reports, 2).prefill_backlog = 1000;
    assert_eq!(picked(&reports, 800), NodeId(1), "the report contains the prompt");
}

#[test]
fn a_free_slot_in_the_batch_is_worth_more_than_a_faster_token() {
    let state = served(&["a", "a"]);
    let mut reports = all_ready(&state);
    reports.values_mut().for_each(|timed| timed.age = Duration::ZERO);
    *load_of(&mut reports, 1) = LoadReport { active: 12, sequences: 16, ..LoadReport::default() };
    *load_of(&mut reports, 2) = LoadReport { active: 7, sequences: 8, ..LoadReport::default() };

    let reported = |DataRank { replica, .. }, _| if replica == ReplicaId(2) { 7 } else { 0 };
    let table = RoutingTable::build(&state, &reports, reported);
    let picked = |sent| {
        picked_with(&table, |DataRank { replica, .. }| {
            under_way(if replica == ReplicaId(2) { sent } else { 0 })
        })
    };
    assert_eq!((picked(7), picked(8)), (NodeId(2), NodeId(1)));
}

#[test]
fn a_stream_returns_to_its_replica_unless_that_is_overloaded_silent_tried_or_far() {
    let state = served(&["a", "a", "b"]);
    let here = region("a");
    let m = model("m");
    let node = |earlier, queued, is_silent, exclude: &[ReplicaId]| {
        let mut reports = all_ready(&state);
        *load_of(&mut reports, 2) = LoadReport { active: 2, queued, ..LoadReport::default() };

        let table = table(&state, &reports);
        let context = PickContext { exclude, ..PickContext::new(&here, 0) };
        let own = |DataRank { replica, .. }| InFlight {
            is_silent: is_silent && replica == ReplicaId(2),
            ..InFlight::default()
        };
        let picked = pick(&table, &m, None, &context, own).unwrap();
        picked.or_earlier(ReplicaId(earlier), &table, &m, &context, own).candidate.node.0
    };

    assert_eq!(node(2, 0, false, &[]), 2);
    assert_eq!(node(2, 100, false, &[]), 1, "overloaded");
    assert_eq!(node(2, 0, true, &[]), 1, "silent");
    assert_eq!(node(2, 0, false, &[ReplicaId(2)]), 1, "tried");
    assert_eq!(node(3, 0, false, &[]), 1, "in another region");
}

#[test]
fn the_own_region_is_preferred_until_its_queue_is_too_long() {
    let state = served(&["a", "b", "b"]);
    let mut reports = all_ready(&state);
    assert_eq!(shares(&table(&state, &reports), "a").keys().collect::<Vec<_>>(), [&1]);

    load_of(&mut reports, 1).active = 1;
    assert_eq!(shares(&table(&state, &reports), "a").keys().collect::<Vec<_>>(), [&1]);

    load_of(&mut reports, 1).queued = 50;
    assert_eq!(shares(&table(&state, &reports), "a").keys().collect::<Vec<_>>(), [&2, &3]);
}

#[test]
fn requests_return_gradually_to_a_region_unless_the_others_are_overloaded() {
    let mut state = served(&["a", "b"]);
    let reports = all_ready(&state);
    let mut slow_start = SlowStart::default();
    let mut tenths = |state: &ClusterState, reports: &_, seconds| {
        let mut table = table(state, reports);
        slow_start.apply(&mut table, state, Duration::from_secs(seconds));
        (shares(&table, "a").get(&1).copied().unwrap_or_default() + 150) / 300
    };
    assert_eq!(tenths(&state, &reports, 0), 10);

    let mut without_it = reports.clone();
    let mut overloaded = reports.clone();
    without_it.remove(&NodeId(1));
    for (status, seconds) in [(RegionStatus::Failed, 1), (RegionStatus::Healthy, 2)] {
        apply(&mut state, Command::SetRegionStatus { region: region("a"), status, expected: None });
        assert_eq!(tenths(&state, &without_it, seconds), 0);
    }

    load_of(&mut overloaded, 2).active = 1;
    load_of(&mut overloaded, 2).queued = 50;
    assert_eq!(tenths(&state, &overloaded, 100), 10);
    assert_eq!([100, 110, 120, 130].map(|seconds| tenths(&state, &reports, seconds)), [1, 4, 7, 10]);
}

#[test]
fn late_telemetry_lowers_a_replicas_share_and_never_stops_the_service() {
    let state = served(&["a", "a"]);
    let mut reports = all_ready(&state);
    reports.get_mut(&NodeId(1)).unwrap().age = Duration::from_secs(8);
    assert_eq!(shares(&table(&state, &reports), "a").keys().collect::<Vec<_>>(), [&2]);
    reports.get_mut(&NodeId(2)).unwrap().age = Duration::from_secs(8);
    assert_eq!(shares(&table(&state, &reports), "a").len(), 2);
}

#[test]
fn a_lost_node_is_used_only_while_it_still_reports() {
    let mut state = served(&["a"]);
    set_health(&mut state, 1, NodeHealth::Lost);

    let mut reports = all_ready(&state);
    assert_eq!(picked(&table(&state, &reports), "a", 0), Ok(1));

    reports.get_mut(&NodeId(1)).unwrap().age = Duration::from_secs(4);
    let none = Err(NoReplica::NoneReady { model: model("m") });
    assert_eq!(picked(&table(&state, &reports), "a", 0), none);
}

#[test]
fn an_old_generation_is_not_ready_and_one_newer_than_the_state_is_used() {
    let mut state = served(&["a"]);
    let mut reports = all_ready(&state);
    let fence = Fence { replica: ReplicaId(1), generation: Generation(1) };
    let reason = MoveReason::NodeLost { node: NodeId(1) };
    let step = helixflow_policy::state::Move::MoveReplica { fence, shards: whole(1), reason };
    apply_move(&mut state, step);
    let behind = table(&state, &reports);
    assert_eq!(picked(&behind, "a", 0), Err(NoReplica::Loading { model: model("m") }));

    let replica = replica_of(&mut reports, 1);
    replica.fence.generation = Generation(3);
    replica.epoch = Epoch(state.epoch().0 + 1);
    let ahead = table(&state, &reports);
    let fences: Vec<_> = ahead.ready(&model("m")).map(|candidate| candidate.fence.generation).collect();
    assert_eq!(fences, [Generation(3)]);
}

#[test]
fn a_replica_newer_than_the_state_serves_and_a_removed_one_does_not() {
    let mut state = served(&["a", "a"]);
    let mut reports = all_ready(&state);
    let fence = Fence { replica: ReplicaId(1), generation: Generation(1) };
    let reason = MoveReason::AboveTarget { target: 1 };
    apply_move(&mut state, helixflow_policy::state::Move::RemoveReplica { fence, reason });

    let replica = replica_of(&mut reports, 2);
    replica.fence.replica = ReplicaId(7);
    replica.epoch = Epoch(state.epoch().0 + 1);

    let table = table(&state, &reports);
    let ready: Vec<_> = table.ready(&model("m")).map(|candidate| candidate.fence.replica.0).collect();
    assert_eq!(ready, [7]);
}

fn version(name: &str) -> ModelSpec {
    ModelSpec { version: name.to_owned(), ..spec("m", 5, 1) }
}

/// A state with a replica of each of these versions: the first one is on node 1.
fn with_versions(names: [&str; 3], add: fn(ModelSpec) -> Command) -> ClusterState {
    let mut state = cluster(&[("a", 10), ("a", 10), ("a", 10)]);
    for (node, name) in (1..).zip(names) {
        apply(&mut state, add(version(name)));
        let mut step = place("m", whole(node));
        if let helixflow_policy::state::Move::PlaceReplica { version: placed, .. } = &mut step {
            *placed = name.to_owned();
        }
        apply_move(&mut state, step);
    }

    state
}

#[test]
fn the_newest_version_is_the_one_added_last() {
    let mut state = with_versions(["fe12", "0a01", "77b3"], add_version);
    let newest = |state: &ClusterState| picked(&table(state, &all_ready(state)), "a", 0);
    assert_eq!(newest(&state), Ok(3));
    apply(&mut state, add_version(version("0a01")));
    assert_eq!(newest(&state), Ok(2));
    assert_eq!(apply(&mut state, add_version(version("0a01"))), CommandOutcome::Unchanged);

    apply(&mut state, Command::ScaleModel { model: model("m"), version: "fe12".to_owned(), replicas: 2 });
    apply(&mut state, add_version(version("fe12")));
    assert_eq!(newest(&state), Ok(1), "also one that was scaled meanwhile");
}

#[test]
fn without_a_version_the_newest_ready_one_is_used() {
    let state = with_versions(["9", "10", "11"], |spec| Command::AddVersion { spec, settings: None });
    let mut reports = all_ready(&state);
    reports.insert(NodeId(3), report_with_phase(&state, 3, ShardPhase::Loading));

    let table = table(&state, &reports);
    let here = region("a");
    let context = PickContext::new(&here, 0);
    assert_eq!(pick(&table, &model("m"), None, &context, |_| InFlight::default()).unwrap().version, "10");
    assert_eq!(
        pick(&table, &model("m"), Some("9"), &context, |_| InFlight::default()).unwrap().candidate.node,
        NodeId(1)
    );

    let loading = pick(&table, &model("m"), Some("11"), &context, |_| InFlight::default());
    assert!(matches!(loading, Err(NoReplica::Loading { .. })));
}

#[test]
fn an_older_version_replaces_one_that_does_not_answer_but_not_one_that_is_busy() {
    let state = with_versions(["1", "2", "3"], add_version);
    let table = table(&state, &all_ready(&state));
    let here = region("a");
    let picked = |silent: &[u64], exclude: &[ReplicaId]| {
        let own =
            |DataRank { replica, .. }| InFlight { is_silent: silent.contains(&replica.0), ..under_way(0) };
        let context = PickContext { exclude, ..PickContext::new(&here, 0) };
        pick(&table, &model("m"), None, &context, own).map(|pick| pick.version)
    };

    assert_eq!(picked(&[], &[]), Ok("3"));
    assert_eq!(picked(&[3], &[]), Ok("2"));
    assert_eq!(picked(&[1, 2, 3], &[]), Ok("3"), "without an alternative, a silent node is asked");
    assert_eq!(picked(&[1, 2, 3], &[ReplicaId(3)]), Ok("2"));
    assert_eq!(picked(&[], &[ReplicaId(3)]), Err(NoReplica::AllTried { model: model("m") }));
}

fn any_phase() -> impl Strategy<Value = ShardPhase> {
    prop_oneof![
        3 => Just(ShardPhase::Ready),
        1 => Just(ShardPhase::Loading),
        1 => Just(ShardPhase::Draining),
        1 => Just(ShardPhase::Failed),
    ]
}

fn any_load() -> impl Strategy<Value = LoadReport> {
    (0..20_u32, 0..20_u32, 0..200_000_u64).prop_map(|(queued, active, millitokens_per_second)| LoadReport {
        queued,
        active,
        millitokens_per_second,
        ..LoadReport::default()
    })
}

/// The reports of five nodes; `None` for a node that does not report.
fn any_reports() -> impl Strategy<Value = Vec<Option<(ShardPhase, LoadReport, u64)>>> {
    prop::collection::vec(prop::option::weighted(0.9, (any_phase(), any_load(), 0..60_000_u64)), 5)
}

proptest! {
    #[test]
    fn a_pick_is_ready_and_not_excluded_and_exists_whenever_possible(
        fleet in any_reports(),
        exclude in prop::collection::vec(1..6_u64, 0..4),
        in_a in any::<bool>(),
        random in any::<u64>(),
    ) {
        let state = served(&["a", "a", "b", "b", "c"]);
        let mut reports = BTreeMap::new();
        for (node, reported) in (1..).zip(fleet) {
            let Some((phase, load, age)) = reported else { continue };
            let mut report = report_with_phase(&state, node, phase);
            Arc::make_mut(&mut report.report).replicas[0].load = load;
            report.age = Duration::from_millis(age);
            reports.insert(NodeId(node), report);
        }

        let table = table(&state, &reports);
        let here: Region = region(if in_a { "a" } else { "elsewhere" });
        let exclude: Vec<ReplicaId> = exclude.into_iter().map(ReplicaId).collect();
        let context = PickContext { adapter: None, region: &here, permitted: None, exclude: &exclude, prefix: Default::default(), random };

        let ready = |node: &NodeId| {
            reports.get(node).is_some_and(|timed| timed.report.replicas[0].phase == ShardPhase::Ready)
        };
        let possible = state.nodes().keys().any(|node| ready(node) && !exclude.contains(&ReplicaId(node.0)));
        match pick(&table, &model("m"), None, &context, |_| InFlight::default()) {
            Ok(picked) => {
                prop_assert!(ready(&picked.candidate.node));
                prop_assert!(!exclude.contains(&picked.candidate.fence.replica));
                prop_assert_eq!(pick(&table, &model("m"), None, &context, |_| InFlight::default()), Ok(picked));
            }
            Err(why) => prop_assert!(!possible, "{}", why),
        }
    }

    #[test]
    fn every_random_number_picks_a_replica(random in any::<u64>(), nodes in 1..9_usize) {
        let state = served(&vec!["a"; nodes]);
        prop_assert!(picked(&table(&state, &all_ready(&state)), "a", random).is_ok());
    }
}
