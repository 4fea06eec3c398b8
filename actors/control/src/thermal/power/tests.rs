//! Tests of the power curve: it is learned from readings and always increases with the clock.

use helixflow_model::{MilliWatts, Permille, SensorValue};
use proptest::prelude::*;

use super::*;

fn curve() -> PowerCurve {
    PowerCurve::new(GpuLimits { max_power: Some(MilliWatts(700_000)), ..GpuLimits::default() })
}

fn reading(watts: f64, busy: u16) -> GpuReading {
    GpuReading {
        power: SensorValue::Live(MilliWatts((watts * 1000.0) as u32)),
        utilization: SensorValue::Live(Permille(busy)),
        ..GpuReading::default()
    }
}

/// A GPU that draws 90 W idle, and 560 W more at work and the highest clock.
fn drawn(share: f64) -> f64 {
    90.0 + 560.0 * (0.2 * share + 0.8 * share * share * share)
}

#[test]
fn the_curve_is_learned_from_the_clocks_of_the_readings() {
    let mut curve = curve();
    for second in 0..3600 {
        let (share, busy) = [(1.0, 1000), (0.8, 1000), (0.6, 1000), (0.3, 0)][second / 20 % 4];
        let watts = if busy > 0 { drawn(share) } else { 90.0 };
        curve.record(&reading(watts, busy), share, 1.0);
        curve.learn();
    }

    for _ in 0..30 {
        curve.record(&reading(drawn(0.7), 1000), 0.7, 1.0);
    }

    for share in [0.5, 0.7, 0.9, 1.0] {
        let expected = drawn(share);
        let watts = curve.at(share);
        assert!((watts - expected).abs() < 0.05 * expected, "at {share}: {watts} W for {expected} W");
    }
}

/// If the power of steady work were taken for idle power, no clock would be low enough after a fan has failed, and the
/// governor would go down to the lowest.
#[test]
fn the_power_of_steady_work_at_one_clock_is_not_taken_for_idle_power() {
    let mut curve = curve();

    // Prefill draws more power than decoding, for less of the time.
    for n in 0..4000 {
        let (watts, busy) = [(640.0, 700), (560.0, 1000), (580.0, 1000), (600.0, 1000)][n % 4];
        curve.record(&reading(watts, busy), 1.0, 0.5);
        curve.learn();
    }

    assert!((curve.at(1.0) - 600.0).abs() < 100.0, "{} W", curve.at(1.0));
    assert!(curve.at(0.3) < 400.0, "{} W", curve.at(0.3));
}

#[test]
fn power_that_lags_behind_a_lowered_clock_is_not_taken_for_more_work() {
    let mut curve = curve();
    for _ in 0..100 {
        curve.record(&reading(drawn(1.0), 1000), 1.0, 0.1);
    }

    let before = curve.at(1.0);
    curve.record(&reading(drawn(1.0), 1000), 0.6, 0.1);
    assert!(curve.at(1.0) < 1.05 * before, "{} W after {before} W", curve.at(1.0));
}

#[test]
fn without_a_power_sensor_the_utilization_stands_in() {
    let mut curve = curve();
    let unpowered = |busy| GpuReading { power: SensorValue::Unsupported, ..reading(0.0, busy) };
    let idle = curve.record(&unpowered(0), 1.0, 1.0);
    let half = curve.record(&unpowered(500), 1.0, 1.0);
    let full = curve.record(&unpowered(1000), 1.0, 1.0);
    assert!(idle < half && half < full && (full - 700.0).abs() < 1.0, "{idle} {half} {full}");
}

proptest! {
    #[test]
    fn power_grows_with_the_clock_whatever_was_read(
        readings in prop::collection::vec((0f64..5000.0, 0u16..=1000, 0.02f64..1.0, 0f64..10.0), 1..100),
        lower in 0f64..=1.0,
        higher in 0f64..=1.0,
    ) {
        let mut curve = curve();
        for (watts, busy, share, step) in readings {
            curve.record(&reading(watts, busy), share, step);
            curve.learn();
        }

        let less = curve.at(lower.min(higher));
        let more = curve.at(lower.max(higher));
        prop_assert!(less <= more && less > 0.0 && more <= HIGHEST_POWER);
    }
}
