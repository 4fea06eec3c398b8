//! Tests of the GPU polling interval.

use std::time::Duration;

use helixflow_control::{DriverState, GpuControl, ReadingOutcome};
use helixflow_model::{ClockControl, GpuLimits, GpuReading, MilliCelsius, Permille, SensorValue};

fn reading(core: i32, busy: u16) -> GpuReading {
    GpuReading {
        core: SensorValue::Live(MilliCelsius(core * 1000)),
        utilization: SensorValue::Live(Permille(busy)),
        ..GpuReading::default()
    }
}

/// Returns the pause after each of these readings.
fn pauses(readings: impl IntoIterator<Item = GpuReading>) -> Vec<u128> {
    let mut control = GpuControl::new(GpuLimits::default(), ClockControl::MonitorOnly);
    let mut now = Duration::ZERO;
    let mut take = |reading| {
        let ReadingOutcome { next_read, .. } = control.update(Some(reading), DriverState::Healthy, now);
        now += next_read;
        next_read.as_millis()
    };
    readings.into_iter().map(&mut take).collect()
}

#[test]
fn a_cool_idle_gpu_is_read_once_a_second() {
    assert_eq!(pauses((0..20).map(|n| reading(35 + n % 2, 0))), [1000; 20]);
}

#[test]
fn a_busy_a_warm_and_a_changing_gpu_are_read_ten_times_a_second() {
    assert_eq!(pauses([reading(35, 500)]), [100]);
    assert_eq!(pauses([reading(80, 0)]), [100]);
    assert_eq!(pauses([reading(35, 0), reading(38, 0)]), [1000, 100]);
}

#[test]
fn a_gpu_is_read_often_for_some_seconds_after_a_burst() {
    let pauses = pauses((0..60).map(|n| reading(40, if n == 0 { 800 } else { 0 })));
    assert_eq!(pauses[..50], [100; 50]);
    assert_eq!(pauses[50..], [1000; 10]);
}
