//! Tests of the cause that a GPU's state keeps: through restarts of the node, resets and rechecks.

use std::time::Duration;

use helixflow_control::{GpuInput, GpuRecording, RecordedStep};
use helixflow_model::SchedulingState::{Active, Draining, Probation, Quarantined};
use helixflow_model::{FaultEvent, GpuCauseKind, GpuReading, RecoveryAction, UnixMillis};

use crate::h100::{H100, STARTED, decoding, degrees, verdict};

fn with_xid(code: u32) -> GpuReading {
    GpuReading { faults: vec![FaultEvent { code, count: 1 }], ..decoding() }
}

fn demanding_reset() -> GpuReading {
    GpuReading { recovery: RecoveryAction::Reset, ..decoding() }
}

#[test]
fn a_quarantine_keeps_its_cause_and_its_time_through_a_restart_of_the_node() {
    let mut gpu = H100::new();
    gpu.run(&decoding(), 7);
    gpu.run(&with_xid(95), 1);
    gpu.run(&decoding(), 100);

    let assessment = gpu.restarted().run(&decoding(), 3600);
    let finding = assessment.finding.unwrap();
    assert_eq!(assessment.scheduling, Quarantined);
    assert_eq!(finding.to_string(), "the driver has reported Xid 95 (uncontained memory error)");
    assert_eq!(finding.since, UnixMillis(STARTED.0 + 7000));
}

#[test]
fn a_gpu_that_was_reset_while_its_node_was_stopped_serves_at_once() {
    let mut gpu = H100::new();
    gpu.run(&with_xid(119), 1);
    assert_eq!(verdict(gpu.run(&demanding_reset(), 2)), (Quarantined, Some(GpuCauseKind::Xid)));

    assert_eq!(verdict(gpu.restarted().run(&decoding(), 1)), (Active, None));
}

#[test]
fn a_gpu_keeps_the_ended_cause_until_it_is_back() {
    let mut gpu = H100::new();
    gpu.run(&demanding_reset(), 1);

    let on_probation = gpu.run(&decoding(), 70);
    assert_eq!(on_probation.scheduling, Probation);
    assert_eq!(
        on_probation.finding.unwrap().to_string(),
        "it recovers from an ended fault (the driver demands a reset)"
    );
    assert_eq!(verdict(gpu.run(&decoding(), 300)), (Active, None));
}

#[test]
fn a_recheck_returns_a_gpu_unless_the_driver_still_reports_the_fault() {
    let mut gpu = H100::new();
    gpu.run(&with_xid(119), 1);
    assert_eq!(verdict(gpu.recheck(&demanding_reset())), (Quarantined, Some(GpuCauseKind::Xid)));

    let mut gpu = H100::new();
    gpu.run(&with_xid(119), 1);
    assert_eq!(verdict(gpu.recheck(&decoding())), (Active, None));
    assert_eq!(gpu.control.holds(), []);
}

#[test]
fn a_harmless_xid_is_reported_for_an_hour() {
    let mut gpu = H100::new();
    gpu.run(&with_xid(145), 1);

    assert_eq!(verdict(gpu.run(&decoding(), 3500)), (Active, Some(GpuCauseKind::HarmlessXid)));
    assert_eq!(verdict(gpu.run(&decoding(), 200)), (Active, None));
}

#[test]
fn heat_drains_a_gpu_only_until_its_readings_recover() {
    let mut gpu = H100::new();
    let overheated = GpuReading { core: degrees(91), margin: degrees(-4), ..decoding() };

    let assessment = gpu.run(&overheated, 600);
    assert_eq!(verdict(assessment), (Draining, Some(GpuCauseKind::Overheated)));
    assert_eq!(assessment.finding.unwrap().since, STARTED);
    assert_eq!(verdict(gpu.run(&decoding(), 300)), (Active, None));
}

#[test]
fn a_recording_has_the_last_ten_minutes_in_pages() {
    let assessment = H100::new().run(&decoding(), 1);
    let mut recording = GpuRecording::default();
    for second in 0..=1000 {
        let input = GpuInput { now: Duration::from_secs(second), ..GpuInput::default() };
        recording.push(RecordedStep { input, assessment });
    }

    let mut seconds = Vec::new();
    let mut next = Some(0);
    while let Some(start) = next {
        let page = recording.page(start, 250);
        seconds.extend(page.0.iter().map(|step| step.input.now.as_secs()));
        next = page.1;
    }

    assert_eq!(seconds, Vec::from_iter(400..=1000));
}
