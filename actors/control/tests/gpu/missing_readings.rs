//! Tests of missing readings, from one GPU and from all GPUs.

use std::time::Duration;

use helixflow_control::{DriverState, GpuControl, READING_DEADLINE, ReadingOutcome};
use helixflow_model::{
    Band, ClockControl, GpuLimits, GpuReading, MilliCelsius, Permille, SchedulingState, SensorValue,
};
use proptest::prelude::*;

/// A GPU and the time.
struct Gpu {
    control: GpuControl,
    now: Duration,
}

impl Gpu {
    /// Returns a cool and busy GPU that was read once.
    fn new() -> Self {
        let control = GpuControl::new(GpuLimits::default(), ClockControl::Governed);
        let mut gpu = Self { control, now: Duration::ZERO };
        gpu.read();
        gpu
    }

    fn take(&mut self, reading: Option<GpuReading>, driver: DriverState) -> ReadingOutcome {
        self.now += if reading.is_none() { READING_DEADLINE } else { Duration::ZERO };
        let outcome = self.control.update(reading, driver, self.now);
        self.now += outcome.next_read;
        outcome
    }

    fn read(&mut self) -> ReadingOutcome {
        let reading = GpuReading {
            core: SensorValue::Live(MilliCelsius(45_000)),
            utilization: SensorValue::Live(Permille(900)),
            ..GpuReading::default()
        };
        self.take(Some(reading), DriverState::Healthy)
    }

    fn miss(&mut self, driver: DriverState) -> ReadingOutcome {
        self.take(None, driver)
    }
}

#[test]
fn one_missing_reading_lowers_the_weight_and_nothing_else() {
    let mut gpu = Gpu::new();
    let assessment = gpu.miss(DriverState::Healthy).assessment;
    assert!(assessment.weight.0 < 1000);
    assert_eq!((assessment.band, assessment.scheduling), (Band::Cool, SchedulingState::Active));
}

#[test]
fn a_gpu_whose_driver_calls_block_is_fenced_within_two_seconds_and_counts_as_hot() {
    let mut gpu = Gpu::new();
    let since = gpu.now;
    while gpu.miss(DriverState::Healthy).assessment.scheduling < SchedulingState::Quarantined {}
    assert!(gpu.now - since < Duration::from_secs(2), "{:?}", gpu.now - since);
    let assessment = (0..20).map(|_| gpu.miss(DriverState::Healthy).assessment).last().unwrap();
    assert_eq!((assessment.band, assessment.scheduling), (Band::Hot, SchedulingState::Quarantined));
}

#[test]
fn a_fenced_gpu_returns_through_probation_once_its_readings_come() {
    let mut gpu = Gpu::new();
    for _ in 0..10 {
        gpu.miss(DriverState::Healthy);
    }

    let mut states = vec![SchedulingState::Quarantined];
    while states.last() != Some(&SchedulingState::Active) && gpu.now < Duration::from_secs(3600) {
        let state = gpu.read().assessment.scheduling;
        if states.last() != Some(&state) {
            states.push(state);
        }
    }

    assert_eq!(states, [SchedulingState::Quarantined, SchedulingState::Probation, SchedulingState::Active]);
}

#[test]
fn the_last_reading_stays_valid_while_readings_are_missing_and_its_faults_are_reported_once() {
    let mut gpu = Gpu::new();
    let fault = helixflow_model::FaultEvent { code: 13, count: 1 };
    let reading = GpuReading {
        core: SensorValue::Live(MilliCelsius(50_000)),
        faults: vec![fault],
        ..GpuReading::default()
    };
    assert_eq!(gpu.take(Some(reading), DriverState::Healthy).reading.faults, [fault]);

    let missing = gpu.miss(DriverState::Healthy).reading;
    assert_eq!((missing.core, missing.faults), (SensorValue::Live(MilliCelsius(50_000)), Vec::new()));
}

#[test]
fn a_band_does_not_fall_without_new_readings() {
    let mut gpu = Gpu::new();
    for core in [92_000, 45_000] {
        let core = SensorValue::Live(MilliCelsius(core));
        gpu.take(Some(GpuReading { core, ..GpuReading::default() }), DriverState::Healthy);
    }

    let assessment =
        (0..1000).map(|_| gpu.miss(DriverState::Suspect { progressing: true }).assessment).last().unwrap();
    assert_eq!(assessment.band, Band::Critical);

    while gpu.read().assessment.band > Band::Cool {}
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn with_a_suspect_driver_only_a_gpu_whose_shards_do_not_compute_is_fenced(missing_readings in 10usize..200) {
        let mut progressing = Gpu::new();
        let mut stuck = Gpu::new();
        for _ in 0..missing_readings {
            let outcome = progressing.miss(DriverState::Suspect { progressing: true });
            prop_assert_eq!((outcome.assessment.scheduling, outcome.assessment.band), (SchedulingState::Active, Band::Cool));
            prop_assert_eq!(outcome.reading.core, SensorValue::Live(MilliCelsius(45_000)));
            stuck.miss(DriverState::Suspect { progressing: false });
        }

        prop_assert_eq!(stuck.miss(DriverState::Suspect { progressing: false }).assessment.scheduling, SchedulingState::Quarantined);
        prop_assert_eq!(progressing.read().assessment.scheduling, SchedulingState::Active);
    }
}
