//! Tests with impossible readings: no number overflows, and every assessment stays within its bounds.

use std::time::Duration;

use helixflow_control::{DriverState, GpuControl};
use helixflow_model::{
    Bytes, ClockControl, ClockReasons, DeviceId, DeviceReading, EccErrors, FaultEvent, GpuLimits, GpuReading,
    MegaHertz, MilliCelsius, MilliWatts, Partition, PcieLink, Permille, RecoveryAction, RowRemapping,
    SensorValue,
};
use proptest::prelude::*;

fn sensed<T: Clone + std::fmt::Debug>(
    value: impl Strategy<Value = T> + 'static,
) -> BoxedStrategy<SensorValue<T>> {
    let states = (value, 0u8..8);
    let state = |(value, which)| match which {
        0 => SensorValue::Unsupported,
        1 => SensorValue::Missing,
        2 => SensorValue::Frozen(value),
        _ => SensorValue::Live(value),
    };
    states.prop_map(state).boxed()
}

fn temperature() -> BoxedStrategy<SensorValue<MilliCelsius>> {
    sensed(any::<i32>().prop_map(MilliCelsius))
}

fn readings() -> impl Strategy<Value = GpuReading> {
    let heat = (temperature(), temperature(), temperature());
    let watts = || sensed(any::<u32>().prop_map(MilliWatts));
    let clock = || sensed(any::<u32>().prop_map(MegaHertz));
    let share = sensed(any::<u16>().prop_map(Permille));
    let ecc =
        sensed(any::<(u64, u64)>().prop_map(|(corrected, uncorrected)| EccErrors { corrected, uncorrected }));

    let faults =
        prop::collection::vec(any::<(u32, u32)>().prop_map(|(code, count)| FaultEvent { code, count }), 0..3);
    let electric = (watts(), watts(), clock(), clock(), share);
    (heat, electric, sensed(any::<u32>().prop_map(ClockReasons)), ecc, faults, any::<u32>()).prop_map(
        |(
            (core, memory, margin),
            (power, power_limit, core_clock, memory_clock, share),
            reasons,
            ecc,
            faults,
            replays,
        )| {
            GpuReading {
                core,
                memory,
                margin,
                power,
                power_limit,
                core_clock,
                memory_clock,
                utilization: share,
                fan: share,
                reasons,
                ecc,
                remapping: SensorValue::Live(RowRemapping {
                    pending: replays % 3 == 0,
                    ..RowRemapping::default()
                }),
                pcie: SensorValue::Live(PcieLink { generation: 5, width: 16, replays }),
                recovery: RecoveryAction::default(),
                hardware: Default::default(),
                faults,
                devices: Vec::new(),
            }
        },
    )
}

fn attempts() -> impl Strategy<Value = Option<GpuReading>> {
    prop::option::weighted(0.8, readings())
}

fn drivers() -> impl Strategy<Value = DriverState> {
    prop_oneof![3 => Just(DriverState::Healthy), 1 => any::<bool>().prop_map(|progressing| DriverState::Suspect { progressing })]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_assessment_of_any_reading_is_within_bounds(
        most in any::<[Option<u32>; 4]>(),
        heat in any::<[Option<i32>; 3]>(),
        attempts in prop::collection::vec((attempts(), drivers(), any::<u32>()), 1..80),
    ) {
        let degrees = |value: Option<i32>| value.map(MilliCelsius);
        let limits = GpuLimits {
            operating: degrees(heat[0]),
            slowdown: degrees(heat[1]),
            shutdown: None,
            memory: degrees(heat[2]),
            min_power: most[0].map(MilliWatts),
            max_power: most[1].map(MilliWatts),
            min_clock: most[2].map(MegaHertz),
            max_clock: most[3].map(MegaHertz),
        };

        let mut control = GpuControl::new(limits, ClockControl::Governed);
        let mut now = Duration::ZERO;
        for (reading, driver, step) in attempts {
            let assessment = control.update(reading, driver, now).assessment;
            prop_assert!(assessment.speed.0 <= 1000 && (100..=1000).contains(&assessment.weight.0));
            let bounded = |value: Option<MilliCelsius>| value.is_none_or(|at| at.0.abs() <= 200_000);
            prop_assert!(bounded(assessment.forecast) && bounded(assessment.headroom), "{assessment:?}");
            now = now.saturating_add(Duration::from_millis(u64::from(step)));
        }
    }
}

#[test]
fn the_latest_possible_time_does_not_panic() {
    let mut control = GpuControl::new(GpuLimits::default(), ClockControl::Governed);
    for now in [Duration::MAX, Duration::ZERO, Duration::MAX] {
        control.update(Some(GpuReading::default()), DriverState::Healthy, now);
    }
}

#[test]
fn an_attempt_without_a_reading_keeps_the_memory_of_the_devices_on_the_gpu() {
    let device = DeviceReading {
        device: DeviceId::try_from("GPU-1".to_owned()).unwrap(),
        partition: Partition::Whole,
        memory_total: Bytes(80),
        memory_used: Bytes(8),
    };

    let reading = GpuReading { devices: vec![device.clone()], ..GpuReading::default() };
    let mut control = GpuControl::new(GpuLimits::default(), ClockControl::MonitorOnly);
    control.update(Some(reading), DriverState::Healthy, Duration::ZERO);
    let outcome = control.update(None, DriverState::Healthy, Duration::from_secs(1));
    assert_eq!(outcome.reading.devices, [device]);
}
