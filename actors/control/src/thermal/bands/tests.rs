//! Tests of thermal bands: immediate rise, fall after a dwell time, and a bound on the rate of changes.

use helixflow_model::{GpuLimits, GpuReading, MilliCelsius, SensorValue};
use proptest::prelude::*;

use super::*;

/// The most changes of band in an hour, at any temperatures. Each fall takes a dwell time, which doubles when the band
/// rises again soon: three falls of 15 s each, three of 30 s, and so on, take 23 minutes up to the longest; then three
/// take 24 minutes. That is 15 falls and 5 more, the 8 rises between them, and one before.
const MAX_CHANGES_AN_HOUR: usize = 30;

const LIMITS: GpuLimits = GpuLimits {
    operating: Some(MilliCelsius(87_000)),
    slowdown: Some(MilliCelsius(89_000)),
    shutdown: None,
    memory: None,
    min_power: None,
    max_power: None,
    min_clock: None,
    max_clock: None,
};

/// A GPU's thermal model, its band and the time.
struct Gpu {
    thermal: Thermal,
    bands: Bands,
    now: Duration,
}

impl Gpu {
    fn new() -> Self {
        Self { thermal: Thermal::new(LIMITS), bands: Bands::default(), now: Duration::ZERO }
    }

    fn read(&mut self, reading: &GpuReading, pause: Duration) -> Band {
        self.now += pause;
        self.thermal.record(reading, None, self.now);
        let band = self.bands.update(&self.thermal, self.now);
        self.thermal.learn();
        band
    }

    fn at(&mut self, degrees: i32, pause: Duration) -> Band {
        let core = SensorValue::Live(MilliCelsius(degrees * 1000));
        self.read(&GpuReading { core, ..GpuReading::default() }, pause)
    }
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_jump_of_the_temperature_changes_the_band_with_the_first_reading() {
    let mut gpu = Gpu::new();
    assert_eq!(gpu.at(50, SECOND), Band::Cool);
    for (degrees, band) in [(80, Band::Warm), (88, Band::Hot), (92, Band::Critical)] {
        assert_eq!(gpu.at(degrees, Duration::from_millis(100)), band);
    }
}

#[test]
fn the_flicker_of_a_sensor_at_the_firmwares_limit_is_hot_and_not_critical() {
    let mut gpu = Gpu::new();
    gpu.at(84, SECOND);
    let bands = (0..600).map(|n| gpu.at(if n % 3 == 0 { 88 } else { 87 }, Duration::from_millis(100)));
    assert!(bands.skip(1).all(|band| band == Band::Hot));
}

#[test]
fn a_band_is_left_one_at_a_time_and_only_after_its_dwell_time() {
    let mut gpu = Gpu::new();
    gpu.at(95, SECOND);

    let mut bands = vec![Band::Critical];
    let mut at = vec![];
    for second in 0..120 {
        let band = gpu.at(40, SECOND);
        if bands.last() != Some(&band) {
            bands.push(band);
            at.push(second);
        }
    }

    assert_eq!(bands, [Band::Critical, Band::Hot, Band::Warm, Band::Cool]);
    assert!(at.windows(2).all(|pair| pair[1] - pair[0] >= 15) && at[0] >= 15, "{at:?}");
}

#[test]
fn throttling_by_software_makes_a_gpu_hot_and_by_hardware_critical() {
    let held = |reasons| GpuReading { reasons: SensorValue::Live(reasons), ..GpuReading::default() };
    assert_eq!(Gpu::new().read(&held(ClockReasons::SOFTWARE_THERMAL), SECOND), Band::Hot);
    assert_eq!(Gpu::new().read(&held(ClockReasons::HARDWARE_THERMAL), SECOND), Band::Critical);
    assert_eq!(Gpu::new().read(&held(ClockReasons::POWER_CAP), SECOND), Band::Cool);
}

#[test]
fn a_temperature_that_is_no_longer_known_counts_as_hot() {
    let lost = |core| GpuReading { core, ..GpuReading::default() };
    assert_eq!(Gpu::new().read(&lost(SensorValue::Missing), SECOND), Band::Hot);
    assert_eq!(Gpu::new().read(&lost(SensorValue::Frozen(MilliCelsius(30_000))), SECOND), Band::Hot);
    assert_eq!(Gpu::new().read(&lost(SensorValue::Unsupported), SECOND), Band::Cool);
}

#[test]
fn a_band_does_not_fall_while_a_sensor_is_missing() {
    let mut gpu = Gpu::new();
    gpu.at(92, SECOND);

    let cool = SensorValue::Live(MilliCelsius(40_000));
    for blind in [
        GpuReading { core: SensorValue::Missing, ..GpuReading::default() },
        GpuReading { core: cool, memory: SensorValue::Missing, ..GpuReading::default() },
    ] {
        for _ in 0..600 {
            assert_eq!(gpu.read(&blind, SECOND), Band::Critical);
        }
    }

    let bands = (0..=15).map(|_| gpu.at(40, SECOND)).collect::<Vec<_>>();
    assert_eq!(bands.iter().filter(|band| **band == Band::Critical).count(), 15, "{bands:?}");
}

#[test]
fn a_gap_between_two_readings_does_not_count_as_dwell_time() {
    let mut gpu = Gpu::new();
    gpu.at(95, SECOND);
    gpu.at(40, SECOND);
    assert_eq!(gpu.at(40, SECOND * 600), Band::Critical);
}

#[test]
fn the_worst_oscillation_stays_within_the_bound_on_changes() {
    // As hot as possible once the GPU is cool, and cold otherwise: nothing changes the band more often.
    let mut gpu = Gpu::new();
    let mut changes = 0;
    let mut band = Band::Cool;
    for _ in 0..3600 {
        let before = band;
        band = gpu.at(if band == Band::Cool { 100 } else { 20 }, SECOND);
        changes += usize::from(band != before);
    }

    assert!((15..=MAX_CHANGES_AN_HOUR).contains(&changes), "{changes}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn no_hour_has_more_changes_than_the_bound(
        stretches in prop::collection::vec((20i32..100, 1u64..400), 1..200),
    ) {
        let mut gpu = Gpu::new();
        let mut changes: Vec<Duration> = Vec::new();
        let mut band = Band::Cool;
        for (degrees, seconds) in stretches {
            for _ in 0..seconds {
                let next = gpu.at(degrees, SECOND);
                if next != band {
                    changes.push(gpu.now);
                }
                band = next;
            }
        }

        let within = |first: &Duration| changes.iter().filter(|at| *at >= first && **at - *first < SECOND * 3600).count();
        prop_assert!(changes.iter().map(within).max().unwrap_or(0) <= MAX_CHANGES_AN_HOUR);
    }
}
