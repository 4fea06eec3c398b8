//! The device layer: this machine's GPUs, or simulated GPUs on a machine without any.
//!
//! A driver call can hang forever, and then blocks its whole process. So a node never calls a GPU driver itself: it
//! starts a child process that does, the driver process, and replaces it when a call hangs.
//!
//! ```text
//! node_gpus     all GPUs of the node, real or simulated   allocation  which GPU a replica runs on
//! simulated       a physical model, heated by the CPU's work  traits      the compute features of a GPU
//! gpus            the GPUs as the node's actors use them      clock       limits the clock of a GPU
//! supervisor      starts and replaces the driver process      journal     the clock limits that are set, on disk
//! driver_process  that process, with one thread a GPU       driver      the interface that nvml and amdgpu implement
//! read_only       a GPU that takes no orders                  protocol    the messages between node and driver process
//! ```

mod allocation;
mod amdgpu;
mod clock;
mod driver;
mod driver_process;
mod gpus;
mod journal;
mod node_gpus;
mod nvml;
mod protocol;
mod read_only;
mod simulated;
mod supervisor;
mod topology;
mod traits;

use std::path::Path;
use std::sync::Arc;

use helixflow_env::Disk;
use helixflow_model::Bytes;

pub(crate) use allocation::{DeviceAllocation, DeviceAllocator};
pub(crate) use gpus::{DriverProbe, GpuOptions, probe_drivers};
pub(crate) use node_gpus::NodeGpus;
pub use simulated::SimulatedConfig;
pub(crate) use simulated::router as simulated_router;

pub use driver_process::{DriverPaths, DriverProcessError, run_driver_process};
pub use gpus::{ActiveClockLimit, HardwareGpus};
pub use journal::JournalError;
pub use supervisor::{DriverProgram, Timeouts};

/// Returns the size of the machine's memory.
pub(crate) fn machine_memory() -> Bytes {
    simulated::memory().total
}

/// Returns on how many GPUs the node with this data folder has set a clock limit.
pub(crate) fn count_limited_gpus(disk: Arc<dyn Disk>, folder: &Path) -> Result<usize, JournalError> {
    Ok(journal::Journal::open(disk, folder)?.gpus().len())
}
