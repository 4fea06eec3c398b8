//! Tests of sensor health: unsupported, missing and frozen sensors are distinguished.

use helixflow_model::{MilliWatts, Permille};
use proptest::prelude::*;

use super::*;

const LIMITS: GpuLimits = GpuLimits {
    operating: None,
    slowdown: None,
    shutdown: None,
    memory: None,
    min_power: None,
    max_power: Some(MilliWatts(700_000)),
    min_clock: None,
    max_clock: None,
};

fn reading(core: i32, watts: u32) -> GpuReading {
    GpuReading {
        core: SensorValue::Live(MilliCelsius(core * 1000)),
        power: SensorValue::Live(MilliWatts(watts * 1000)),
        ..GpuReading::default()
    }
}

/// Returns the die's temperature with its health after each of these readings, a second apart.
fn after(readings: impl IntoIterator<Item = GpuReading>) -> Vec<SensorValue<MilliCelsius>> {
    let mut sensors = SensorHealth::new(LIMITS);
    let seconds = (0..).map(Duration::from_secs);
    readings.into_iter().zip(seconds).map(|(reading, now)| sensors.check(reading, now).core).collect()
}

#[test]
fn a_sensor_that_never_worked_is_unsupported() {
    let mut sensors = SensorHealth::new(LIMITS);
    let raw = GpuReading { fan: SensorValue::Missing, ..reading(50, 300) };
    assert_eq!(sensors.check(raw, Duration::ZERO).fan, SensorValue::Unsupported);
}

#[test]
fn a_sensor_that_has_worked_is_missing_whether_the_device_reports_an_error_or_no_support() {
    let mut sensors = SensorHealth::new(LIMITS);
    let raw = GpuReading { fan: SensorValue::Live(Permille(400)), ..reading(50, 300) };
    sensors.check(raw, Duration::ZERO);
    for sensed in [SensorValue::Missing, SensorValue::Unsupported] {
        let raw = GpuReading { fan: sensed, core: SensorValue::Missing, ..reading(50, 300) };
        let checked = sensors.check(raw, Duration::from_secs(1));
        assert_eq!(checked.fan, SensorValue::Missing);
        assert!(checked.is_blind());
    }
}

#[test]
fn a_temperature_that_stays_the_same_while_the_power_changes_is_frozen() {
    let states = after((0..20).map(|_| reading(60, 200)).chain((0..60).map(|_| reading(60, 600))));
    assert!(states[..45].iter().all(|state| !state.is_faulty()));
    assert!(states[60..].iter().all(|state| *state == SensorValue::Frozen(MilliCelsius(60_000))));
}

#[test]
fn a_frozen_temperature_that_changes_again_is_trusted_again() {
    let stuck = (0..20).map(|_| reading(60, 200)).chain((0..60).map(|_| reading(60, 600)));
    let states = after(stuck.chain([reading(75, 600), reading(76, 600)]));
    assert_eq!(states.last(), Some(&SensorValue::Live(MilliCelsius(76_000))));
}

#[test]
fn a_steady_gpu_with_a_whole_degree_sensor_is_not_frozen() {
    let states = after((0..7200).map(|n| reading(60, 500 + 40 * (n / 7 % 2))));
    assert!(states.iter().all(|state| !state.is_faulty()));
}

#[test]
fn a_gpu_that_lowers_its_power_over_an_hour_to_stay_at_its_limit_is_not_frozen() {
    let states = after((0..3600).map(|n| reading(84, 700 - n / 12)));
    assert!(states.iter().all(|state| !state.is_faulty()));
}

#[test]
fn without_a_power_sensor_no_temperature_is_frozen() {
    let unpowered = GpuReading { power: SensorValue::Unsupported, ..reading(60, 0) };
    assert!(after(vec![unpowered; 600]).iter().all(|state| !state.is_faulty()));
}

#[test]
fn a_gap_between_two_readings_does_not_count_as_time_without_a_change() {
    let mut sensors = SensorHealth::new(LIMITS);
    for (raw, second) in [(reading(60, 200), 0), (reading(60, 600), 60), (reading(60, 600), 61)] {
        let core = sensors.check(raw, Duration::from_secs(second)).core;
        assert!(!core.is_faulty(), "after {second} s");
    }
}

#[test]
fn a_frozen_sensor_is_not_trusted_at_a_hotter_value_either() {
    let mut sensors = SensorHealth::new(LIMITS);
    let stuck = (0..20).map(|_| reading(60, 200)).chain((0..60).map(|_| reading(60, 600)));
    for (raw, n) in stuck.zip(0..) {
        sensors.check(raw, Duration::from_secs(n));
    }

    let states = [60, 75].map(|core| sensors.clone().check(reading(core, 600), Duration::from_secs(80)).core);
    assert!(states.iter().all(SensorValue::is_faulty), "{states:?}");
}

proptest! {
    /// Otherwise a hotter value might be trusted less than a cooler one.
    #[test]
    fn whether_a_value_is_frozen_does_not_depend_on_the_value(
        past in prop::collection::vec((58i32..62, 100u32..700), 1..120),
        cooler in 0i32..100,
        hotter in 0i32..100,
    ) {
        let mut sensors = SensorHealth::new(LIMITS);
        for (n, (core, watts)) in (0..).zip(&past) {
            sensors.check(reading(*core, *watts), Duration::from_secs(n));
        }

        let now = Duration::from_secs(past.len() as u64);
        let states = [cooler, hotter].map(|core| sensors.clone().check(reading(core, 400), now).core.is_faulty());
        prop_assert_eq!(states[0], states[1]);
    }
}
