//! The GPUs of a node: real ones, or simulated ones on a machine without any.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use helixflow_actors::Gpu;
use helixflow_model::{Bytes, DeviceReading, InventoryGpu};
use tokio::time::timeout;

use super::allocation::DeviceAllocator;
use super::gpus::HardwareGpus;
use super::read_only::ReadOnlyGpu;
use super::simulated::{self, SimulatedConfig, SimulatedGpu};
use super::topology::{self, GpuLinks};
use super::traits::traits;

/// Time limit for the first reading of a GPU.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The GPUs of a node, all of one kind.
pub(crate) struct NodeGpus {
    pub(crate) all: Vec<Arc<dyn Gpu>>,
    /// The same GPUs if they are simulated: their work is done on the CPU, and they can be controlled over HTTP.
    pub(crate) simulated: Vec<Arc<SimulatedGpu>>,
    links: Vec<GpuLinks>,
    /// The partitions of each GPU; none for a GPU that did not answer.
    devices: Vec<Vec<DeviceReading>>,
}

impl NodeGpus {
    /// Returns the GPUs if there are any, else the simulated GPUs of the configuration. It reads each once, so it must be called
    /// before their actors start, which must get every later reading.
    pub(crate) async fn detect(hardware: Option<&HardwareGpus>, config: &SimulatedConfig) -> Self {
        let mut all = hardware.map(HardwareGpus::gpus).unwrap_or_default();
        let mut simulated = Vec::new();
        let links = match hardware.filter(|_| !all.is_empty()) {
            Some(hardware) => all.iter().map(|gpu| hardware.links(&gpu.info().gpu)).collect(),
            None => {
                tracing::info!(simulated = ?config, "no GPU available; using simulated GPUs");
                simulated = simulated::gpus(config).unwrap_or_default();
                all = simulated.iter().map(|gpu| Arc::clone(gpu) as Arc<dyn Gpu>).collect();
                simulated::links(config)
            }
        };

        let readings = join_all(all.iter().map(|gpu| timeout(READ_TIMEOUT, gpu.read()))).await;
        let devices = readings.into_iter().map(|reading| Some(reading.ok()?.ok()?.devices));
        let devices = devices.map(Option::unwrap_or_default).collect();
        Self { all, simulated, links, devices }
    }

    /// Lets no order of the node's actors reach these GPUs.
    pub(crate) fn make_read_only(&mut self) {
        tracing::info!("GPUs are read-only; their clocks and power limits stay as they are");

        for gpu in &mut self.all {
            *gpu = Arc::new(ReadOnlyGpu(Arc::clone(gpu)));
        }
    }

    /// Returns the memory of all GPUs that answered; `None` if none did. Simulated ones share the machine's.
    pub(crate) fn memory(&self) -> Option<Bytes> {
        Some(Bytes(self.sizes().sum())).filter(|memory| memory.0 > 0)
    }

    fn sizes(&self) -> impl Iterator<Item = u64> {
        self.devices.iter().map(|devices| devices.iter().map(|device| device.memory_total.0).sum())
    }

    /// Describes the GPUs, and divides the node's memory between them by their sizes. One that did not answer counts like the
    /// largest, so that it is usable if it recovers.
    pub(crate) fn inventory(&self, offered: Bytes) -> Vec<InventoryGpu> {
        let total = self.memory().map_or(self.all.len() as u64, |memory| memory.0);
        let largest = self.sizes().max().unwrap_or(0).max(1);
        let sizes = self.sizes().map(|size| if size == 0 { largest } else { size });
        let gpus = self.all.iter().zip(&self.devices).zip(sizes).zip(topology::groups(&self.links));
        gpus.map(|(((gpu, devices), size), (nvlink_group, pcie_group))| InventoryGpu {
            id: gpu.info().gpu.clone(),
            name: gpu.info().name.clone(),
            traits: traits(gpu.info()),
            memory: Bytes((u128::from(offered.0) * u128::from(size) / u128::from(total)) as u64),
            nvlink_group,
            pcie_group,
            is_partitioned: devices.len() > 1,
        })
        .collect()
    }

    /// Returns an allocator that gives replicas their GPUs.
    pub(crate) fn allocator(&self) -> DeviceAllocator {
        let simulated = self.simulated.iter().cloned().map(Some).chain(std::iter::repeat(None));
        let gpus = self.all.iter().map(|gpu| gpu.info());
        let mut allocator = DeviceAllocator::new(
            gpus.zip(simulated).map(|(info, simulated)| (info.gpu.clone(), traits(info), simulated)),
        );

        for (gpu, _) in self.all.iter().zip(&self.devices).filter(|(_, devices)| devices.len() > 1) {
            allocator.mark_partitioned(&gpu.info().gpu);
        }

        allocator
    }
}
