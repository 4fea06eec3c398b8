//! The GPU runtime: runs the kernels in `kernels/` on a GPU through its vendor's driver, or on a CPU emulator.
//!
//! ```text
//! api       the functions of CUDA, HIP or the emulator, found at run time
//! driver    a device that calls them in this process
//! process   a device in a process of its own, since a driver call may never return
//! ```
//! The engine decides which kernels run with which arguments. As with any driver, nothing checks the addresses in them.

mod api;
mod driver;
mod process;

pub use api::{ComputeApi, Emulation};
pub use driver::DriverDevice;
pub use process::{DeviceProcess, serve_device};
use serde::{Deserialize, Serialize};

/// An address in a device's memory; 0 for none.
pub type DeviceAddress = u64;

/// One run of a kernel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelLaunch {
    /// The kernel's name.
    pub kernel: String,
    /// The number of blocks in each dimension.
    pub grid: [u32; 3],
    /// The threads of a block.
    pub threads: u32,
    /// The fields of the kernel's structure, in order.
    pub arguments: Vec<u64>,
}

/// A device cannot be used any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum GpuError {
    /// The driver's library or one of its functions is missing.
    #[error("the GPU's driver cannot be loaded ({0}): install NVIDIA driver 525 or later, or ROCm 6 or 7")]
    NoDriver(String),
    /// The library is there, but this function has returned this code before a GPU was opened.
    #[error(
        "the GPU's driver does not start ({0} failed with error {1}): let this user open /dev/nvidia* or /dev/kfd, reboot if \
         the driver was upgraded, and see dmesg"
    )]
    DriverStart(String, i32),
    /// The machine has no real GPU.
    #[error("no GPU was found: see the node's log, and install NVIDIA driver 525 or later, or ROCm 6 or 7")]
    NoGpu,
    /// One of AMD's GPUs cannot be given to a process.
    #[error(
        "an AMD GPU lacks the unique id that ROCm needs to select it: check unique_id in sysfs, or use an attached engine"
    )]
    NoUniqueId,
    /// The driver accepts none of the generated code, and has returned these codes for it.
    #[error(
        "there are no kernels for {0} (loading them failed with errors {1:?}): use NVIDIA Ampere or later, AMD MI300, \
         or an attached engine"
    )]
    NoKernels(String, Vec<i32>),
    /// The memory does not suffice.
    #[error(
        "the GPU is out of memory: use a smaller model or a shorter context, or lower the node's `memory`"
    )]
    OutOfMemory,
    /// A function of the driver has returned this code.
    #[error("{0} failed with error {1}: check dmesg for GPU faults")]
    Call(String, i32),
    /// The device's process has ended or does not answer.
    #[error("the GPU's process {0}")]
    Process(String),
    /// A graph or a download does not exist.
    #[error("the engine referred to a graph or download that does not exist on the device; report this")]
    NotBegun,
}

/// A device with one queue: copies and graphs take effect in the order of the calls. A failure may show only in a later call.
pub trait ComputeDevice: Send {
    /// Returns memory with undefined content, which lasts as long as the device.
    fn allocate(&mut self, bytes: usize) -> Result<DeviceAddress, GpuError>;

    /// Queues a copy to the device.
    fn upload(&mut self, to: DeviceAddress, bytes: &[u8]) -> Result<(), GpuError>;

    /// Stores kernels as the graph with this number, in place of any other.
    fn record(&mut self, graph: usize, kernels: Vec<KernelLaunch>) -> Result<(), GpuError>;

    /// Queues the kernels of a graph.
    fn launch(&mut self, graph: usize) -> Result<(), GpuError>;

    /// Queues a copy of some pieces of memory, each with its length, and an event after it.
    fn download(&mut self, pieces: Vec<(DeviceAddress, usize)>) -> Result<(), GpuError>;

    /// Waits for the event of the oldest download, and returns its bytes.
    fn receive(&mut self) -> Result<Vec<u8>, GpuError>;
}
