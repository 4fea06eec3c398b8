//! Loads the built-in engine's layers onto GPUs, with one child process per GPU.

use std::process::Command;

use helixflow_engine::EngineOptions;
use helixflow_engine::compute::gpu::{GpuModel, measure_weight_rate};
use helixflow_engine::compute::{Limits, LoadError, LocalLayers, OutputLayer, Pipeline};
use helixflow_engine::tensors::TensorSource;
use helixflow_gpu::{ComputeApi, DeviceProcess, Emulation, GpuError};
use helixflow_model::{Bytes, DeviceKind, LayerRange};

use super::STALL_LIMIT;
use crate::config::Processor;
use crate::device::{DeviceAllocation, DriverProgram};

/// The arguments with which this binary serves a device.
const PROCESS_ARGUMENTS: [&str; 2] = ["node", "run-device"];

/// How much a device gets to do at a time.
#[derive(Clone, Copy)]
struct Sizes {
    max_batched_tokens: usize,
    sequences: usize,
    measured_rows: usize,
}

/// The measured matrix has 272 MiB, more than a GPU's caches.
const ON_A_GPU: Sizes = Sizes { max_batched_tokens: 256, sequences: 128, measured_rows: 65_536 };
/// Emulation is so slow that larger batches of the default model would count as a stall.
const EMULATED: Sizes = Sizes { max_batched_tokens: 16, sequences: 8, measured_rows: 64 };

/// The devices of one shard.
#[derive(Clone)]
pub(crate) struct ShardDevices {
    api: ComputeApi,
    sizes: Sizes,
    /// For each, the environment variable that hides all other GPUs.
    visible: Vec<Option<(String, String)>>,
}

impl ShardDevices {
    /// Returns a device for each of the GPUs; `None` if the CPU computes.
    pub(crate) fn of(
        processor: Processor,
        gpus: Option<&DeviceAllocation>,
    ) -> Result<Option<Self>, GpuError> {
        let visible = gpus.map_or_else(|| vec![None], DeviceAllocation::each_visible_device);
        let (api, sizes) = match (processor, gpus.map(|gpus| gpus.traits().kind)) {
            (Processor::Cpu, _) => return Ok(None),
            (Processor::Emulated, _) => (ComputeApi::Emulated(Emulation::default()), EMULATED),
            (Processor::Gpu, Some(DeviceKind::Nvidia)) => (ComputeApi::Cuda, ON_A_GPU),
            (Processor::Gpu, Some(DeviceKind::Amd)) if visible.contains(&None) => {
                return Err(GpuError::NoUniqueId);
            }
            (Processor::Gpu, Some(DeviceKind::Amd)) => (ComputeApi::Hip, ON_A_GPU),
            (Processor::Gpu, _) => return Err(GpuError::NoGpu),
        };
        Ok(Some(Self { api, sizes, visible }))
    }

    fn command(&self, gpu: usize) -> Result<Command, GpuError> {
        let program = DriverProgram::this_binary(&PROCESS_ARGUMENTS)?;
        let mut command = Command::new(program.path);
        command.args(program.arguments).envs(self.visible.get(gpu).cloned().flatten());
        Ok(command)
    }

    fn start(&self, gpu: usize) -> Result<DeviceProcess, GpuError> {
        DeviceProcess::start(self.command(gpu)?, self.api, STALL_LIMIT)
    }

    /// Returns the weights that the first one multiplies in a second.
    pub(crate) fn measure(&self) -> Result<Bytes, GpuError> {
        measure_weight_rate(&mut self.start(0)?, self.sizes.measured_rows)
    }

    pub(crate) fn engine_options(&self) -> EngineOptions {
        let Sizes { max_batched_tokens: rows, sequences, .. } = self.sizes;
        let usual = EngineOptions::default();
        EngineOptions { sequences, prefill_rows: rows, queue: usual.queue.max(2 * sequences), ..usual }
    }

    /// Loads an equal share of the layers onto each. `limits` are those that all shards of a split replica have.
    pub(crate) fn load(
        &self,
        source: &dyn TensorSource,
        layers: LayerRange,
        output: OutputLayer,
        mut limits: Limits,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Box<dyn LocalLayers>, LoadError> {
        if output == OutputLayer::WithLastLayer {
            limits.max_batched_tokens = self.sizes.max_batched_tokens;
            limits.logit_rows = self.sizes.sequences;
        }

        let gpus = layers.count().min(self.visible.len() as u32);
        let cut = |gpu: u32| layers.first + layers.count() * gpu / gpus;
        let mut ranges: Vec<Box<dyn LocalLayers>> = Vec::new();
        for gpu in 0..gpus {
            let output = if gpu > 0 && output == OutputLayer::Here { OutputLayer::Elsewhere } else { output };
            let device = Box::new(self.start(gpu as usize)?);
            let own = LayerRange { first: cut(gpu), end: cut(gpu + 1) };
            ranges.push(Box::new(GpuModel::load(device, source, own, output, limits, progress)?));
        }

        Pipeline::join(ranges).ok_or(LoadError::Option {
            option: "layers",
            value: 0,
            expected: "use at least 1",
        })
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use helixflow_model::{GpuId, GpuTraits, Requirements};

    use super::*;
    use crate::device::DeviceAllocator;

    fn on_gpus(kind: DeviceKind, ids: &[&str]) -> Result<Option<ShardDevices>, GpuError> {
        let gpu = |id: &&str| {
            (GpuId::new(*id).expect("a valid name"), GpuTraits { kind, features: Default::default() }, None)
        };
        let allocator = DeviceAllocator::new(ids.iter().map(gpu));
        let gpus = allocator.allocate(&Requirements::default(), ids.len(), Bytes(1), |_| true);
        ShardDevices::of(Processor::Gpu, gpus.as_ref())
    }

    #[test]
    fn each_process_gets_the_interface_of_the_vendor_and_sees_only_its_gpu() {
        for (kind, ids, api, variable) in [
            (DeviceKind::Nvidia, ["GPU-a", "GPU-b"], ComputeApi::Cuda, "CUDA_VISIBLE_DEVICES"),
            (DeviceKind::Amd, ["amd-a", "amd-b"], ComputeApi::Hip, "ROCR_VISIBLE_DEVICES"),
        ] {
            let devices = on_gpus(kind, &ids).expect("usable GPUs").expect("devices");
            assert_eq!(devices.api, api);

            for (gpu, name) in ["GPU-a", "GPU-b"].into_iter().enumerate() {
                let command = devices.command(gpu).expect("this program");
                assert_eq!(
                    Vec::from_iter(command.get_envs()),
                    [(OsStr::new(variable), Some(OsStr::new(name)))]
                );
            }
        }
    }

    #[test]
    fn a_missing_gpu_and_a_missing_id_are_told_apart() {
        assert_eq!(on_gpus(DeviceKind::Nvidia, &[]).err(), Some(GpuError::NoGpu));
        assert_eq!(on_gpus(DeviceKind::Simulated, &["simulated-0"]).err(), Some(GpuError::NoGpu));
        assert_eq!(
            on_gpus(DeviceKind::Amd, &["amd-a", "amd-0000:03:00.0"]).err(),
            Some(GpuError::NoUniqueId)
        );
    }
}
