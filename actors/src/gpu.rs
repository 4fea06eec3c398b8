//! GPU monitoring and clock control: the interface to a device with a temperature, power and a clock.
//!
//! ```text
//! actor        polls one GPU, runs its controller, and publishes the assessment
//! clock        sends the governor's commands to the driver, and always releases the clock limit on exit
//! readings     the latest assessed reading of every GPU, and what others derive from them
//! progress     whether a GPU's shards make progress, which is better evidence than an unresponsive driver
//! hold_file    stores the faults of the GPUs
//! diagnostics  recordings and rechecks for admins
//! ```

mod actor;
mod clock;
mod diagnostics;
mod hold_file;
mod progress;
mod readings;
#[cfg(test)]
mod tests;

use std::error::Error;

use futures::future::BoxFuture;
use helixflow_control::{ClockLimitMethod, ReadDepth};
use helixflow_model::{GpuInfo, GpuReading, MegaHertz};

pub(crate) use actor::{Alarm, GpuActor, GpuPlan};
pub(crate) use clock::{Clock, RELEASE_LIMIT, Releases};
pub use diagnostics::{GpuDesk, GpuDiagnostics};
pub use hold_file::{HoldFile, boot_id};
pub use readings::GpuWatch;
pub(crate) use readings::Readings;

/// Why a device could not be read.
pub type GpuAccessError = Box<dyn Error + Send + Sync>;

/// The error of a GPU that is certainly gone. Its driver is not suspected, even if all of its GPUs have this error.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct GpuLost(pub GpuAccessError);

/// Why a clock limit was not set.
#[derive(Debug, thiserror::Error)]
pub enum ClockError {
    /// The node may not set it at all.
    #[error("{why}; the GPU is only monitored")]
    NotPermitted {
        /// The reason, and who could change that.
        why: String,
    },
    /// The node's configuration forbids it.
    #[error("the node's configuration has `read_only_gpus = true`")]
    ReadOnly,
    /// This attempt failed.
    #[error("the clock limit was not set")]
    Failed(#[source] GpuAccessError),
}

/// A device with a temperature, power and memory.
pub trait Gpu: Send + Sync + 'static {
    /// Returns what does not change while the node runs.
    fn info(&self) -> &GpuInfo;

    /// Reads the GPU. Must not block the polling thread. It may never return where a driver is in trouble: then it is
    /// dropped at its deadline, after which the GPU can be read again.
    fn read(&self) -> BoxFuture<'_, Result<GpuReading, GpuAccessError>>;

    /// Reads the GPU as [`Self::read`] does, but may repeat earlier values for those beyond a depth.
    fn read_to(&self, _: ReadDepth) -> BoxFuture<'_, Result<GpuReading, GpuAccessError>> {
        self.read()
    }

    /// Limits the clock of the compute units, and returns by which means. `None` releases what this node has set, also
    /// in an earlier process, and leaves the limits of other programs. It may never return either, and may be dropped
    /// at any await; of two calls the later one counts.
    fn limit_clock(&self, clock: Option<MegaHertz>) -> BoxFuture<'_, Result<ClockLimitMethod, ClockError>>;

    /// Returns whether the driver may have forgotten the limit since the last call. A driver without persistence mode
    /// forgets a GPU's settings when the last program that uses the GPU ends.
    fn may_have_forgotten_limit(&self) -> bool {
        false
    }

    /// Forgets the limit that this node has set, because another program has set the clock since: it must not be
    /// released later.
    fn forget_clock_limit(&self);
}
