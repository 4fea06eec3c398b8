//! Tests of clock commands, and of other programs that set the clock.

use helixflow_control::{ClockLimitMethod, ClockOrder, DriverState};
use helixflow_model::{ClockControl, MegaHertz, SensorValue};

use crate::plant::{Design, Plant};
use crate::rig::{Rig, SimulatedGpu};

/// Returns a GPU whose clock is limited because it is hot.
fn hot() -> Rig<Plant> {
    let mut rig = Rig::new(Plant::new(Design::DATACENTER, 50.0), ClockControl::Governed);
    let record = rig.run(600.0, |_| 1.0, |_| 50.0);
    let governed = record.outcome.is_some_and(|outcome| outcome.assessment.target_clock.is_some());
    assert!(record.orders > 0 && governed);
    rig
}

#[test]
fn a_gpu_whose_clock_may_not_be_set_gets_no_orders_and_reports_it() {
    let mut rig = Rig::new(Plant::new(Design::DATACENTER, 50.0), ClockControl::MonitorOnly);
    let record = rig.run(600.0, |_| 1.0, |_| 50.0);
    let assessment = record.outcome.unwrap().assessment;
    assert_eq!(
        (record.orders, assessment.control, assessment.target_clock),
        (0, ClockControl::MonitorOnly, None)
    );

    assert!(
        assessment.speed.0 < 950,
        "the firmware holds the clock down, which lowers the expected speed: {assessment:?}"
    );
}

#[test]
fn a_hot_gpu_that_is_only_monitored_records_the_limit_that_it_would_get() {
    let mut rig = Rig::new(Plant::new(Design::DATACENTER, 50.0), ClockControl::MonitorOnly);

    let hot = rig.run(600.0, |_| 1.0, |_| 50.0).outcome.unwrap().assessment;
    assert!(hot.withheld_clock.is_some(), "{hot:?}");

    let cooled = rig.run(1200.0, |_| 0.0, |_| 20.0).outcome.unwrap().assessment;
    assert_eq!(cooled.withheld_clock, None);
}

#[test]
fn a_governed_gpu_withholds_no_limit() {
    let assessment = hot().run(10.0, |_| 1.0, |_| 55.0).outcome.unwrap().assessment;

    assert!(assessment.target_clock.is_some(), "{assessment:?}");
    assert_eq!(assessment.withheld_clock, None);
}

#[test]
fn a_gpu_whose_orders_are_refused_is_only_monitored() {
    let mut rig = hot();
    rig.control.record_refused_order();

    let record = rig.run(60.0, |_| 1.0, |_| 55.0);
    let assessment = record.outcome.unwrap().assessment;
    assert_eq!(
        (record.orders, assessment.control, assessment.target_clock),
        (0, ClockControl::MonitorOnly, None)
    );
}

#[test]
fn a_gpu_that_is_held_by_its_power_limit_is_governed_whatever_its_clock_is() {
    for (by, control) in
        [(ClockLimitMethod::Power, ClockControl::Governed), (ClockLimitMethod::Clock, ClockControl::Foreign)]
    {
        let mut rig = hot();
        rig.control.record_applied_order(by);
        rig.alter_reading = |reading| reading.core_clock = SensorValue::Live(MegaHertz(1980));
        let record = rig.run(60.0, |_| 1.0, |_| 50.0);
        assert_eq!(record.outcome.unwrap().assessment.control, control);
    }
}

#[test]
fn a_limit_that_another_program_removes_is_not_set_again() {
    let mut rig = hot();
    rig.plant.set_clock(ClockOrder::Release);
    let record = rig.run(60.0, |_| 1.0, |_| 50.0);
    assert_eq!(record.outcome.unwrap().assessment.control, ClockControl::Foreign);
    assert_eq!(rig.run(600.0, |_| 1.0, |_| 50.0).orders, 0);
}

#[test]
fn a_limit_that_another_program_sets_on_a_cool_gpu_is_respected() {
    let mut rig = Rig::new(Plant::new(Design::DATACENTER, 22.0), ClockControl::Governed);
    rig.run(60.0, |_| 1.0, |_| 22.0);
    rig.plant.set_clock(ClockOrder::Limit(MegaHertz(1200)));

    let record = rig.run(7200.0, |_| 1.0, |_| 22.0);
    let assessment = record.outcome.unwrap().assessment;
    assert_eq!((record.orders, assessment.control), (0, ClockControl::Foreign));
    assert!(
        (700..800).contains(&assessment.speed.0),
        "the expected speed is that of the foreign clock: {assessment:?}"
    );
}

#[test]
fn evidence_from_before_a_gap_in_the_readings_does_not_count() {
    let mut rig = hot();
    rig.plant.set_clock(ClockOrder::Release);
    rig.run(2.0, |_| 1.0, |_| 50.0);
    rig.now += std::time::Duration::from_secs(10);
    rig.control.update(None, DriverState::Busy, rig.now);

    let assessment = rig.run(2.0, |_| 1.0, |_| 50.0).outcome.unwrap().assessment;
    assert_eq!(assessment.control, ClockControl::Governed);
}

#[test]
fn the_clock_during_a_pending_order_is_not_taken_for_foreign() {
    let mut rig = hot();
    rig.plant.set_clock(ClockOrder::Release);
    for _ in 0..600 {
        rig.control.record_pending_order(rig.now);
        assert_eq!(rig.step(1.0).assessment.control, ClockControl::Governed);
    }
}

#[test]
fn our_own_limits_are_never_taken_for_foreign() {
    for period in [20.0, 90.0, 400.0] {
        let mut rig = Rig::new(Plant::new(Design::DATACENTER, 45.0), ClockControl::Governed);
        let work = |at: f64| if ((at / period) as u64).is_multiple_of(2) { 1.0 } else { 0.1 };
        let record = rig.run(3600.0, work, |_| 45.0);
        assert!(record.orders > 2);
        assert_eq!(record.outcome.unwrap().assessment.control, ClockControl::Governed);
    }
}
