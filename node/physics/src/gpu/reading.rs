//! The readings of a GPU, as a driver would return them: rounded like real sensors, with a little noise, and with the
//! effects of faults.

use helixflow_base::{
    DeviceKind, EccErrors, FaultEvent, GpuReading, HardwareHealth, MegaHertz, MilliCelsius, MilliWatts,
    PcieLink, Permille, RecoveryAction, RowRemapping, SensorValue,
};

use super::ThermalModel;
use crate::faults::SensorReadError;
use crate::noise::noise;

/// The noise of temperatures in degrees, before they are rounded. An estimate.
const TEMPERATURE_NOISE: f64 = 0.4;
/// The relative noise of the power. An estimate.
const POWER_NOISE: f64 = 0.01;
/// Corrected memory errors per second of an ECC storm.
const CORRECTED_PER_SECOND: f64 = 2_000.0;
/// Uncorrected memory errors per second of an ECC storm.
const UNCORRECTED_PER_SECOND: f64 = 0.1;
/// NVIDIA's XIDs for a contained memory error, and for the row remapping that follows.
const STORM_EVENTS: [u32; 2] = [94, 63];

impl ThermalModel {
    /// Returns what the driver reports now, with the fault events since the last reading. Two readings at the same time
    /// have the same noise.
    pub fn reading(&mut self) -> Result<GpuReading, SensorReadError> {
        self.check_readable()?;
        let faults = self.take_fault_events();
        let parameters = &self.parameters;
        let (die, memory) = self.sensed();

        // The value of a stuck sensor has no noise.
        let amplitude = if self.faults.stuck_at.is_some() { 0.0 } else { TEMPERATURE_NOISE };
        let core = degrees(die + self.noise(0) * amplitude);
        let memory = degrees(memory + self.noise(1) * amplitude);

        let margin = MilliCelsius((parameters.limits.operating * 1000.0) as i32 - core.0);
        let corrected = self.corrected_errors();
        let uncorrected = self.uncorrected_errors();
        Ok(GpuReading {
            core: SensorValue::Live(core),
            memory: live_if(parameters.has_memory_temperature, memory),
            margin: live_if(parameters.has_margin, margin),
            power: SensorValue::Live(milliwatts(self.power * (1.0 + self.noise(2) * POWER_NOISE))),
            power_limit: SensorValue::Live(milliwatts(self.firmware.power_limit)),
            core_clock: SensorValue::Live(self.clock()),
            memory_clock: SensorValue::Live(MegaHertz(parameters.clocks.memory as u32)),
            utilization: SensorValue::Live(Permille((self.work.busy * 100.0 + 0.5) as u16 * 10)),
            // The fans belong to the machine, not to the GPU.
            fan: SensorValue::Unsupported,
            reasons: SensorValue::Live(self.throttle_reasons()),
            ecc: SensorValue::Live(EccErrors { corrected, uncorrected }),
            remapping: live_if(
                parameters.vendor == DeviceKind::Nvidia,
                RowRemapping { pending: uncorrected > 0, ..RowRemapping::default() },
            ),
            pcie: SensorValue::Live(PcieLink { generation: 5, width: 16, replays: 0 }),
            recovery: RecoveryAction::None,
            hardware: HardwareHealth::default(),
            faults,
            devices: Vec::new(),
        })
    }

    /// Returns the values of the temperature sensors of die and memory, before noise and rounding.
    pub(super) fn sensed(&self) -> (f64, f64) {
        let offset = self.faults.sensor_offset();
        let live = (self.temperatures.die + offset, self.temperatures.memory + offset);
        self.faults.stuck_at.unwrap_or(live)
    }

    fn noise(&self, sensor: u64) -> f64 {
        noise(self.seed ^ self.time_steps.wrapping_mul(0x9E37_79B9_7F4A_7C15), sensor)
    }

    fn corrected_errors(&self) -> u64 {
        (self.storm_seconds * CORRECTED_PER_SECOND) as u64
    }

    fn uncorrected_errors(&self) -> u64 {
        (self.storm_seconds * UNCORRECTED_PER_SECOND) as u64
    }

    /// Returns the events of the uncorrected errors since the last call.
    fn take_fault_events(&mut self) -> Vec<FaultEvent> {
        let errors = self.uncorrected_errors();
        let unreported = errors.saturating_sub(self.reported_errors);
        self.reported_errors = errors;
        if unreported == 0 || self.parameters.vendor != DeviceKind::Nvidia {
            return Vec::new();
        }

        let count = u32::try_from(unreported).unwrap_or(u32::MAX);
        STORM_EVENTS.map(|code| FaultEvent { code, count }).to_vec()
    }
}

/// Rounds to whole degrees.
fn degrees(celsius: f64) -> MilliCelsius {
    let half = if celsius < 0.0 { -0.5 } else { 0.5 };
    MilliCelsius((celsius + half) as i32 * 1000)
}

/// Rounds to hundredths of a watt, the resolution of NVML.
fn milliwatts(watts: f64) -> MilliWatts {
    MilliWatts((watts * 100.0 + 0.5) as u32 * 10)
}

const fn live_if<T: Copy>(is_supported: bool, value: T) -> SensorValue<T> {
    if is_supported { SensorValue::Live(value) } else { SensorValue::Unsupported }
}
