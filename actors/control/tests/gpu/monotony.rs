//! Monotonicity tests: a hotter reading never gives a higher clock, a cooler band or a milder scheduling state,
//! whatever readings came before.

use std::time::Duration;

use helixflow_control::{DriverState, GpuControl, ReadingOutcome};
use helixflow_model::{
    ClockControl, ClockReasons, GpuLimits, GpuReading, MegaHertz, MilliCelsius, MilliWatts, Permille,
    SensorValue,
};
use proptest::prelude::*;

use crate::h100::LIMITS as H100_LIMITS;

/// The samples have clocks down to 210 MHz.
const LIMITS: GpuLimits = GpuLimits { min_clock: Some(MegaHertz(210)), ..H100_LIMITS };

/// One reading, in whole units.
#[derive(Clone, Copy, Debug)]
struct Sample {
    core: i32,
    memory: i32,
    margin: i32,
    watts: u32,
    clock: u32,
    busy: u16,
    reasons: u32,
    /// What is missing.
    absent: Absent,
    /// Milliseconds until the next reading.
    step: u64,
}

/// What may be missing from a reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Absent {
    Nothing,
    Utilization,
    Core,
    Memory,
    /// The whole reading, with the state of the driver.
    All(DriverState),
}

impl Sample {
    /// Returns what an attempt to read the GPU brings.
    fn attempt(&self) -> (Option<GpuReading>, DriverState) {
        let reading = self.reading();
        match self.absent {
            Absent::Nothing => (Some(reading), DriverState::Healthy),
            Absent::Utilization => {
                (Some(GpuReading { utilization: SensorValue::Unsupported, ..reading }), DriverState::Healthy)
            }
            Absent::Core => {
                (Some(GpuReading { core: SensorValue::Missing, ..reading }), DriverState::Healthy)
            }
            Absent::Memory => {
                (Some(GpuReading { memory: SensorValue::Missing, ..reading }), DriverState::Healthy)
            }
            Absent::All(driver) => (None, driver),
        }
    }

    fn reading(&self) -> GpuReading {
        let degrees = |value: i32| SensorValue::Live(MilliCelsius(value * 1000));
        GpuReading {
            core: degrees(self.core),
            memory: degrees(self.memory),
            margin: degrees(self.margin),
            power: SensorValue::Live(MilliWatts(self.watts * 1000)),
            core_clock: SensorValue::Live(MegaHertz(self.clock)),
            utilization: SensorValue::Live(Permille(self.busy)),
            reasons: SensorValue::Live(ClockReasons(self.reasons)),
            ..GpuReading::default()
        }
    }
}

fn sample() -> impl Strategy<Value = Sample> {
    let reasons = prop_oneof![
        6 => Just(0), 1 => Just(ClockReasons::SOFTWARE_THERMAL.0), 1 => Just(ClockReasons::REQUESTED.0),
        1 => Just(ClockReasons::HARDWARE_THERMAL.0 | ClockReasons::HARDWARE_SLOWDOWN.0)
    ];

    let step = prop_oneof![4 => Just(100u64), 2 => 50u64..2_000, 1 => 2_000u64..120_000];
    let absent = prop_oneof![
        20 => Just(Absent::Nothing),
        2 => Just(Absent::Utilization),
        1 => Just(Absent::Core),
        1 => Just(Absent::Memory),
        1 => prop_oneof![
            Just(DriverState::Healthy),
            Just(DriverState::Busy),
            any::<bool>().prop_map(|progressing| DriverState::Suspect { progressing }),
        ]
        .prop_map(Absent::All),
    ];

    let temperatures = (prop_oneof![3 => 68i32..90, 1 => 20i32..110], 50i32..100, -5i32..40);
    (
        temperatures,
        50u32..700,
        210u32..1980,
        prop_oneof![Just(0u16), 0u16..=1000, Just(1000)],
        reasons,
        absent,
        step,
    )
        .prop_map(|((core, memory, margin), watts, clock, busy, reasons, absent, step)| Sample {
            core,
            memory,
            margin,
            watts,
            clock,
            busy,
            reasons,
            absent,
            step,
        })
}

/// Long series of equal readings, so that fits settle and timers run out.
fn history() -> impl Strategy<Value = Vec<Sample>> {
    let stretch = (sample(), 1usize..40).prop_map(|(sample, times)| vec![sample; times]);
    prop::collection::vec(stretch, 1..12).prop_map(|stretches| stretches.concat())
}

/// Returns a GPU after these readings, and the time then.
fn after(history: &[Sample], limits: GpuLimits) -> (GpuControl, Duration) {
    let mut control = GpuControl::new(limits, ClockControl::Governed);
    let mut now = Duration::ZERO;
    for sample in history {
        let (reading, driver) = sample.attempt();
        control.update(reading, driver, now);
        now += Duration::from_millis(sample.step);
    }

    (control, now)
}

/// Returns the clock limit; the highest number where there is none.
fn clock(outcome: &ReadingOutcome) -> u32 {
    outcome.assessment.target_clock.map_or(u32::MAX, |clock| clock.0)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn a_hotter_reading_never_gives_a_higher_clock_a_cooler_band_or_a_milder_state(
        history in history(),
        last in sample(),
        hotter in (0i32..40, 0i32..40, 0i32..40),
        has_limits in any::<bool>(),
    ) {
        let unlimited = GpuLimits { operating: None, slowdown: None, memory: None, ..LIMITS };
        let limits = if has_limits { LIMITS } else { unlimited };
        let (control, now) = after(&history, limits);
        let (core, memory, margin) = hotter;
        let hot = Sample { core: last.core + core, memory: last.memory + memory, margin: last.margin - margin, ..last };
        let [cool, hot] = [last, hot].map(|sample| {
            let (reading, driver) = sample.attempt();
            control.clone().update(reading, driver, now)
        });

        prop_assert!(clock(&hot) <= clock(&cool), "clock {} over {}", clock(&hot), clock(&cool));
        prop_assert!(hot.assessment.band >= cool.assessment.band);
        prop_assert!(hot.assessment.scheduling >= cool.assessment.scheduling);
        prop_assert!(hot.assessment.speed <= cool.assessment.speed);
    }

    #[test]
    fn a_reading_that_is_missing_or_lacks_a_temperature_eases_nothing(
        history in history(),
        last in sample(),
        absent in prop_oneof![
            Just(Absent::Core), Just(Absent::Memory), Just(Absent::All(DriverState::Healthy)), Just(Absent::All(DriverState::Busy)),
            Just(Absent::All(DriverState::Suspect { progressing: true })),
        ],
    ) {
        let (mut control, now) = after(&history, LIMITS);
        let (reading, driver) = Sample { absent: Absent::Nothing, ..last }.attempt();
        let before = control.update(reading, driver, now);
        let (reading, driver) = Sample { absent, ..last }.attempt();
        let after = control.update(reading, driver, now + Duration::from_millis(last.step));

        // A clock that another program controls is no order of ours.
        prop_assert!(clock(&after) <= clock(&before) || after.assessment.control != ClockControl::Governed);
        prop_assert!(after.assessment.band >= before.assessment.band);
    }
}
