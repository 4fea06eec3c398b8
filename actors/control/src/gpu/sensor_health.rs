//! Sensor health: uses earlier readings to decide how far each sensor's value can be trusted.
//!
//! A device reports each reading in isolation. Here the error of a sensor that never worked becomes `Unsupported`, a
//! missing value of one that did becomes `Missing`, and a temperature that stays the same while the power changes
//! becomes `Frozen`.

use std::time::Duration;

use helixflow_model::{GpuLimits, GpuReading, MilliCelsius, SensorValue};

use crate::condition_timer::counted_gap;

/// A temperature that is exactly the same as before is frozen once the power has differed for [`FROZEN_AFTER`], by at
/// least this share of the GPU's maximum, from what it was when the value last changed. A quarter of full power
/// changes a die by some 10 K in the end and by 4 K or more within the time, several steps of a whole-degree sensor.
/// The power of a steady GPU changes by less, and a GPU at its temperature limit lowers it only as slowly as the
/// limit asks.
const FROZEN_SHARE: f64 = 0.25;
const FROZEN_AFTER: Duration = Duration::from_secs(30);

/// The reference follows the present power with this time constant, in seconds: where a hotter inlet makes a GPU at
/// its limit lower its power over an hour, its temperature rightly stays the same.
const REFERENCE_TIME: f64 = 300.0;

/// The maximum power of a GPU whose driver does not report it, milliwatts.
const DEFAULT_MAX_POWER: u32 = 300_000;

/// What the readings so far have shown of each sensor of one GPU.
#[derive(Clone, Debug)]
pub(super) struct SensorHealth {
    /// The last reading with the health of its sensors: a sensor that has ever worked is not `Unsupported` there.
    last: GpuReading,
    core: FreezeDetector,
    memory: FreezeDetector,
    margin: FreezeDetector,
    /// The change of power that a temperature must follow, milliwatts.
    visible_change: f64,
    last_reading: Option<Duration>,
}

impl SensorHealth {
    /// Returns the health of a GPU that was never read.
    pub(super) fn new(limits: GpuLimits) -> Self {
        let max_power = limits.max_power.map_or(DEFAULT_MAX_POWER, |power| power.0.max(1));
        Self {
            last: GpuReading::default(),
            core: FreezeDetector::default(),
            memory: FreezeDetector::default(),
            margin: FreezeDetector::default(),
            visible_change: f64::from(max_power) * FROZEN_SHARE,
            last_reading: None,
        }
    }

    /// Returns the reading with the health of each sensor. Whether a value is frozen is decided by the readings before
    /// this one, so that it does not depend on the value itself.
    pub(super) fn check(&mut self, mut reading: GpuReading, now: Duration) -> GpuReading {
        let last = &self.last;
        reading.power = classify(last.power, reading.power);
        reading.power_limit = classify(last.power_limit, reading.power_limit);
        reading.core_clock = classify(last.core_clock, reading.core_clock);

        reading.memory_clock = classify(last.memory_clock, reading.memory_clock);
        reading.utilization = classify(last.utilization, reading.utilization);
        reading.fan = classify(last.fan, reading.fan);
        reading.reasons = classify(last.reasons, reading.reasons);
        reading.ecc = classify(last.ecc, reading.ecc);
        reading.remapping = classify(last.remapping, reading.remapping);
        reading.pcie = classify(last.pcie, reading.pcie);

        let milliwatts = reading.power.live().map(|power| f64::from(power.0));
        let gap = self.last_reading.map_or(Duration::ZERO, |last| counted_gap(last, now));
        self.last_reading = Some(now);

        let power = Power { milliwatts, gap, visible_change: self.visible_change };
        reading.core = self.core.check(classify(last.core, reading.core), &power);
        reading.memory = self.memory.check(classify(last.memory, reading.memory), &power);
        reading.margin = self.margin.check(classify(last.margin, reading.margin), &power);
        self.last.clone_from(&reading);
        reading
    }
}

/// Distinguishes a sensor that has stopped working from one that does not exist.
fn classify<T: Copy>(last: SensorValue<T>, sensed: SensorValue<T>) -> SensorValue<T> {
    match (sensed, last) {
        (SensorValue::Live(_) | SensorValue::Frozen(_), _) => sensed,
        (_, SensorValue::Unsupported) => SensorValue::Unsupported,
        _ => SensorValue::Missing,
    }
}

/// The GPU's power at a reading, and the time since the reading before.
struct Power {
    milliwatts: Option<f64>,
    gap: Duration,
    visible_change: f64,
}

/// Measures how long one temperature has stayed the same although the power has changed.
#[derive(Clone, Copy, Debug, Default)]
struct FreezeDetector {
    value: Option<MilliCelsius>,
    /// The power when the value last changed, milliwatts.
    reference: Option<f64>,
    stuck_for: Duration,
}

impl FreezeDetector {
    fn check(&mut self, sensed: SensorValue<MilliCelsius>, power: &Power) -> SensorValue<MilliCelsius> {
        let is_frozen = self.stuck_for >= FROZEN_AFTER;
        let Some(value) = sensed.read() else {
            return sensed;
        };
        self.record(value, power);
        if is_frozen { SensorValue::Frozen(value) } else { sensed }
    }

    fn record(&mut self, value: MilliCelsius, power: &Power) {
        let Some(milliwatts) = power.milliwatts else { return };
        if self.value.replace(value) != Some(value) {
            self.reference = Some(milliwatts);
            self.stuck_for = Duration::ZERO;
            return;
        }

        let reference = self.reference.get_or_insert(milliwatts);
        if (milliwatts - *reference).abs() >= power.visible_change {
            self.stuck_for = self.stuck_for.saturating_add(power.gap);
        } else if self.stuck_for < FROZEN_AFTER {
            self.stuck_for = Duration::ZERO;
        }

        let share = power.gap.as_secs_f64() / REFERENCE_TIME;
        *reference += (milliwatts - *reference) * share.min(1.0);
    }
}

#[cfg(test)]
mod tests;
