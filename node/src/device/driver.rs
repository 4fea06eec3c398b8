//! The interface that each GPU driver implements for its GPUs, inside the driver process.
//!
//! Every call here may block for as long as the driver hangs; that is why it runs in a process of its own.

use std::sync::Arc;
use std::time::Duration;

use helixflow_control::ReadDepth;
use helixflow_model::{FaultEvent, GpuId, GpuInfo, GpuReading, MegaHertz, MilliWatts, SensorValue};
use serde::{Deserialize, Serialize};

use super::topology::GpuLinks;

/// A driver, or one of its GPUs, that is yet to be opened. Opening may fail or hang; a failure is retried.
pub(super) struct Probe<T> {
    /// The name for people: `NVIDIA GPU 3`.
    pub(super) name: String,
    /// Opens it. The error text continues a sentence that begins with the name: `does not answer: ...`.
    pub(super) open: Box<dyn FnMut() -> Result<T, String> + Send>,
}

/// The GPUs that a driver lists, each of which is opened on its own.
#[derive(Default)]
pub(super) struct Enumeration {
    /// The GPUs.
    pub(super) gpus: Vec<Probe<Box<dyn Driver>>>,
    /// Why the driver has no GPUs, if it is not installed or lists none that can be used. This is no error.
    pub(super) absent: Option<String>,
}

/// Receives fault events with the GPU that has had them, from any thread.
pub(super) type FaultSink = Arc<dyn Fn(GpuId, FaultEvent) + Send + Sync>;

/// One GPU.
pub(super) trait Driver: Send {
    /// Returns the GPU's identity and limits.
    fn info(&self) -> &GpuInfo;

    /// Returns how the GPU is connected to the others. Called once after opening.
    fn links(&self) -> GpuLinks;

    /// Subscribes to fault events, where the driver has any. Called once after opening and before each reading, because
    /// a driver that refuses now may accept later.
    fn subscribe_faults(&mut self, _sink: &FaultSink) {}

    /// Reads the values up to a depth, and leaves the others at their defaults. Fault events go to the sink instead. Every sensor of a
    /// lost GPU is `Missing`.
    fn read(&mut self, depth: ReadDepth) -> GpuReading;

    /// Checks whether this process may change settings, as far as that can be found out without changing any.
    fn check_permission(&mut self) -> Result<(), DriverError>;

    /// Locks the clock of the compute units at or below `max`.
    fn lock_clock(&mut self, max: MegaHertz) -> Result<(), DriverError>;

    /// Removes the clock lock.
    fn reset_clock(&mut self) -> Result<(), DriverError>;

    /// Returns the current power limit.
    fn power_limit(&mut self) -> Result<MilliWatts, DriverError>;

    /// Sets the power limit.
    fn set_power_limit(&mut self, limit: MilliWatts) -> Result<(), DriverError>;
}

/// Why a driver call failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub(super) enum DriverError {
    /// This process lacks the permission.
    #[error("{0}")]
    NotPermitted(String),
    /// The GPU has no such setting.
    #[error("{0}")]
    Unsupported(String),
    /// The driver failed this time; a retry may succeed.
    #[error("{0}")]
    Failed(String),
}

/// One watt in milliwatts. Drivers round power limits down to whole watts, so only whole watts are set: a limit that is
/// read back must equal the one that was written.
pub(super) const WATT: u32 = 1000;

/// Rounds down to whole watts.
pub(super) const fn whole_watts(power: MilliWatts) -> MilliWatts {
    MilliWatts(power.0 / WATT * WATT)
}

/// Blocks this thread of the driver process, which has no async runtime.
#[expect(clippy::disallowed_methods, reason = "the driver process is never part of a simulation")]
pub(super) fn sleep(time: Duration) {
    std::thread::sleep(time);
}

/// Combines two sensor values: the pair is missing, or unsupported, as soon as one of the two is.
pub(super) fn zip<A, B>(first: SensorValue<A>, second: SensorValue<B>) -> SensorValue<(A, B)> {
    match (first, second) {
        (SensorValue::Missing, _) | (_, SensorValue::Missing) => SensorValue::Missing,
        (SensorValue::Live(first), SensorValue::Live(second)) => SensorValue::Live((first, second)),
        _ => SensorValue::Unsupported,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_is_missing_as_soon_as_one_half_is() {
        assert_eq!(zip(SensorValue::Live(1), SensorValue::Live(2)), SensorValue::Live((1, 2)));
        assert_eq!(zip(SensorValue::<u8>::Unsupported, SensorValue::Live(2)), SensorValue::Unsupported);
        assert_eq!(zip(SensorValue::<u8>::Unsupported, SensorValue::<u8>::Missing), SensorValue::Missing);
    }
}
