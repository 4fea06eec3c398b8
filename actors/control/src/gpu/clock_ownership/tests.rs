//! Tests of clock ownership detection.

use helixflow_model::{Permille, SensorValue};

use super::*;

const LIMIT: Option<MegaHertz> = Some(MegaHertz(1500));
const NONE: ClockReasons = ClockReasons(0);

fn reading(busy: u16, clock: u32, reasons: ClockReasons) -> GpuReading {
    GpuReading {
        utilization: SensorValue::Live(Permille(busy)),
        core_clock: SensorValue::Live(MegaHertz(clock)),
        reasons: SensorValue::Live(reasons),
        ..GpuReading::default()
    }
}

/// The ownership of a clock to which an order was just sent.
fn ownership() -> ClockOwnership {
    let mut ownership = ClockOwnership::new(ClockControl::Governed);
    ownership.record_order(Duration::ZERO);
    ownership
}

/// Returns who controls the clock after `reading` came ten times a second from `from` for `time`.
fn after(
    ownership: &mut ClockOwnership,
    reading: &GpuReading,
    limit: Option<MegaHertz>,
    from: Duration,
    time: Duration,
) -> ClockControl {
    let mut now = from;
    while now <= from + time {
        ownership.record_reading(reading, limit, now);
        now += Duration::from_millis(100);
    }
    ownership.control
}

#[test]
fn a_clock_above_our_limit_under_work_is_foreign() {
    let above = reading(900, 1980, NONE);
    let mut ownership = ownership();
    assert_eq!(after(&mut ownership, &above, LIMIT, Duration::ZERO, SETTLING_TIME), ClockControl::Governed);
    assert_eq!(after(&mut ownership, &above, LIMIT, SETTLING_TIME, EVIDENCE_TIME), ClockControl::Foreign);
}

#[test]
fn the_clock_of_a_gpu_that_is_held_by_its_power_limit_is_not_compared() {
    let minute = Duration::from_secs(60);
    for foreign in [reading(900, 1980, NONE), reading(900, 1200, ClockReasons::REQUESTED)] {
        let mut ownership = ownership();
        ownership.method = ClockLimitMethod::Power;
        assert_eq!(after(&mut ownership, &foreign, LIMIT, SETTLING_TIME, minute), ClockControl::Governed);

        ownership.method = ClockLimitMethod::Clock;
        assert_eq!(
            after(&mut ownership, &foreign, LIMIT, SETTLING_TIME + minute, EVIDENCE_TIME),
            ClockControl::Foreign
        );
    }

    let mut ownership = ownership();
    ownership.method = ClockLimitMethod::Power;
    let held = reading(900, 1200, ClockReasons::REQUESTED);
    assert_eq!(
        after(&mut ownership, &held, None, SETTLING_TIME, EVIDENCE_TIME),
        ClockControl::Foreign,
        "we have set no limit"
    );
}

#[test]
fn a_clock_limit_without_one_of_ours_is_foreign() {
    let held = reading(900, 1200, ClockReasons::REQUESTED);
    assert_eq!(after(&mut ownership(), &held, None, SETTLING_TIME, EVIDENCE_TIME), ClockControl::Foreign);
}

#[test]
fn a_clock_far_below_our_limit_by_request_alone_is_foreign() {
    let held = reading(900, 1200, ClockReasons::REQUESTED);
    assert_eq!(after(&mut ownership(), &held, LIMIT, SETTLING_TIME, EVIDENCE_TIME), ClockControl::Foreign);

    let capped = reading(900, 1200, ClockReasons::REQUESTED.union(ClockReasons::POWER_CAP));
    assert_eq!(
        after(&mut ownership(), &capped, LIMIT, SETTLING_TIME, EVIDENCE_TIME * 10),
        ClockControl::Governed
    );
}

#[test]
fn an_idle_gpu_a_short_time_or_a_rounded_clock_is_not_foreign() {
    let minute = Duration::from_secs(60);
    for harmless in [reading(0, 1980, NONE), reading(900, 1515, ClockReasons::REQUESTED)] {
        assert_eq!(after(&mut ownership(), &harmless, LIMIT, SETTLING_TIME, minute), ClockControl::Governed);
    }

    let mut ownership = ownership();
    let above = reading(900, 1980, NONE);
    let at_limit = reading(900, 1500, ClockReasons::REQUESTED);
    for n in 0..30 {
        let reading = if n % 2 == 0 { &above } else { &at_limit };
        let from = SETTLING_TIME + Duration::from_secs(2) * n;
        assert_eq!(
            after(&mut ownership, reading, LIMIT, from, Duration::from_secs(1)),
            ClockControl::Governed
        );
    }
}

#[test]
fn evidence_from_before_a_gap_in_the_readings_is_dropped() {
    let above = reading(900, 1980, NONE);
    let mut ownership = ownership();
    let moment = EVIDENCE_TIME / 2;
    after(&mut ownership, &above, LIMIT, SETTLING_TIME, moment);
    assert!(
        ownership.is_disputed(SETTLING_TIME + moment)
            && !ownership.is_disputed(SETTLING_TIME + moment + EVIDENCE_TIME)
    );

    let later = SETTLING_TIME + Duration::from_secs(60);
    assert_eq!(after(&mut ownership, &above, LIMIT, later, moment), ClockControl::Governed);
}

#[test]
fn a_missing_reading_now_and_then_does_not_hide_a_foreign_limit() {
    let above = reading(900, 1980, NONE);
    let mut ownership = ownership();
    let second = Duration::from_secs(1);
    let noticed_at = (0..).map(|n| SETTLING_TIME + second * n).find(|now| {
        ownership.record_reading(&above, LIMIT, *now);
        assert!(ownership.control == ClockControl::Foreign || ownership.is_disputed(*now + second));
        ownership.control == ClockControl::Foreign
    });
    assert_eq!(noticed_at, Some(SETTLING_TIME + EVIDENCE_TIME));
}

#[test]
fn a_clock_that_is_held_down_at_the_start_is_disputed_until_it_is_known_by_whom() {
    let held = reading(900, 1200, ClockReasons::REQUESTED);
    let mut ownership = ownership();
    ownership.record_reading(&held, None, Duration::ZERO);
    assert!(ownership.is_disputed(Duration::ZERO));
    ownership.record_reading(&reading(900, 1980, NONE), None, Duration::ZERO);
    assert!(!ownership.is_disputed(Duration::ZERO));
}

/// The ownership of a clock that another program controls, and when that was noticed.
fn foreign() -> (ClockOwnership, Duration) {
    let mut ownership = ownership();
    let at = SETTLING_TIME + EVIDENCE_TIME;
    after(&mut ownership, &reading(900, 1980, NONE), LIMIT, SETTLING_TIME, EVIDENCE_TIME);
    assert_eq!(ownership.control, ClockControl::Foreign);
    (ownership, at)
}

#[test]
fn an_order_is_tried_again_after_an_hour_and_then_after_two() {
    let (mut ownership, at) = foreign();
    let free = reading(900, 1980, NONE);
    ownership.record_reading(&free, None, at + RETRY.first - Duration::from_secs(1));
    assert_eq!(ownership.control, ClockControl::Foreign);

    let again = at + RETRY.first;
    ownership.record_reading(&free, None, again);
    assert_eq!(ownership.control, ClockControl::Governed);

    ownership.record_order(again);
    assert_eq!(
        after(&mut ownership, &free, LIMIT, again + SETTLING_TIME, EVIDENCE_TIME),
        ClockControl::Foreign
    );

    ownership.record_reading(&free, None, again + RETRY.first + RETRY.first / 2);
    assert_eq!(ownership.control, ClockControl::Foreign);
}

#[test]
fn a_foreign_limit_is_respected_as_long_as_it_is_visible() {
    let (mut ownership, at) = foreign();
    let held = reading(900, 1200, ClockReasons::REQUESTED);
    for hour in 1..100 {
        ownership.record_reading(&held, None, at + RETRY.first * hour);
        assert_eq!(ownership.control, ClockControl::Foreign);
    }
}
