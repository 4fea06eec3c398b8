//! Tests of the mapping from GPU faults to scheduling states.

use helixflow_model::{FaultEvent, RowRemapping, SensorValue};

use super::*;

/// The state that is required after these readings, a second apart.
fn after(readings: impl IntoIterator<Item = GpuReading>) -> SchedulingState {
    let mut faults = Faults::default();
    let mut required = SchedulingState::Active;
    for (reading, now) in readings.into_iter().zip((0..).map(Duration::from_secs)) {
        faults.record(&reading, now);
        required = faults.required_state(now);
    }

    required
}

fn event(code: u32) -> GpuReading {
    GpuReading { faults: vec![FaultEvent { code, count: 1 }], ..GpuReading::default() }
}

fn ecc(corrected: u64, uncorrected: u64) -> GpuReading {
    GpuReading { ecc: SensorValue::Live(EccErrors { corrected, uncorrected }), ..GpuReading::default() }
}

fn remapping(pending: bool, failed: bool) -> GpuReading {
    let remapping = RowRemapping { pending, failed, ..RowRemapping::default() };
    GpuReading { remapping: SensorValue::Live(remapping), ..GpuReading::default() }
}

fn recovery(recovery: RecoveryAction) -> GpuReading {
    GpuReading { recovery, ..GpuReading::default() }
}

#[test]
fn each_fault_event_leads_to_its_scheduling_state() {
    assert_eq!(after([event(13)]), SchedulingState::Active);
    assert_eq!(after([event(63)]), SchedulingState::Active);
    assert_eq!(after([event(92)]), SchedulingState::Draining);
    assert_eq!(after([event(58)]), SchedulingState::Quarantined);
    assert_eq!(after([event(79)]), SchedulingState::Quarantined);
}

#[test]
fn an_unknown_event_alone_has_no_effect_and_a_series_drains() {
    assert_eq!(after([event(4711)]), SchedulingState::Active);
    assert_eq!(after((0..6).map(|_| event(4711))), SchedulingState::Draining);
}

#[test]
fn errors_from_before_the_start_do_not_count_and_new_ones_quarantine() {
    assert_eq!(after([ecc(5_000, 7), ecc(5_000, 7)]), SchedulingState::Active);
    assert_eq!(after([ecc(0, 7), ecc(0, 8)]), SchedulingState::Quarantined);
}

#[test]
fn a_counter_that_was_reset_is_no_error() {
    assert_eq!(after([ecc(5_000, 7), ecc(0, 0), ecc(1, 0)]), SchedulingState::Active);
}

#[test]
fn many_corrected_errors_drain_and_a_few_do_not() {
    assert_eq!(after((0..60).map(|n| ecc(n, 0))), SchedulingState::Active);
    assert_eq!(after((0..60).map(|n| ecc(n * 10, 0))), SchedulingState::Draining);
}

#[test]
fn a_pending_row_remapping_has_no_effect_and_a_failed_one_quarantines() {
    assert_eq!(after([remapping(true, false)]), SchedulingState::Active);
    assert_eq!(after([remapping(false, true)]), SchedulingState::Quarantined);
}

#[test]
fn a_recovery_action_counts_for_as_long_as_the_driver_asks_for_it() {
    let drain = recovery(RecoveryAction::Drain);
    let reset = recovery(RecoveryAction::Reset);
    assert_eq!(after([drain.clone()]), SchedulingState::Draining);
    assert_eq!(after([drain, reset.clone()]), SchedulingState::Quarantined);
    assert_eq!(after([event(154), reset, recovery(RecoveryAction::None)]), SchedulingState::Active);
}

#[test]
fn a_gpu_with_many_pcie_replays_gets_no_new_shards() {
    let link = |replays| GpuReading {
        pcie: SensorValue::Live(PcieLink { generation: 5, width: 16, replays }),
        ..GpuReading::default()
    };
    assert_eq!(after([link(1000), link(1010)]), SchedulingState::Active);
    assert_eq!(after([link(1000), link(1100)]), SchedulingState::Cordoned);
}

#[test]
fn a_fault_that_needs_a_reset_is_never_forgotten() {
    let mut faults = Faults::default();
    faults.record(&event(79), Duration::ZERO);
    assert_eq!(faults.required_state(Duration::MAX), SchedulingState::Quarantined);
}
