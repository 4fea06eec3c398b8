//! Tests of the comparison with other GPUs: slow clocks, lost NVLinks and narrow PCIe links.

use helixflow_control::GpuPeers;
use helixflow_model::SchedulingState::{Active, Draining};
use helixflow_model::{
    ClockReasons, GpuCauseKind, GpuReading, HardwareHealth, MegaHertz, PcieLink, SensorValue,
};

use crate::h100::{H100, decoding, idle, in_replica_with, verdict};

const BRAKE: ClockReasons = ClockReasons::POWER_BRAKE.union(ClockReasons::HARDWARE_SLOWDOWN);

fn at_clock(megahertz: u32, reasons: ClockReasons) -> GpuReading {
    GpuReading {
        core_clock: SensorValue::Live(MegaHertz(megahertz)),
        reasons: SensorValue::Live(reasons),
        ..decoding()
    }
}

fn with_nvlinks(count: u8) -> GpuReading {
    GpuReading { hardware: HardwareHealth { nvlinks: Some(count), ..decoding().hardware }, ..decoding() }
}

fn with_lanes(width: u8, reading: GpuReading) -> GpuReading {
    GpuReading { pcie: SensorValue::Live(PcieLink { generation: 5, width, replays: 0 }), ..reading }
}

#[test]
fn a_gpu_that_holds_its_replica_back_is_drained_with_the_reason() {
    let stuck = H100::new().run(&at_clock(120, ClockReasons::SOFTWARE_THERMAL), 30);
    assert_eq!(stuck.scheduling, Draining);
    assert_eq!(
        stuck.finding.unwrap().to_string(),
        "it runs at 120 MHz, while the other GPUs run at 1980 MHz"
    );

    assert_eq!(
        verdict(H100::new().run(&at_clock(495, BRAKE), 30)),
        (Draining, Some(GpuCauseKind::PowerBrake))
    );
}

#[test]
fn the_drain_of_a_slow_gpu_outlasts_the_start_of_a_replacement() {
    let mut gpu = H100::new();
    gpu.run(&at_clock(120, ClockReasons::REQUESTED), 30);

    // Its replica gets no more requests, and its node is upgraded meanwhile.
    gpu.peers = in_replica_with(&idle());
    gpu.run(&idle(), 600);
    assert_eq!(verdict(gpu.restarted().run(&idle(), 3600)), (Draining, Some(GpuCauseKind::SlowClock)));
}

#[test]
fn a_slow_gpu_returns_when_it_works_at_a_normal_clock() {
    let mut gpu = H100::new();
    gpu.run(&at_clock(120, ClockReasons::REQUESTED), 30);

    gpu.peers = in_replica_with(&idle());
    assert_eq!(verdict(gpu.run(&decoding(), 160)), (Active, None));
}

#[test]
fn a_clock_that_is_only_somewhat_lower_or_low_for_a_moment_is_no_fault() {
    assert_eq!(verdict(H100::new().run(&at_clock(1400, ClockReasons::POWER_CAP), 600)), (Active, None));
    assert_eq!(verdict(H100::new().run(&idle(), 600)), (Active, None));

    let mut gpu = H100::new();
    for _ in 0..10 {
        assert_eq!(verdict(gpu.run(&at_clock(345, ClockReasons::POWER_CAP), 20)), (Active, None));
        gpu.run(&decoding(), 10);
    }
}

#[test]
fn a_clock_that_the_power_budget_holds_down_is_no_fault() {
    let mut gpu = H100::new();
    gpu.input.power_ceiling_ppm = Some(400_000);
    assert_eq!(verdict(gpu.run(&at_clock(780, ClockReasons::REQUESTED), 600)), (Active, None));
}

#[test]
fn a_power_budget_excuses_no_slow_clock_of_a_monitored_gpu() {
    let mut gpu = H100::new();
    gpu.control.record_refused_order();
    gpu.input.power_ceiling_ppm = Some(400_000);

    let assessment = gpu.run(&at_clock(780, ClockReasons::REQUESTED), 600);
    assert_eq!(verdict(assessment), (Draining, Some(GpuCauseKind::SlowClock)));
}

#[test]
fn gpus_of_other_replicas_convict_only_one_that_firmware_holds_down() {
    for (reasons, expected) in [(ClockReasons::POWER_CAP, Active), (ClockReasons::SOFTWARE_THERMAL, Draining)]
    {
        let mut gpu = H100::new();
        gpu.peers = GpuPeers::of(&[], &[&decoding(); 7]);
        assert_eq!(gpu.run(&at_clock(900, reasons), 60).scheduling, expected, "{reasons:?}");
    }
}

#[test]
fn lost_nvlinks_drain_a_gpu_until_they_are_back() {
    let mut gpu = H100::new();
    let assessment = gpu.run(&with_nvlinks(17), 20);
    assert_eq!(assessment.scheduling, Draining);
    assert_eq!(assessment.finding.unwrap().to_string(), "it has 17 of 18 NVLinks");

    assert_eq!(verdict(gpu.run(&decoding(), 160)), (Active, None));
}

#[test]
fn nvlinks_that_all_gpus_lose_together_are_missed_too() {
    let mut gpu = H100::new();
    gpu.run(&decoding(), 10);

    gpu.peers = in_replica_with(&with_nvlinks(13));
    assert_eq!(verdict(gpu.run(&with_nvlinks(13), 20)), (Draining, Some(GpuCauseKind::NvLinksDown)));
}

#[test]
fn a_gpu_without_a_bridge_is_no_fault_beside_some_that_have_one() {
    let bridged = with_nvlinks(12);
    let alone = with_nvlinks(0);

    for others in [vec![&bridged; 2], [vec![&bridged; 4], vec![&alone; 3]].concat()] {
        let mut gpu = H100::new();
        gpu.peers = GpuPeers::of(&others, &others);
        assert_eq!(verdict(gpu.run(&alone, 60)), (Active, None));
    }
}

#[test]
fn a_narrow_pcie_link_of_a_busy_gpu_is_reported_and_a_very_narrow_one_drains() {
    assert_eq!(verdict(H100::new().run(&with_lanes(1, idle()), 60)), (Active, None));
    assert_eq!(
        verdict(H100::new().run(&with_lanes(8, decoding()), 20)),
        (Active, Some(GpuCauseKind::NarrowPcie))
    );
    assert_eq!(
        verdict(H100::new().run(&with_lanes(1, decoding()), 20)),
        (Draining, Some(GpuCauseKind::NarrowPcie))
    );
}
