//! The parameters of a GPU product: its clocks, power, heat path and limits.

use helixflow_base::{DeviceKind, GpuLimits, MegaHertz, MilliCelsius, MilliWatts};

use crate::noise::noise;

/// How much the thermal resistance between die and sink differs between GPUs, because of paste and mounting. An
/// estimate.
const RESISTANCE_SPREAD: f64 = 0.06;
/// How much the leakage differs between GPUs, because of the silicon. An estimate.
const LEAKAGE_SPREAD: f64 = 0.15;

/// The parameters of a product. `products.rs` names the source of each figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Parameters {
    /// The name in configurations.
    pub key: &'static str,
    /// The name that the driver reports.
    pub name: &'static str,
    /// The vendor, whose driver reads the GPU. NVIDIA's reports faults as XIDs.
    pub vendor: DeviceKind,
    /// The clocks.
    pub clocks: Clocks,
    /// The power.
    pub power: Power,
    /// The path of heat from die and memory to the air.
    pub thermal: HeatPath,
    /// The fans.
    pub cooling: Cooling,
    /// The temperature limits.
    pub limits: TemperatureLimits,
    /// Whether the driver reports the memory's temperature.
    pub has_memory_temperature: bool,
    /// Whether the driver reports the margin to the limit.
    pub has_margin: bool,
}

/// Clocks, in MHz.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Clocks {
    /// The lowest clock of the compute units under load.
    pub min: f64,
    /// Their highest clock. Speeds are relative to it.
    pub max: f64,
    /// The difference between two clocks. `max` is a whole number of steps above `min`.
    pub step: f64,
    /// Their clock while idle.
    pub idle: f64,
    /// The memory's clock, which is constant.
    pub memory: f64,
}

/// Power, in watts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Power {
    /// The lowest power limit that can be set.
    pub min: f64,
    /// The highest power limit, which is also the default.
    pub max: f64,
    /// The constant power of regulators and links. Its heat goes into the sink.
    pub other: f64,
    /// The power of idle memory.
    pub memory_idle: f64,
    /// The additional power of memory at full bandwidth.
    pub memory_busy: f64,
    /// The switching power of the compute units at the highest clock, in work that never waits for memory.
    pub core: f64,
    /// The leakage of the die at 60 °C and the voltage of the highest clock.
    pub leakage: f64,
    /// The voltage at a clock of zero, relative to that at the highest clock; it is linear in between.
    pub voltage_floor: f64,
}

/// A body that stores heat and conducts it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ThermalMass {
    /// The heat capacity in joules per degree.
    pub capacity: f64,
    /// The thermal resistance in degrees per watt: of die and memory to the sink, of the sink to the air at full fan
    /// speed.
    pub resistance: f64,
}

/// The path of heat: die and memory side by side on one heat sink, which the air cools.
///
/// The sink is a body of its own because it reacts within half a minute, the die within a fraction of a second.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HeatPath {
    /// The die. Its resistance is that of paste and lid.
    pub die: ThermalMass,
    /// All of the memory.
    pub memory: ThermalMass,
    /// The heat sink.
    pub sink: ThermalMass,
}

/// The machine's fans, whose speed follows the die's temperature.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cooling {
    /// The speed at and below `low`, as a share of full speed.
    pub min: f64,
    /// The temperature from which the fans speed up.
    pub low: f64,
    /// The temperature from which they run at full speed; the speed is linear in between.
    pub high: f64,
    /// The conductance from sink to air without fans, relative to that at full speed: the airflow of the rest of the
    /// machine.
    pub passive: f64,
}

/// Temperature limits in degrees Celsius.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TemperatureLimits {
    /// Above this die temperature the firmware lowers the clock step by step.
    pub operating: f64,
    /// From this die temperature on the hardware halves the clock.
    pub slowdown: f64,
    /// At this die temperature the GPU turns itself off.
    pub shutdown: f64,
    /// Above this memory temperature the firmware lowers the clock step by step.
    pub memory: f64,
    /// At this memory temperature the GPU turns itself off.
    pub memory_shutdown: f64,
}

impl Parameters {
    /// Returns the parameters of one GPU, which differ a little in thermal resistance and leakage.
    #[must_use]
    pub fn varied(mut self, seed: u64) -> Self {
        self.thermal.die.resistance *= 1.0 + RESISTANCE_SPREAD * noise(seed, 0);
        self.power.leakage *= 1.0 + LEAKAGE_SPREAD * noise(seed, 1);
        self
    }

    /// Returns the limits that a driver reports.
    pub fn limits(&self) -> GpuLimits {
        let degrees = |celsius: f64| Some(MilliCelsius((celsius * 1000.0) as i32));
        GpuLimits {
            operating: degrees(self.limits.operating),
            slowdown: degrees(self.limits.slowdown),
            shutdown: degrees(self.limits.shutdown),
            memory: if self.has_memory_temperature { degrees(self.limits.memory) } else { None },
            min_power: Some(MilliWatts((self.power.min * 1000.0) as u32)),
            max_power: Some(MilliWatts((self.power.max * 1000.0) as u32)),
            min_clock: Some(MegaHertz(self.clocks.min as u32)),
            max_clock: Some(MegaHertz(self.clocks.max as u32)),
        }
    }
}
