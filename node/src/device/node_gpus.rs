//! The GPUs of a node: real ones, or simulated ones on a machine without any.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use helixflow_actors::Gpu;
use helixflow_model::Bytes;
use tokio::time::timeout;

use super::allocation::DeviceAllocator;
use super::gpus::HardwareGpus;
use super::simulated::{self, SimulatedConfig, SimulatedGpu};
use super::traits::traits;

/// Time limit for the first reading of a GPU.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The GPUs of a node, all of one kind.
pub(crate) struct NodeGpus {
    pub(crate) all: Vec<Arc<dyn Gpu>>,
    /// The same GPUs if they are simulated: their work is done on the CPU, and they can be controlled over HTTP.
    pub(crate) simulated: Vec<Arc<SimulatedGpu>>,
}

impl NodeGpus {
    /// Returns the GPUs if there are any, else the simulated GPUs of the configuration.
    pub(crate) fn detect(hardware: Option<&HardwareGpus>, config: &SimulatedConfig) -> Self {
        let all = hardware.map(HardwareGpus::gpus).unwrap_or_default();
        if !all.is_empty() {
            return Self { all, simulated: Vec::new() };
        }
        tracing::info!(simulated = ?config, "no GPU available; using simulated GPUs");
        let simulated = simulated::gpus(config).unwrap_or_default();
        let all = simulated.iter().map(|gpu| Arc::clone(gpu) as Arc<dyn Gpu>).collect();
        Self { all, simulated }
    }

    /// Returns the memory of all GPUs that answer; `None` if none does. Simulated ones share the machine's.
    pub(crate) async fn memory(&self) -> Option<Bytes> {
        let readings = join_all(self.all.iter().map(|gpu| timeout(READ_TIMEOUT, gpu.read()))).await;
        let devices = readings.into_iter().flatten().flatten().flat_map(|reading| reading.devices);
        Some(Bytes(devices.map(|device| device.memory_total.0).sum())).filter(|memory| memory.0 > 0)
    }

    /// Returns an allocator that assigns replicas to the GPUs.
    pub(crate) fn allocator(&self) -> DeviceAllocator {
        let simulated = self.simulated.iter().cloned().map(Some).chain(std::iter::repeat(None));
        let gpus = self.all.iter().map(|gpu| gpu.info());
        DeviceAllocator::new(
            gpus.zip(simulated).map(|(info, simulated)| (info.gpu.clone(), traits(info), simulated)),
        )
    }
}
