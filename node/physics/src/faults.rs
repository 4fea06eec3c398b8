//! Fault injection: the faults of a simulated GPU, and their effects.

use std::fmt;
use std::str::FromStr;

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub enum GpuFault {
    /// The GPU has fallen off the bus (XID 79): every reading fails, and no work is done.
    OffTheBus,
    /// Thousands of memory errors, some of them uncorrected (XID 94, and 63 for the remapped row).
    EccStorm,
    /// The temperature sensors keep their current values.
    StuckSensor,
    /// The temperature sensors are wrong by this many degrees. The firmware uses the true temperatures.
    SensorOffset(f64),
    /// Driver calls hang. The GPU itself keeps working.
    BlockedCall,
    /// Hot exhaust air returns to the inlet, which is 20 degrees warmer.
    HotInlet,
    /// All fans have stopped.
    FailedFan,
    /// The memory has bad contact to the heat sink, so it is hot beside a cool die.
    HotMemory,
    /// The machine's power supply signals the GPU to halve its clock.
    PowerBrake,
}

/// The degrees that [`GpuFault::HotInlet`] adds, as a missing blanking panel does. An estimate.
const HOT_INLET_RISE: f64 = 20.0;
/// The factor by which [`GpuFault::HotMemory`] raises the thermal resistance: enough to exceed the memory's limit
/// under load in cool air.
const BAD_CONTACT: f64 = 3.0;

/// The name of a fault is not known.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a known fault; use bus, ecc, stuck, lying:DEGREES, blocked, inlet, fan, memory or brake"
)]
pub struct UnknownFault(String);

impl FromStr for GpuFault {
    type Err = UnknownFault;

    fn from_str(name: &str) -> Result<Self, UnknownFault> {
        Ok(match name {
            "bus" => Self::OffTheBus,
            "ecc" => Self::EccStorm,
            "stuck" => Self::StuckSensor,
            "blocked" => Self::BlockedCall,
            "inlet" => Self::HotInlet,
            "fan" => Self::FailedFan,
            "memory" => Self::HotMemory,
            "brake" => Self::PowerBrake,
            _ => {
                let degrees = name.strip_prefix("lying:").and_then(|degrees| degrees.parse::<f64>().ok());
                let degrees = degrees.filter(|degrees| degrees.abs() <= 200.0);
                Self::SensorOffset(degrees.ok_or_else(|| UnknownFault(name.to_owned()))?)
            }
        })
    }
}

impl fmt::Display for GpuFault {
    /// Writes the name that `from_str` accepts.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OffTheBus => f.write_str("bus"),
            Self::EccStorm => f.write_str("ecc"),
            Self::StuckSensor => f.write_str("stuck"),
            Self::SensorOffset(degrees) => write!(f, "lying:{degrees}"),
            Self::BlockedCall => f.write_str("blocked"),
            Self::HotInlet => f.write_str("inlet"),
            Self::FailedFan => f.write_str("fan"),
            Self::HotMemory => f.write_str("memory"),
            Self::PowerBrake => f.write_str("brake"),
        }
    }
}

/// Why a GPU cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SensorReadError {
    /// The GPU has fallen off the bus (XID 79 with NVIDIA).
    #[error("the GPU has fallen off the bus; restart the machine")]
    OffTheBus,
    /// It has turned itself off because of heat.
    #[error("the GPU was too hot and has turned itself off; cool it and restart the machine")]
    TurnedOff,
    /// The driver call hangs: the caller would wait for ever.
    #[error("the driver does not respond")]
    Blocked,
}

/// The active faults of a GPU.
#[derive(Clone, Debug, Default)]
pub(crate) struct ActiveFaults {
    /// In the order of the variants.
    list: Vec<GpuFault>,
    /// The temperatures of die and memory at which the sensors are stuck.
    pub(crate) stuck_at: Option<(f64, f64)>,
}

impl ActiveFaults {
    /// Returns the degrees that faults add at the inlet.
    pub(crate) fn inlet_rise(&self) -> f64 {
        if self.has(GpuFault::HotInlet) { HOT_INLET_RISE } else { 0.0 }
    }

    /// Returns the factor on the memory's thermal resistance.
    pub(crate) fn memory_resistance_factor(&self) -> f64 {
        if self.has(GpuFault::HotMemory) { BAD_CONTACT } else { 1.0 }
    }

    /// Returns the error of the temperature sensors in degrees.
    pub(crate) fn sensor_offset(&self) -> f64 {
        let degrees = |fault: &GpuFault| match fault {
            GpuFault::SensorOffset(degrees) => Some(*degrees),
            _ => None,
        };
        self.list.iter().find_map(degrees).unwrap_or(0.0)
    }

    /// Activates or clears a fault. `sensed` are the current sensor values of die and memory.
    pub(crate) fn set(&mut self, fault: GpuFault, on: bool, sensed: (f64, f64)) {
        let kind = std::mem::discriminant(&fault);
        self.list.retain(|active| std::mem::discriminant(active) != kind);

        if on {
            self.list.insert(self.list.partition_point(|active| *active < fault), fault);
        }

        if fault == GpuFault::StuckSensor {
            self.stuck_at = on.then(|| self.stuck_at.unwrap_or(sensed));
        }
    }

    /// Returns whether a fault is active.
    pub(crate) fn has(&self, fault: GpuFault) -> bool {
        self.list.contains(&fault)
    }

    /// Returns the active faults.
    pub(crate) fn list(&self) -> &[GpuFault] {
        &self.list
    }
}
