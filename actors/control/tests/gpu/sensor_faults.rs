//! Tests of sensors that fail, freeze or read low, and of faults that the driver reports.

use helixflow_model::{Band, ClockControl, SchedulingState, SensorValue};
use helixflow_physics::{Airflow, GpuFault, H100_SXM, ThermalModel};

use crate::plant::{Design, Plant};
use crate::rig::{Product, Record, Rig};

fn h100(inlet: f64) -> Rig<Product> {
    let gpu = ThermalModel::new(H100_SXM, Airflow { inlet, fans: 1.0 }, 4);
    Rig::new(Product::new(gpu, 0.5), ClockControl::Governed)
}

#[test]
fn a_missing_temperature_makes_the_gpu_hot_and_lowers_its_clock() {
    let mut rig = Rig::new(Plant::new(Design::DATACENTER, 25.0), ClockControl::Governed);
    rig.run(60.0, |_| 1.0, |_| 25.0);
    rig.alter_reading = |reading| reading.core = SensorValue::Missing;

    let outcome = rig.step(1.0);
    assert_eq!((outcome.reading.core, outcome.assessment.band), (SensorValue::Missing, Band::Hot));

    let assessment = rig.run(10.0, |_| 1.0, |_| 25.0).outcome.unwrap().assessment;
    assert!(assessment.target_clock.is_some_and(|clock| clock.0 < 1300), "{assessment:?}");
}

#[test]
fn a_hot_gpu_whose_temperature_is_missing_gets_no_higher_clock() {
    let mut rig = Rig::new(Plant::new(Design::DATACENTER, 70.0), ClockControl::Governed);
    let governed = |record: Record| record.outcome.unwrap().assessment.target_clock.unwrap();
    let before = governed(rig.run(900.0, |_| 1.0, |_| 70.0));
    assert!(before.0 < 900, "the GPU is not hot enough to be below the safe level: {before:?}");

    rig.alter_reading = |reading| reading.core = SensorValue::Missing;
    let after = governed(rig.run(600.0, |_| 1.0, |_| 70.0));
    assert!(after <= before, "{after:?} instead of {before:?}");
}

#[test]
fn a_frozen_sensor_is_detected_by_the_change_of_power() {
    let mut rig = h100(25.0);
    rig.run(300.0, |_| 0.2, |_| 25.0);
    rig.plant.gpu.inject_fault(GpuFault::StuckSensor);
    let outcome = rig.run(120.0, |_| 1.0, |_| 25.0).outcome.unwrap();
    assert!(matches!(outcome.reading.core, SensorValue::Frozen(_)), "{:?}", outcome.reading.core);
    assert_eq!(outcome.assessment.band, Band::Hot);
}

#[test]
fn no_sensor_of_a_healthy_gpu_counts_as_frozen() {
    for period in [7.0, 40.0, 300.0] {
        let mut rig = h100(35.0);
        let work = |at: f64| if ((at / period) as u64).is_multiple_of(2) { 1.0 } else { 0.0 };
        let record = rig.run(3600.0, work, |at| 35.0 + at / 360.0);
        assert!(record.bands.iter().all(|band| *band < Band::Hot), "period {period}");
    }
}

#[test]
fn a_sensor_that_reads_low_is_detected_by_throttling_which_then_ends() {
    let mut rig = h100(52.0);
    rig.plant.gpu.inject_fault(GpuFault::SensorOffset(-8.0));

    let first = rig.run(600.0, |_| 1.0, |_| 52.0);
    let later = rig.run(1800.0, |_| 1.0, |_| 52.0);
    assert!(first.throttled > 0.0, "the GPU was not hot enough to throttle");
    assert!(later.throttled < 0.02 * later.seconds, "{} s throttled", later.throttled);
    assert_eq!(first.halved + later.halved, 0.0);
    assert_eq!(later.outcome.unwrap().assessment.band, Band::Hot);
}

#[test]
fn a_gpu_that_falls_off_the_bus_is_quarantined_within_seconds_and_stays_there() {
    let mut rig = h100(25.0);
    rig.run(60.0, |_| 0.5, |_| 25.0);
    rig.plant.gpu.inject_fault(GpuFault::OffTheBus);
    for seconds in [3.0, 3600.0] {
        let assessment = rig.run(seconds, |_| 0.0, |_| 25.0).outcome.unwrap().assessment;
        assert_eq!(assessment.scheduling, SchedulingState::Quarantined);
    }
}

#[test]
fn many_memory_errors_quarantine_the_gpu() {
    let mut rig = h100(25.0);
    rig.run(60.0, |_| 0.5, |_| 25.0);
    rig.plant.gpu.inject_fault(GpuFault::EccStorm);
    let assessment = rig.run(60.0, |_| 0.5, |_| 25.0).outcome.unwrap().assessment;
    assert_eq!(assessment.scheduling, SchedulingState::Quarantined);
}
