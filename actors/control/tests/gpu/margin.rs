//! Tests of the driver's thermal margin and of its thermal flags.

use std::time::Duration;

use helixflow_model::{
    Band, ClockReasons, GpuLimits, GpuReading, MilliCelsius, SchedulingState, SensorValue,
};

use crate::h100::{H100, LIMITS, decoding, degrees};

const WITHOUT_TEMPERATURES: GpuLimits =
    GpuLimits { operating: None, slowdown: None, shutdown: None, memory: None, ..LIMITS };

fn at(core: i32, margin: i32) -> GpuReading {
    GpuReading { core: degrees(core), margin: degrees(margin), ..decoding() }
}

#[test]
fn a_margin_of_one_degree_limits_the_clock_whatever_the_sensor_shows() {
    for limits in [LIMITS, WITHOUT_TEMPERATURES] {
        // A real H100 with MIG has shown 53 °C with a margin of 24.
        let mut gpu = H100::with_limits(limits);
        for step in 0..23 {
            gpu.run(&at(53 + step, 24 - step), 1);
        }

        assert!(gpu.run(&at(76, 1), 2).target_clock.is_some());

        let headroom = gpu.run(&at(76, 1), 20).headroom;
        assert!(headroom.is_some_and(|headroom| headroom <= MilliCelsius(1100)), "{headroom:?}");
    }
}

#[test]
fn a_wide_margin_overrules_the_guessed_limits_of_die_and_memory() {
    let mut gpu = H100::with_limits(WITHOUT_TEMPERATURES);
    let assessment = gpu.run(&GpuReading { memory: degrees(93), ..at(84, 9) }, 120);

    assert_eq!((assessment.band, assessment.target_clock), (Band::Warm, None));
    assert!(assessment.forecast.is_some_and(|forecast| forecast.0.abs_diff(84_000) < 1000), "{assessment:?}");
}

#[test]
fn brief_thermal_flags_on_a_cool_gpu_restrict_nothing() {
    for flag in [
        ClockReasons::SOFTWARE_THERMAL,
        ClockReasons::HARDWARE_THERMAL.union(ClockReasons::HARDWARE_SLOWDOWN),
    ] {
        let mut gpu = H100::new();
        for tenth in 0..3000 {
            let reasons = if tenth % 100 >= 97 { flag } else { ClockReasons(0) };
            let reading = GpuReading { reasons: SensorValue::Live(reasons), ..at(75, 12) };

            let assessment = gpu.read(&reading, Duration::from_millis(100));
            assert_eq!(
                (assessment.band, assessment.scheduling, assessment.target_clock),
                (Band::Cool, SchedulingState::Active, None)
            );
        }
    }
}

#[test]
fn a_thermal_flag_that_lasts_counts_on_a_cool_gpu_too() {
    let flagged = GpuReading { reasons: SensorValue::Live(ClockReasons::SOFTWARE_THERMAL), ..decoding() };
    assert_eq!(H100::new().run(&flagged, 5).band, Band::Hot);
}
