//! Tests of the recorded thermal state: which changes are proposed, and how they are applied.

use std::{collections::BTreeMap, time::Duration};

use crate::support::{any_heat, apply, cluster, region, register, set_heat};
use helixflow_model::{
    Band, ClockControl, DeviceKind, Epoch, GpuAssessment, GpuId, GpuInfo, GpuLimits, GpuReading, GpuReport,
    NodeId, NodeReport, Permille, SchedulingState,
};
use helixflow_policy::{
    check::check,
    heat::{changes, heat_of},
    state::{ClusterState, Command, CommandOutcome, CommandRefusal, Heat, MAX_HEAT_CHANGES, Resource},
};
use proptest::prelude::*;

fn gpu(Heat { scheduling, band }: Heat) -> GpuReport {
    GpuReport {
        info: GpuInfo {
            gpu: GpuId::new("simulated-0").unwrap(),
            name: "a GPU".to_owned(),
            kind: DeviceKind::Simulated,
            limits: GpuLimits::default(),
        },
        reading: GpuReading::default(),
        age: Duration::ZERO,
        assessment: GpuAssessment {
            band,
            scheduling,
            control: ClockControl::Governed,
            target_clock: None,
            withheld_clock: None,
            forecast: None,
            headroom: None,
            speed: Permille(1000),
            weight: Permille(1000),
            is_occupied: false,
            finding: None,
        },
    }
}

pub(crate) fn report(node: u64, gpus: &[Heat]) -> NodeReport {
    NodeReport {
        advertise: "h:1".to_owned(),
        gpus: gpus.iter().map(|heat| gpu(*heat)).collect(),
        ..NodeReport::fixture(NodeId(node), region("a"))
    }
}

const fn heat(scheduling: SchedulingState, band: Band) -> Heat {
    Heat { scheduling, band }
}

/// A cluster with a coordinator and this number of nodes.
fn cluster_of(nodes: usize) -> ClusterState {
    let mut state = cluster(&vec![("a", 1); nodes]);
    register(&mut state, 1, "a");
    state
}

fn recorded(command: Option<Command>) -> BTreeMap<NodeId, Heat> {
    match command {
        Some(Command::RecordHeat { changes }) => changes,
        None => BTreeMap::new(),
        Some(other) => panic!("{other:?} records no heat"),
    }
}

#[test]
fn a_nodes_heat_is_that_of_the_gpu_which_gets_the_next_shard() {
    let hot = heat(SchedulingState::Active, Band::Hot);
    let draining = heat(SchedulingState::Draining, Band::Cool);
    let warm = heat(SchedulingState::Active, Band::Warm);
    assert_eq!(heat_of(&report(1, &[hot, draining, warm])), Some(warm));
    assert_eq!(heat_of(&report(1, &[draining, hot])), Some(hot));
    assert_eq!(heat_of(&report(1, &[])), None);
}

#[test]
fn only_differences_from_the_state_are_proposed() {
    let mut state = cluster_of(3);
    let cool = heat(SchedulingState::Active, Band::Cool);
    let reports =
        [report(1, &[cool]), report(2, &[heat(SchedulingState::Draining, Band::Hot)]), report(9, &[cool])];
    let command = changes(&state, &reports);
    assert_eq!(recorded(command.clone()), [(NodeId(2), heat(SchedulingState::Draining, Band::Hot))].into());
    assert_eq!(apply(&mut state, command.unwrap()), CommandOutcome::Applied);
    assert_eq!(changes(&state, &reports), None);
    assert_eq!(state.nodes()[&NodeId(2)].heat.since, state.epoch());
}

#[test]
fn the_worst_changes_go_first_if_a_record_has_no_room_for_all() {
    let nodes = MAX_HEAT_CHANGES + 2;
    let mut state = cluster_of(nodes);
    let mut reports: Vec<_> =
        (1..=nodes as u64).map(|n| report(n, &[heat(SchedulingState::Active, Band::Warm)])).collect();
    reports[nodes - 1] = report(nodes as u64, &[heat(SchedulingState::Quarantined, Band::Cool)]);

    let first = changes(&state, &reports);
    assert_eq!(recorded(first.clone()).len(), MAX_HEAT_CHANGES);
    assert!(recorded(first.clone()).contains_key(&NodeId(nodes as u64)));

    apply(&mut state, first.unwrap());
    assert_eq!(recorded(changes(&state, &reports)).len(), 2);

    let all = (1..=nodes as u64).map(|n| (NodeId(n), Heat::default())).collect();
    let limit = MAX_HEAT_CHANGES as u64;
    assert_eq!(
        apply(&mut state, Command::RecordHeat { changes: all }),
        CommandOutcome::Refused {
            reason: CommandRefusal::TooMany { resource: Resource::HeatChanges, limit }
        }
    );
}

#[test]
fn a_heat_record_makes_no_plan_stale_and_skips_unknown_nodes() {
    let mut state = cluster_of(1);
    let based_on = state.changed();
    assert_eq!(set_heat(&mut state, 1, SchedulingState::Draining, Band::Warm), CommandOutcome::Applied);
    assert_eq!(set_heat(&mut state, 1, SchedulingState::Draining, Band::Warm), CommandOutcome::Unchanged);
    assert_eq!(set_heat(&mut state, 7, SchedulingState::Draining, Band::Warm), CommandOutcome::Unchanged);
    assert_eq!(state.changed(), based_on);
    assert_eq!(check(&state), []);
}

#[test]
fn heat_has_the_index_of_its_last_change() {
    let mut state = cluster_of(2);
    assert_eq!(state.nodes()[&NodeId(1)].heat.since, Epoch(0));

    set_heat(&mut state, 1, SchedulingState::Active, Band::Warm);
    let since = state.epoch();
    set_heat(&mut state, 2, SchedulingState::Active, Band::Warm);
    set_heat(&mut state, 1, SchedulingState::Active, Band::Warm);
    assert_eq!(state.nodes()[&NodeId(1)].heat.since, since);
}

proptest! {
    #[test]
    fn the_state_reaches_the_reported_heat_and_then_nothing_more_is_proposed(heats in prop::collection::vec(prop::collection::vec(any_heat(), 0..3), 1..20)) {
        let mut state = cluster_of(heats.len());
        let reports: Vec<_> = (1..).zip(&heats).map(|(node, gpus)| report(node, gpus)).collect();
        while let Some(command) = changes(&state, &reports) {
            prop_assert_eq!(apply(&mut state, command), CommandOutcome::Applied);
            prop_assert_eq!(check(&state), []);
        }

        for report in &reports {
            prop_assert_eq!(heat_of(report).unwrap_or_default(), state.nodes()[&report.node].heat.heat);
        }
    }
}
