//! A GPU: its kind, its limits, and the states that its node derives from its readings.

use serde::{Deserialize, Serialize};

use crate::{GpuId, MegaHertz, MilliCelsius, MilliWatts};

/// The source of a GPU's readings. The Raft log stores it by position, so append new variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeviceKind {
    /// An NVIDIA GPU, read through NVML.
    Nvidia,
    /// An AMD GPU, read through the files of the amdgpu driver.
    Amd,
    /// A physical model instead of a GPU, heated by the load of the CPU.
    Simulated,
}

/// The properties of a GPU that are constant while its driver is loaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuInfo {
    /// The id of the GPU.
    pub gpu: GpuId,
    /// The product name.
    pub name: String,
    /// The source of its readings.
    pub kind: DeviceKind,
    /// Its own limits.
    pub limits: GpuLimits,
}

/// The limits of a GPU, which differ by product. `None` where the driver does not report one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuLimits {
    /// The highest die temperature at which the firmware does not lower the clock.
    pub operating: Option<MilliCelsius>,
    /// The temperature at which the hardware halves the clock.
    pub slowdown: Option<MilliCelsius>,
    /// The temperature at which the hardware turns the GPU off.
    pub shutdown: Option<MilliCelsius>,
    /// The highest operating temperature of the memory.
    pub memory: Option<MilliCelsius>,
    /// The lowest power limit that can be set.
    #[serde(rename = "power_least")]
    pub min_power: Option<MilliWatts>,
    /// The highest power limit that can be set.
    #[serde(rename = "power_most")]
    pub max_power: Option<MilliWatts>,
    /// The lowest clock of the compute units that can be set.
    #[serde(rename = "clock_least")]
    pub min_clock: Option<MegaHertz>,
    /// The highest clock of the compute units that can be set.
    #[serde(rename = "clock_most")]
    pub max_clock: Option<MegaHertz>,
}

/// The thermal band of a GPU, by which routing and placement decide.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Band {
    /// Far from every limit.
    #[default]
    Cool,
    /// The GPU gets less work than a cool one.
    Warm,
    /// The GPU is close to its limit, or its sensors are unreliable.
    Hot,
    /// The GPU is at its limit and gets no new work.
    Critical,
}

/// Which work a GPU may get, from the least to the most restricted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SchedulingState {
    /// All work.
    #[default]
    #[serde(rename = "full")]
    Active,
    /// Back from quarantine: like cordoned, until the GPU has worked for a while.
    Probation,
    /// It serves its shards, but gets no new ones.
    #[serde(rename = "no-new-shards")]
    Cordoned,
    /// The GPU's shards move elsewhere, and it gets only the requests that would otherwise fail or queue.
    #[serde(rename = "drain")]
    Draining,
    /// No work.
    #[serde(rename = "quarantine")]
    Quarantined,
}

impl SchedulingState {
    /// Whether new shards may be placed on the GPU.
    pub const fn accepts_shards(self) -> bool {
        matches!(self, Self::Active)
    }

    /// Whether the GPU may keep the shards it has.
    pub const fn keeps_shards(self) -> bool {
        matches!(self, Self::Active | Self::Probation | Self::Cordoned)
    }
}

/// Who controls the clock of a GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClockControl {
    /// Nobody: the node lacks the permission, or the GPU has no such control.
    #[default]
    MonitorOnly,
    /// The node's governor.
    Governed,
    /// Another program has set it, so the node does not change it.
    Foreign,
}

macro_rules! text_names {
    ($($name:ident { $($variant:ident = $text:literal),* $(,)? })*) => {$(
        impl $name {
            /// Returns the name as users see it.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),* }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }
    )*};
}

text_names! {
    DeviceKind { Nvidia = "nvidia", Amd = "amd", Simulated = "simulated" }
    Band { Cool = "cool", Warm = "warm", Hot = "hot", Critical = "critical" }
    SchedulingState {
        Active = "full", Probation = "probation", Cordoned = "no-new-shards", Draining = "drain",
        Quarantined = "quarantine",
    }
    ClockControl { MonitorOnly = "monitor-only", Governed = "governed", Foreign = "foreign" }
}
