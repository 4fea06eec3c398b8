//! One reading of the sensors of a GPU.

use serde::{Deserialize, Serialize};

use crate::{Bytes, ClockReasons, DeviceId, MegaHertz, MilliCelsius, MilliWatts, Permille, SensorValue};

/// The values of all sensors of a GPU at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuReading {
    /// Temperature of the die; of its hottest spot where the GPU has such a sensor.
    pub core: SensorValue<MilliCelsius>,
    /// Temperature of the memory.
    pub memory: SensorValue<MilliCelsius>,
    /// Degrees left until the firmware lowers the clock, as the driver reports them. It covers spots that no other sensor sees.
    pub margin: SensorValue<MilliCelsius>,
    /// Power draw at this moment, or the average of about a second where the driver offers nothing else.
    pub power: SensorValue<MilliWatts>,
    /// The power limit that the firmware enforces now.
    pub power_limit: SensorValue<MilliWatts>,
    /// Clock of the compute units.
    pub core_clock: SensorValue<MegaHertz>,
    /// Clock of the memory.
    pub memory_clock: SensorValue<MegaHertz>,
    /// Share of time in which the GPU was busy.
    pub utilization: SensorValue<Permille>,
    /// Fan speed as a share of its full speed: the intended one of NVIDIA's GPUs, the measured one of AMD's.
    pub fan: SensorValue<Permille>,
    /// Why the clock is below its highest value.
    pub reasons: SensorValue<ClockReasons>,
    /// Memory errors since the driver was loaded.
    pub ecc: SensorValue<EccErrors>,
    /// Memory rows that were replaced by spare ones.
    pub remapping: SensorValue<RowRemapping>,
    /// The PCIe link to the machine.
    pub pcie: SensorValue<PcieLink>,
    /// What the GPU needs to recover from its faults. Its node acts on it, so reports leave it out.
    pub recovery: RecoveryAction,
    /// The health of the GPU's hardware and links. Reports leave that out too.
    pub hardware: HardwareHealth,
    /// Fault events since the last reading, one entry for each code.
    pub faults: Vec<FaultEvent>,
    /// The readings of the devices on the GPU.
    pub devices: Vec<DeviceReading>,
}

impl GpuReading {
    /// Whether a temperature sensor has stopped working. Such a GPU is treated as hot.
    pub const fn is_blind(&self) -> bool {
        self.core.is_faulty() || self.memory.is_faulty() || self.margin.is_faulty()
    }
}

/// One reading of a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceReading {
    /// The device.
    pub device: DeviceId,
    /// Whether it is a whole GPU or a partition.
    pub partition: Partition,
    /// Total memory.
    pub memory_total: Bytes,
    /// Used memory.
    pub memory_used: Bytes,
}

/// The kind of partition that a device is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Partition {
    /// The whole GPU.
    #[default]
    Whole,
    /// A MIG instance of an NVIDIA GPU.
    Mig,
    /// A compute partition of an AMD GPU.
    Amd,
}

/// Numbers of memory errors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EccErrors {
    /// Errors that the hardware corrected.
    pub corrected: u64,
    /// Errors that lost data.
    pub uncorrected: u64,
}

/// Memory rows that were replaced by spare ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowRemapping {
    /// Rows replaced after corrected errors.
    pub corrected: u32,
    /// Rows replaced after uncorrected errors.
    pub uncorrected: u32,
    /// Whether a replacement waits for a reset of the GPU.
    pub pending: bool,
    /// Whether a row could not be replaced. The GPU must then be exchanged.
    pub failed: bool,
}

/// What a GPU needs to recover from its faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecoveryAction {
    /// Nothing.
    #[default]
    None,
    /// A reset, before which it can finish its work.
    Drain,
    /// A reset of the GPU or its machine, without which it cannot work.
    Reset,
}

/// The driver's view of a GPU's hardware and of its links to other GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardwareHealth {
    /// Whether the driver calls the GPU lost.
    pub is_lost: bool,
    /// Whether an uncorrected memory error costs only the application that it hits.
    pub contains_errors: bool,
    /// Whether the GPU's SRAM has had more uncorrected errors than its maker accepts.
    pub exceeds_sram_threshold: bool,
    /// The number of active NVLinks; `None` if it is unknown, or the GPU has none.
    pub nvlinks: Option<u8>,
    /// The GPU's connection to the NVSwitches.
    pub fabric: FabricHealth,
}

/// The health of a GPU's connection to the NVSwitches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FabricHealth {
    /// The driver reports no fault, or the GPU has no fabric.
    #[default]
    Healthy,
    /// The fabric works with less bandwidth.
    Degraded,
    /// The GPU is not registered with the fabric, or its routes are broken.
    Failed,
}

/// The PCIe link to the machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PcieLink {
    /// The current PCIe generation.
    pub generation: u8,
    /// The current number of lanes.
    pub width: u8,
    /// Packets that were resent since the driver was loaded.
    pub replays: u32,
}

/// A fault reported by the driver; for NVIDIA an XID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultEvent {
    /// The fault code of the driver.
    pub code: u32,
    /// The number of occurrences since the last reading, at least 1.
    pub count: u32,
}
