//! GPU clock throttle reasons, as NVML's bit mask. Other vendors' reasons are mapped to these bits.

use serde::{Deserialize, Serialize};

/// A set of reasons (`nvmlClocksEventReasons` of nvml.h).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClockReasons(pub u32);

impl ClockReasons {
    /// The GPU is idle.
    pub const IDLE: Self = Self(0x1);
    /// A clock limit is set, by HelixFlow or another program.
    pub const REQUESTED: Self = Self(0x2);
    /// The software keeps the GPU within its power limit.
    pub const POWER_CAP: Self = Self(0x4);
    /// The hardware lowers the clock by half or more; set together with [`Self::HARDWARE_THERMAL`] or [`Self::POWER_BRAKE`].
    pub const HARDWARE_SLOWDOWN: Self = Self(0x8);
    /// The GPU runs at the same clock as others in its group.
    pub const SYNC_BOOST: Self = Self(0x10);
    /// The firmware lowers the clock because of the temperature.
    pub const SOFTWARE_THERMAL: Self = Self(0x20);
    /// The hardware lowers the clock by half or more because of the temperature.
    pub const HARDWARE_THERMAL: Self = Self(0x40);
    /// The hardware lowers the clock because the power supply of the machine asks for it.
    pub const POWER_BRAKE: Self = Self(0x80);

    const NAMES: [(Self, &'static str); 8] = [
        (Self::IDLE, "idle"),
        (Self::REQUESTED, "requested"),
        (Self::POWER_CAP, "power-cap"),
        (Self::HARDWARE_SLOWDOWN, "hardware-slowdown"),
        (Self::SYNC_BOOST, "sync-boost"),
        (Self::SOFTWARE_THERMAL, "software-thermal"),
        (Self::HARDWARE_THERMAL, "hardware-thermal"),
        (Self::POWER_BRAKE, "power-brake"),
    ];

    /// Whether the set contains any of reasons reasons.
    pub const fn contains_any(self, reasons: Self) -> bool {
        self.0 & reasons.0 != 0
    }

    /// Returns the union of both sets.
    #[must_use]
    pub const fn union(self, reasons: Self) -> Self {
        Self(self.0 | reasons.0)
    }

    /// Whether the firmware or the hardware lowers the clock because of heat. A clock limit of HelixFlow does not count.
    pub const fn is_thermal(self) -> bool {
        self.contains_any(Self(Self::SOFTWARE_THERMAL.0 | Self::HARDWARE_THERMAL.0))
    }

    /// Returns the names of the known reasons in the set, in the order of their bits.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Self::NAMES.into_iter().filter(move |(reason, _)| self.contains_any(*reason)).map(|(_, name)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_have_names_and_thermal_ones_are_recognized() {
        let reasons = ClockReasons::POWER_CAP.union(ClockReasons::SOFTWARE_THERMAL);
        assert_eq!(Vec::from_iter(reasons.names()), ["power-cap", "software-thermal"]);
        assert!(reasons.is_thermal());
        assert!(!ClockReasons::POWER_BRAKE.union(ClockReasons::HARDWARE_SLOWDOWN).is_thermal());
    }
}
