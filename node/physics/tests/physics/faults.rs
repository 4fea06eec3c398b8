//! Tests of fault injection: each fault has its effect, which ends when the fault is cleared.

use helixflow_base::{ClockReasons, FaultEvent, SensorValue};
use helixflow_physics::{GpuFault, H100_SXM, MI300X, SensorReadError, ThermalModel, Work};

use crate::loads::{SETTLED, gpu, run};

const BUSY: Work = Work { busy: 1.0, memory_bound: 0.6 };

fn core(gpu: &mut ThermalModel) -> i32 {
    gpu.reading().ok().and_then(|reading| reading.core.live()).map_or(i32::MIN, |core| core.0)
}

#[test]
fn a_gpu_off_the_bus_fails_every_reading_and_does_no_work() {
    let mut gpu = gpu(H100_SXM, 25.0);
    gpu.inject_fault(GpuFault::OffTheBus);
    let totals = gpu.step(1.0, BUSY);
    assert_eq!((gpu.reading(), gpu.speed(), totals.work), (Err(SensorReadError::OffTheBus), 0.0, 0.0));
    gpu.clear_fault(GpuFault::OffTheBus);
    assert!(gpu.reading().is_ok() && gpu.step(1.0, BUSY).work > 0.9);
}

#[test]
fn a_blocked_call_leaves_the_gpu_working() {
    let mut gpu = gpu(H100_SXM, 25.0);
    gpu.inject_fault(GpuFault::BlockedCall);
    assert!(gpu.step(1.0, BUSY).work > 0.9);
    assert_eq!(gpu.reading(), Err(SensorReadError::Blocked));
    gpu.clear_fault(GpuFault::BlockedCall);
    assert!(gpu.reading().is_ok());
}

#[test]
fn an_ecc_storm_counts_errors_and_reports_each_event_once() {
    let mut gpu = gpu(H100_SXM, 25.0);
    gpu.inject_fault(GpuFault::EccStorm);
    run(&mut gpu, 25, BUSY);

    let reading = gpu.reading().unwrap();
    let ecc = reading.ecc.live().unwrap();
    assert_eq!((ecc.corrected, ecc.uncorrected), (50_000, 2));
    assert_eq!(reading.faults, [94, 63].map(|code| FaultEvent { code, count: 2 }));
    assert!(reading.remapping.live().unwrap().pending);
    assert_eq!(gpu.reading().unwrap().faults, []);

    gpu.clear_fault(GpuFault::EccStorm);
    run(&mut gpu, 25, BUSY);
    assert_eq!(gpu.reading().unwrap().ecc, reading.ecc);
}

#[test]
fn a_stuck_sensor_keeps_its_value_while_the_temperature_changes() {
    let mut gpu = gpu(H100_SXM, 25.0);
    let before = gpu.die_temperature();
    gpu.inject_fault(GpuFault::StuckSensor);

    let stuck = core(&mut gpu);
    assert!((stuck - (before * 1000.0) as i32).abs() <= 1_500);

    for _ in 0..120 {
        gpu.step(1.0, BUSY);
        assert_eq!(core(&mut gpu), stuck);
    }

    assert!(gpu.die_temperature() > before + 20.0);
    gpu.clear_fault(GpuFault::StuckSensor);
    assert!((core(&mut gpu) - (gpu.die_temperature() * 1000.0) as i32).abs() <= 1_500);
}

#[test]
fn a_sensor_offset_changes_readings_but_not_the_firmware() {
    let mut gpu = gpu(H100_SXM, 60.0);
    gpu.inject_fault(GpuFault::SensorOffset(-40.0));
    run(&mut gpu, SETTLED, BUSY);
    assert!(core(&mut gpu) < 60_000, "{:?}", gpu.true_state());
    assert!(
        gpu.throttle_reasons().contains_any(ClockReasons::SOFTWARE_THERMAL) && gpu.die_temperature() < 89.0,
        "{:?}",
        gpu.true_state()
    );
}

#[test]
fn a_failed_fan_and_a_hot_inlet_heat_the_gpu() {
    let settle = |fault: Option<GpuFault>| {
        let mut gpu = gpu(H100_SXM, 25.0);
        fault.into_iter().for_each(|fault| gpu.inject_fault(fault));
        run(&mut gpu, SETTLED, Work { busy: 0.3, memory_bound: 0.6 });
        gpu.die_temperature()
    };

    let healthy = settle(None);
    assert!(
        settle(Some(GpuFault::FailedFan)) > healthy + 10.0
            && settle(Some(GpuFault::HotInlet)) > healthy + 5.0
    );
}

#[test]
fn hot_memory_throttles_a_gpu_whose_die_is_cool() {
    for product in [H100_SXM, MI300X] {
        let mut gpu = gpu(product, 30.0);
        gpu.inject_fault(GpuFault::HotMemory);
        run(&mut gpu, SETTLED, Work { busy: 1.0, memory_bound: 0.9 });

        let truth = gpu.true_state();
        assert!(truth.die < product.limits.operating - 10.0, "{truth:?}");
        assert!(gpu.throttle_reasons().contains_any(ClockReasons::SOFTWARE_THERMAL), "{truth:?}");
        assert!((truth.memory - product.limits.memory).abs() < 3.0, "{truth:?}");
        assert!(matches!(gpu.reading().unwrap().memory, SensorValue::Live(memory) if memory.0 > 90_000));
    }
}

#[test]
fn faults_are_parsed_from_their_names() {
    let all = "bus ecc stuck lying:-20 blocked inlet fan memory brake";
    let mut gpu = gpu(H100_SXM, 25.0);
    for name in all.split(' ') {
        let fault: GpuFault = name.parse().unwrap();
        assert_eq!(fault.to_string(), name);
        gpu.inject_fault(fault);
    }

    let names: Vec<String> = gpu.faults().iter().map(ToString::to_string).collect();
    assert_eq!(names.join(" "), all);

    gpu.faults().into_iter().for_each(|fault| gpu.clear_fault(fault));
    assert_eq!(gpu.faults(), []);

    for bad in ["fans", "lying", "lying:", "lying:x", "lying:1e9", ""] {
        assert!(
            bad.parse::<GpuFault>().is_err_and(|error| error.to_string().contains("use bus, ecc")),
            "{bad}"
        );
    }
}
