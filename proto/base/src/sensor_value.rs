//! A sensor value and its validity. An unsupported sensor is not a fault; a sensor that stopped reporting is.

use serde::{Deserialize, Serialize};

/// The value of one sensor.
///
/// Drivers report each reading as `Unsupported`, `Missing` or `Live`. `helixflow_control::GpuControl` corrects that by the
/// earlier readings: a sensor that never worked is `Unsupported`, one that stopped is `Missing`, and one whose value no
/// longer follows the GPU is `Frozen`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SensorValue<T> {
    /// The GPU has no such sensor.
    #[default]
    Unsupported,
    /// The sensor returns an error.
    Missing,
    /// The value has not changed although the GPU has.
    Frozen(T),
    /// The sensor works.
    Live(T),
}

impl<T> SensorValue<T> {
    /// Returns the value if it can be trusted.
    pub fn live(self) -> Option<T> {
        match self {
            Self::Live(value) => Some(value),
            Self::Unsupported | Self::Missing | Self::Frozen(_) => None,
        }
    }

    /// Returns the value, also if it is frozen.
    pub fn read(self) -> Option<T> {
        match self {
            Self::Live(value) | Self::Frozen(value) => Some(value),
            Self::Unsupported | Self::Missing => None,
        }
    }

    /// Whether the sensor has stopped working.
    pub const fn is_faulty(&self) -> bool {
        matches!(self, Self::Missing | Self::Frozen(_))
    }

    /// Converts the value and keeps the state.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> SensorValue<U> {
        match self {
            Self::Unsupported => SensorValue::Unsupported,
            Self::Missing => SensorValue::Missing,
            Self::Frozen(value) => SensorValue::Frozen(convert(value)),
            Self::Live(value) => SensorValue::Live(convert(value)),
        }
    }
}
