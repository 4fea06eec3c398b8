//! Tests of thermal-aware routing: the penalty for hot GPUs, priority tiers, and the effect of report age.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use helixflow_model::{
    Band, ClockControl, DataRank, DeviceKind, GpuAssessment, GpuId, GpuInfo, GpuLimits, GpuReading,
    GpuReport, LoadReport, MilliCelsius, MilliWatts, NodeId, NodeReport, Permille, RankReport, ReplicaId,
    SchedulingState, SensorValue, ShardPhase,
};
use helixflow_policy::{
    routing::{InFlight, NoReplica, PickContext, PriorityTier, RoutingTable, TimedReport, pick},
    state::ClusterState,
};
use proptest::prelude::*;

use crate::{
    fleet::{all_ready, load_of, numbers, picked, report_with_phase, served, shares, table},
    support::{model, region},
};

pub(crate) const COOL: GpuAssessment = GpuAssessment {
    band: Band::Cool,
    scheduling: SchedulingState::Active,
    control: ClockControl::Governed,
    target_clock: None,
    withheld_clock: None,
    forecast: None,
    headroom: Some(MilliCelsius(30_000)),
    speed: Permille(1000),
    weight: Permille(1000),
    is_occupied: false,
    finding: None,
};

fn gpu(name: &str, assessment: GpuAssessment) -> GpuReport {
    let info = GpuInfo {
        gpu: GpuId::new(name).unwrap(),
        name: "a GPU".to_owned(),
        kind: DeviceKind::Nvidia,
        limits: GpuLimits::default(),
    };
    GpuReport { info, reading: GpuReading::default(), age: Duration::ZERO, assessment }
}

fn report_of(reports: &mut BTreeMap<NodeId, TimedReport>, node: u64) -> &mut NodeReport {
    Arc::make_mut(&mut reports.get_mut(&NodeId(node)).unwrap().report)
}

/// Puts the replica of a node on GPUs with these assessments.
pub(crate) fn runs_on(reports: &mut BTreeMap<NodeId, TimedReport>, node: u64, assessments: &[GpuAssessment]) {
    let report = report_of(reports, node);
    report.gpus =
        (0..).zip(assessments).map(|(n, assessment)| gpu(&format!("gpu-{n}"), *assessment)).collect();
    report.replicas[0].gpus = report.gpus.iter().map(|gpu| gpu.info.gpu.clone()).collect();
}

/// The reports of ready replicas, the replica of node n on a GPU with the nth assessment.
fn on_gpus(state: &ClusterState, assessments: &[GpuAssessment]) -> BTreeMap<NodeId, TimedReport> {
    let mut reports = all_ready(state);
    reports.values_mut().for_each(|timed| timed.age = Duration::ZERO);
    for (node, assessment) in (1..).zip(assessments) {
        runs_on(&mut reports, node, &[*assessment]);
    }
    reports
}

#[test]
fn a_replica_draws_the_power_of_its_gpus_and_shares_one_by_its_requests() {
    let state = served(&["eu"]);
    let mut reports = all_ready(&state);
    runs_on(&mut reports, 1, &[COOL; 3]);

    let report = report_of(&mut reports, 1);
    let powers = [
        SensorValue::Live(MilliWatts(400)),
        SensorValue::Live(MilliWatts(30)),
        SensorValue::Frozen(MilliWatts(7)),
    ];
    report.gpus.iter_mut().zip(powers).for_each(|(gpu, power)| gpu.reading.power = power);
    report.replicas[0].load.active = 1;

    let mut other = report.replicas[0].clone();
    other.fence.replica = ReplicaId(9);
    other.model = model("other");
    other.load.active = 3;
    other.gpus.truncate(1);
    report.replicas.push(other);

    let table = table(&state, &reports);
    assert_eq!(table.power(table.ready(&model("m")).next().unwrap()).milliwatts, 100 + 30);
}

fn with_headroom(millicelsius: i32) -> GpuAssessment {
    GpuAssessment { headroom: Some(MilliCelsius(millicelsius)), ..COOL }
}

fn in_band(band: Band) -> GpuAssessment {
    GpuAssessment { band, headroom: None, ..COOL }
}

fn expected(table: &RoutingTable, node: u64) -> Duration {
    table.ready(&model("m")).find(|candidate| candidate.node == NodeId(node)).unwrap().expected
}

/// The number of times that each replica is picked while no request ends.
fn shares_of_a_rising_load(table: &RoutingTable, picks: usize) -> BTreeMap<ReplicaId, u32> {
    let here = region("a");
    let mut own: BTreeMap<ReplicaId, u32> = BTreeMap::new();
    for random in numbers().take(picks) {
        let context = PickContext::new(&here, random);
        let count = |replica: ReplicaId| own.get(&replica).copied().unwrap_or(0);
        let under_way =
            |DataRank { replica, .. }| InFlight { requests: count(replica), ..InFlight::default() };
        let replica = pick(table, &model("m"), None, &context, under_way).unwrap().candidate.fence.replica;
        *own.entry(replica).or_default() += 1;
    }

    own
}

#[test]
fn gpus_with_less_headroom_get_fewer_requests_but_all_get_some() {
    let state = served(&["a"; 5]);
    let reports = on_gpus(&state, &[14_000, 9000, 6000, 3000, 0].map(with_headroom));
    let own = shares_of_a_rising_load(&table(&state, &reports), 2000);
    let falls = own.values().is_sorted_by(|cooler, hotter| cooler > hotter);
    assert!(own.len() == 5 && falls && own[&ReplicaId(5)] > 100, "{own:?}");
}

#[test]
fn a_warm_gpu_gets_fewer_requests_before_it_slows_down() {
    let state = served(&["a"; 3]);
    let reports = on_gpus(&state, &[with_headroom(30_000), with_headroom(13_000), with_headroom(9000)]);
    let table = table(&state, &reports);
    assert_eq!(expected(&table, 1), expected(&table, 2));
    assert!(expected(&table, 3) > expected(&table, 2));
}

#[test]
fn the_heat_penalty_grows_without_a_jump() {
    let state = served(&["a", "a"]);
    let at = |headroom: GpuAssessment| expected(&table(&state, &on_gpus(&state, &[COOL, headroom])), 2);
    let mut before = at(with_headroom(20_000));
    for millicelsius in (-20_000..20_000).rev().step_by(100) {
        let now = at(with_headroom(millicelsius));
        assert!(now >= before && now < before.mul_f64(1.02), "{before:?}, then {now:?} at {millicelsius}");
        before = now;
    }

    assert!(before > at(COOL), "far above the limit a GPU still costs more than a cool one");
}

#[test]
fn without_a_temperature_limit_the_band_counts() {
    let state = served(&["a"; 4]);
    let reports = on_gpus(&state, &[Band::Cool, Band::Warm, Band::Hot, Band::Critical].map(in_band));
    let table = table(&state, &reports);
    let times: Vec<_> = (1..=4).map(|node| expected(&table, node)).collect();
    assert!(times.is_sorted_by(|milder, worse| milder < worse), "{times:?}");
}

#[test]
fn the_worst_gpu_of_a_replica_counts() {
    let state = served(&["a"; 3]);
    let mut reports = on_gpus(&state, &[COOL, with_headroom(2000), COOL]);
    runs_on(&mut reports, 3, &[COOL, with_headroom(2000), COOL]);
    let table = table(&state, &reports);
    assert_eq!(expected(&table, 2), expected(&table, 3));
    assert!(expected(&table, 1) < expected(&table, 3));
}

#[test]
fn a_replica_without_gpus_counts_as_cool() {
    let state = served(&["a"; 3]);
    let mut reports = on_gpus(&state, &[with_headroom(0), COOL]);
    report_of(&mut reports, 3).gpus = vec![gpu("of-another", with_headroom(0))];
    let table = table(&state, &reports);
    assert_eq!(expected(&table, 2), expected(&table, 3));
}

#[test]
fn an_idle_replica_counts_with_the_speed_of_its_gpu() {
    let state = served(&["a"; 3]);
    let slow = GpuAssessment { speed: Permille(500), ..COOL };
    let mut reports = on_gpus(&state, &[COOL, slow, COOL]);
    *load_of(&mut reports, 3) = LoadReport { active: 1, busy_milli: 1000, ..*load_of(&mut reports, 3) };
    let table = table(&state, &reports);
    assert_eq!(expected(&table, 2), expected(&table, 1) * 2);
}

#[test]
fn every_other_replica_is_preferred_to_one_on_a_critical_gpu() {
    let state = served(&["a", "a", "b"]);
    let drained = GpuAssessment { scheduling: SchedulingState::Draining, ..COOL };
    let mut reports = on_gpus(&state, &[in_band(Band::Critical), COOL, COOL]);
    load_of(&mut reports, 2).queued = 1000;
    assert!(!shares(&table(&state, &reports), "a").contains_key(&1));

    reports.remove(&NodeId(2));
    assert_eq!(shares(&table(&state, &reports), "a").keys().collect::<Vec<_>>(), [&3]);

    runs_on(&mut reports, 3, &[drained]);
    assert_eq!(shares(&table(&state, &reports), "a").keys().collect::<Vec<_>>(), [&3]);
}

#[test]
fn a_request_without_an_alternative_is_not_refused_because_of_heat() {
    let state = served(&["a", "a"]);
    let reports = on_gpus(&state, &[in_band(Band::Critical), COOL]);
    let table = table(&state, &reports);
    let here = region("a");
    let tried = [ReplicaId(2)];
    let context = PickContext { exclude: &tried, ..PickContext::new(&here, 7) };
    let picked = pick(&table, &model("m"), None, &context, |_| InFlight::default()).unwrap();
    assert_eq!((picked.candidate.node, picked.candidate.tier), (NodeId(1), PriorityTier::LastResort));
}

#[test]
fn a_draining_gpu_gets_no_request_for_which_another_replica_has_room() {
    let state = served(&["a", "b"]);
    let drained = GpuAssessment { scheduling: SchedulingState::Draining, ..COOL };
    let mut reports = on_gpus(&state, &[drained, with_headroom(0)]);
    assert_eq!(shares(&table(&state, &reports), "a").keys().collect::<Vec<_>>(), [&2]);
    reports.remove(&NodeId(2));
    assert_eq!(picked(&table(&state, &reports), "a", 0), Ok(1));
}

#[test]
fn a_draining_gpu_takes_the_requests_that_would_queue_elsewhere() {
    let state = served(&["a", "a"]);
    let drained = GpuAssessment { scheduling: SchedulingState::Draining, ..COOL };
    let mut reports = on_gpus(&state, &[drained, COOL]);
    for node in [1, 2] {
        load_of(&mut reports, node).sequences = 16;
    }

    let table = table(&state, &reports);
    let here = region("a");
    let mut requests = BTreeMap::<ReplicaId, u32>::new();
    for random in 0..24 {
        let own = |rank: DataRank| InFlight {
            requests: requests.get(&rank.replica).copied().unwrap_or(0),
            ..InFlight::default()
        };
        let picked = pick(&table, &model("m"), None, &PickContext::new(&here, random), own).unwrap();
        *requests.entry(picked.candidate.fence.replica).or_default() += 1;
    }

    assert_eq!(requests, [(ReplicaId(1), 8), (ReplicaId(2), 16)].into());
}

#[test]
fn a_quarantined_gpu_gets_no_requests() {
    let state = served(&["a", "a"]);
    let kept = GpuAssessment { scheduling: SchedulingState::Quarantined, ..COOL };
    let mut reports = on_gpus(&state, &[kept, in_band(Band::Critical)]);
    assert_eq!(shares(&table(&state, &reports), "a").keys().collect::<Vec<_>>(), [&2]);

    reports.remove(&NodeId(2));
    reports.insert(NodeId(2), report_with_phase(&state, 2, ShardPhase::Failed));
    let why = picked(&table(&state, &reports), "a", 0);
    assert_eq!(why, Err(NoReplica::Quarantined { model: model("m") }));
}

#[test]
fn a_gpus_heat_counts_less_with_age_on_any_hop() {
    let state = served(&["a"; 4]);
    let hot = || on_gpus(&state, &[with_headroom(0), COOL, COOL, COOL]);
    let price = |reports: &BTreeMap<NodeId, TimedReport>| {
        let table = table(&state, reports);
        expected(&table, 1).saturating_sub(expected(&table, 2))
    };

    let fresh = price(&hot());
    let late = Duration::from_secs(2);
    let mut by_the_gpu = hot();
    report_of(&mut by_the_gpu, 1).gpus[0].age = late;

    let mut on_the_way = hot();
    report_of(&mut on_the_way, 1).age = late;
    let mut here = hot();
    here.get_mut(&NodeId(1)).unwrap().age += late;

    let mut by_its_weight = hot();
    report_of(&mut by_its_weight, 1).gpus[0].assessment.weight = Permille(500);
    for reports in [by_the_gpu, on_the_way, here, by_its_weight] {
        let aged = price(&reports);
        assert!(aged > Duration::ZERO && aged < fresh * 2 / 3, "{fresh:?}, then {aged:?}");
    }
}

#[test]
fn a_pick_compares_a_few_candidates_of_any_number() {
    let state = served(&["a"; 300]);
    let table = table(&state, &all_ready(&state));
    let here = region("a");
    for random in numbers().take(100) {
        let looks = std::cell::Cell::new(0);
        let context = PickContext::new(&here, random);
        let look = |_| {
            looks.set(looks.get() + 1);
            InFlight::default()
        };
        pick(&table, &model("m"), None, &context, look).unwrap();

        // One for the version, and two for each candidate.
        assert!(looks.get() <= 9, "{} looks", looks.get());
    }
}

fn any_band() -> impl Strategy<Value = Band> {
    prop_oneof![Just(Band::Cool), Just(Band::Warm), Just(Band::Hot), Just(Band::Critical)]
}

fn any_standing() -> impl Strategy<Value = GpuAssessment> {
    let headroom = prop::option::weighted(0.9, -30_000..40_000_i32);
    (any_band(), headroom, 0..=1000_u16, 0..=1000_u16).prop_map(|(band, headroom, speed, weight)| {
        GpuAssessment {
            band,
            headroom: headroom.map(MilliCelsius),
            speed: Permille(speed),
            weight: Permille(weight),
            is_occupied: false,
            finding: None,
            ..COOL
        }
    })
}

fn any_load() -> impl Strategy<Value = LoadReport> {
    (0..20_u32, 0..20_u32, 0..200_000_u64, 0..20_000_u32).prop_map(
        |(queued, active, millitokens_per_second, busy_milli)| LoadReport {
            queued,
            active,
            millitokens_per_second,
            busy_milli,
            ..LoadReport::default()
        },
    )
}

/// A fleet for `served(["a"; n])`: assessment, load, and the age of the report in milliseconds.
fn any_fleet(nodes: usize) -> impl Strategy<Value = Vec<(GpuAssessment, LoadReport, u64)>> {
    prop::collection::vec((any_standing(), any_load(), 0..20_000_u64), nodes)
}

fn reports_of(
    state: &ClusterState,
    fleet: &[(GpuAssessment, LoadReport, u64)],
) -> BTreeMap<NodeId, TimedReport> {
    let mut reports = all_ready(state);
    for (node, (assessment, load, age)) in (1..).zip(fleet) {
        runs_on(&mut reports, node, &[*assessment]);
        *load_of(&mut reports, node) = *load;
        reports.get_mut(&NodeId(node)).unwrap().age = Duration::from_millis(*age);
    }

    reports
}

/// The same GPU, but hotter: less headroom, a worse band, a lower speed, or all of them.
fn hotter(assessment: GpuAssessment, degrees: i32, band: Band, slower: u16) -> GpuAssessment {
    GpuAssessment {
        band: assessment.band.max(band),
        headroom: assessment.headroom.map(|headroom| MilliCelsius(headroom.0 - degrees)),
        speed: Permille(assessment.speed.0.saturating_sub(slower)),
        ..assessment
    }
}

proptest! {
    #[test]
    fn a_hotter_gpu_never_has_a_shorter_expected_time(
        fleet in any_fleet(4),
        degrees in 0..20_000_i32,
        band in any_band(),
        slower in 0..500_u16,
    ) {
        let state = served(&["a"; 4]);
        let before = table(&state, &reports_of(&state, &fleet));
        let mut fleet = fleet;
        fleet[0].0 = hotter(fleet[0].0, degrees, band, slower);
        let after = table(&state, &reports_of(&state, &fleet));
        prop_assert!(expected(&after, 1) >= expected(&before, 1));
    }

    #[test]
    fn of_two_equal_gpus_the_hotter_one_is_never_expected_to_be_faster(
        fleet in any_fleet(3),
        degrees in 0..20_000_i32,
        band in any_band(),
        slower in 0..500_u16,
    ) {
        let state = served(&["a"; 4]);
        let mut fleet = fleet;
        let (assessment, load, age) = fleet[0];
        fleet.push((hotter(assessment, degrees, band, slower), load, age));
        let table = table(&state, &reports_of(&state, &fleet));
        prop_assert!(expected(&table, 4) >= expected(&table, 1));
    }

    #[test]
    fn if_all_telemetry_is_late_all_replicas_are_nearly_equal_and_serve(
        fleet in any_fleet(4),
        random in any::<u64>(),
    ) {
        let state = served(&["a"; 4]);
        let mut reports = reports_of(&state, &fleet);
        reports.values_mut().for_each(|timed| timed.age = Duration::from_secs(3600));

        let table = table(&state, &reports);
        let times: Vec<_> = table.ready(&model("m")).map(|candidate| candidate.expected).collect();
        let least = times.iter().min().unwrap();
        let most = times.iter().max().unwrap();
        prop_assert!(*most <= least.mul_f64(1.05), "{:?}", times);
        prop_assert!(picked(&table, "a", random).is_ok());
    }

    #[test]
    fn a_critical_gpu_gets_no_requests_while_another_replica_can_answer(
        fleet in any_fleet(5),
        in_a in any::<bool>(),
        exclude in prop::collection::vec(1..6_u64, 0..4),
        random in any::<u64>(),
    ) {
        let state = served(&["a", "a", "b", "b", "c"]);
        let table = table(&state, &reports_of(&state, &fleet));
        let here = region(if in_a { "a" } else { "elsewhere" });
        let exclude: Vec<ReplicaId> = exclude.into_iter().map(ReplicaId).collect();
        let context = PickContext { adapter: None, region: &here, permitted: None, exclude: &exclude, prefix: Default::default(), random };

        let is_milder = |(node, (assessment, ..)): (u64, &(GpuAssessment, LoadReport, u64))| {
            assessment.band < Band::Critical && !exclude.contains(&ReplicaId(node))
        };
        let another = (1..).zip(&fleet).any(is_milder);
        let picked = pick(&table, &model("m"), None, &context, |_| InFlight::default()).unwrap();
        let node = usize::try_from(picked.candidate.node.0).unwrap();
        prop_assert_eq!(fleet[node - 1].0.band == Band::Critical, !another);
        prop_assert_eq!(pick(&table, &model("m"), None, &context, |_| InFlight::default()), Ok(picked));
    }
}

#[test]
fn the_slowest_rank_of_a_group_sets_its_speed_and_only_its_head_gets_requests() {
    let state = crate::groups::with_groups(4, 2);
    let routed = |follower: GpuAssessment, state: &ClusterState| {
        let mut reports = on_gpus(&crate::groups::with_groups(4, 2), &[COOL, follower, COOL, COOL]);
        for node in 1..=4 {
            let shard = &mut report_of(&mut reports, node).replicas[0];
            shard.fence.replica = ReplicaId(node.div_ceil(2));
            shard.rank = Some(RankReport { rank: (node as u32 + 1) % 2, ranks: 2, ..Default::default() });
        }

        let table = table(state, &reports);
        table.candidates().map(|candidate| (candidate.node.0, candidate.expected)).collect::<Vec<_>>()
    };

    let [(1, slow), (3, fast)] = routed(GpuAssessment { speed: Permille(500), ..COOL }, &state)[..] else {
        panic!("two heads")
    };

    assert!(slow > fast * 3 / 2, "{slow:?} and {fast:?}");
    assert_eq!(routed(GpuAssessment { scheduling: SchedulingState::Quarantined, ..COOL }, &state).len(), 1);
    assert_eq!(
        routed(COOL, &ClusterState::default()).len(),
        2,
        "a gateway that knows the groups only from reports"
    );
}
