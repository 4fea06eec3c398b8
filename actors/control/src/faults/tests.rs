//! Tests of the mapping from GPU faults to scheduling states.

use helixflow_model::{FaultEvent, HardwareHealth, RowRemapping, SchedulingState};

use super::*;

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;

/// The state that is required after these readings, each at its second.
fn after_timed(readings: impl IntoIterator<Item = (u64, GpuReading)>) -> SchedulingState {
    let mut faults = Faults::default();
    for (second, reading) in readings {
        faults.record(&reading, UnixMillis(second * 1000));
    }

    faults.holds.worst().map_or(Active, |hold| hold.state)
}

/// The state that is required after these readings, a second apart.
fn after(readings: impl IntoIterator<Item = GpuReading>) -> SchedulingState {
    after_timed((0..).zip(readings))
}

fn healthy() -> GpuReading {
    GpuReading::default()
}

fn event(code: u32) -> GpuReading {
    GpuReading { faults: vec![FaultEvent { code, count: 1 }], ..healthy() }
}

fn ecc(corrected: u64, uncorrected: u64) -> GpuReading {
    GpuReading { ecc: SensorValue::Live(EccErrors { corrected, uncorrected }), ..healthy() }
}

fn contained(uncorrected: u64) -> GpuReading {
    GpuReading {
        hardware: HardwareHealth { contains_errors: true, ..Default::default() },
        ..ecc(0, uncorrected)
    }
}

fn remapping(pending: bool, failed: bool) -> GpuReading {
    let remapping = RowRemapping { pending, failed, ..RowRemapping::default() };
    GpuReading { remapping: SensorValue::Live(remapping), ..healthy() }
}

fn recovery(recovery: RecoveryAction) -> GpuReading {
    GpuReading { recovery, ..healthy() }
}

#[test]
fn each_fault_event_leads_to_its_scheduling_state() {
    for (code, expected) in
        [(13, Active), (63, Active), (94, Active), (136, Draining), (58, Quarantined), (79, Quarantined)]
    {
        assert_eq!(after([event(code)]), expected, "Xid {code}");
    }
}

#[test]
fn a_harmless_or_unknown_event_drains_only_as_a_series() {
    for code in [92, 145, 157, 4711] {
        assert_eq!(after([event(code)]), Active, "Xid {code}");
        assert_eq!(after_timed((0..6).map(|minute| (minute * MINUTE, event(code)))), Draining, "Xid {code}");
    }
}

#[test]
fn the_events_of_one_incident_count_once() {
    for code in [94, 145] {
        assert_eq!(after(vec![event(code); 8]), Active, "Xid {code}");
    }

    assert_eq!(after([contained(0), event(94), contained(1), contained(2)]), Active);
}

#[test]
fn only_a_second_contained_error_within_a_day_drains() {
    assert_eq!(after_timed([(0, event(94)), (25 * HOUR, event(94))]), Active);
    assert_eq!(after_timed([(0, event(94)), (23 * HOUR, event(94))]), Draining);
    assert_eq!(after_timed([(0, contained(0)), (1, contained(1)), (HOUR, contained(2))]), Draining);
}

#[test]
fn errors_from_before_the_start_do_not_count_and_new_ones_quarantine() {
    assert_eq!(after([ecc(5_000, 7), ecc(5_000, 7)]), Active);
    assert_eq!(after([ecc(0, 7), ecc(0, 8)]), Quarantined);
}

#[test]
fn a_counter_that_was_reset_is_no_error() {
    assert_eq!(after([ecc(5_000, 7), ecc(0, 0), ecc(1, 0)]), Active);
}

#[test]
fn many_corrected_errors_drain_and_a_few_do_not() {
    assert_eq!(after((0..60).map(|n| ecc(n, 0))), Active);
    assert_eq!(after((0..60).map(|n| ecc(n * 10, 0))), Draining);
}

#[test]
fn a_pending_row_remapping_has_no_effect_and_a_failed_one_quarantines() {
    assert_eq!(after([remapping(true, false)]), Active);
    assert_eq!(after([remapping(false, true)]), Quarantined);
}

#[test]
fn a_recovery_action_counts_for_as_long_as_the_driver_asks_for_it() {
    let drain = recovery(RecoveryAction::Drain);
    let reset = recovery(RecoveryAction::Reset);
    assert_eq!(after([drain.clone()]), Draining);
    assert_eq!(after([event(145), drain, reset.clone()]), Quarantined);
    assert_eq!(after([event(154), reset, healthy()]), Active);
}

#[test]
fn a_gpu_with_many_pcie_replays_gets_no_new_shards() {
    let link = |replays| GpuReading {
        pcie: SensorValue::Live(PcieLink { generation: 5, width: 16, replays }),
        ..healthy()
    };
    assert_eq!(after([link(1000), link(1010)]), Active);
    assert_eq!(after([link(1000), link(1100)]), Cordoned);
}

#[test]
fn time_does_not_end_a_fault_that_needs_a_reset() {
    assert_eq!(after_timed([(0, event(79)), (1000 * HOUR, healthy())]), Quarantined);
    assert_eq!(after_timed([(0, event(156)), (1000 * HOUR, healthy())]), Draining);
    assert_eq!(after_timed([(0, event(58)), (1, event(79)), (HOUR, healthy())]), Quarantined);
}

#[test]
fn a_fault_that_needs_a_reset_ends_when_the_driver_shows_one() {
    assert_eq!(after([event(119), recovery(RecoveryAction::Reset), healthy()]), Active);
    assert_eq!(after([event(95), contained(1), contained(0)]), Active);
    assert_eq!(after([event(48), remapping(true, false), remapping(false, false)]), Active);
}

#[test]
fn a_gpu_that_cannot_be_read_shows_no_reset() {
    let unreadable = GpuReading { core: SensorValue::Missing, ecc: SensorValue::Missing, ..healthy() };
    assert_eq!(after([event(119), recovery(RecoveryAction::Reset), unreadable]), Quarantined);
    assert_eq!(
        after([event(95), contained(1), GpuReading { ecc: SensorValue::Missing, ..healthy() }]),
        Quarantined
    );
}

#[test]
fn each_fault_of_the_hardware_leads_to_its_scheduling_state() {
    let sound = HardwareHealth::default();

    for (hardware, expected) in [
        (HardwareHealth { is_lost: true, ..sound }, Quarantined),
        (HardwareHealth { exceeds_sram_threshold: true, ..sound }, Draining),
        (HardwareHealth { fabric: FabricHealth::Failed, ..sound }, Draining),
        (HardwareHealth { fabric: FabricHealth::Degraded, ..sound }, Active),
    ] {
        let faulty = GpuReading { hardware, ..healthy() };
        assert_eq!(after([faulty.clone()]), expected, "{hardware:?}");
        assert_eq!(after([faulty, healthy()]), Active, "after the end of {hardware:?}");
    }
}

#[test]
fn only_a_power_brake_that_lasts_drains() {
    let with = |reasons| GpuReading { reasons: SensorValue::Live(reasons), ..healthy() };
    let braked = |seconds| vec![with(ClockReasons::POWER_BRAKE); seconds];
    let released = vec![with(ClockReasons(0))];

    assert_eq!(after([braked(15), released.clone(), braked(15)].concat()), Active);
    assert_eq!(after(braked(25)), Draining);
    assert_eq!(after([braked(25), released].concat()), Active);
}
