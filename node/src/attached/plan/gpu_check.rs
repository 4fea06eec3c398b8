//! The check of a replica's GPUs before its engine starts. Pure.

use crate::attached::config::EngineConfig;
use crate::attached::error::LaunchError;
use crate::device::DeviceAllocation;

/// Checks that the engine can compute on the GPUs of its replica.
pub(crate) fn check_gpus(config: &EngineConfig, gpus: Option<&DeviceAllocation>) -> Result<(), LaunchError> {
    let found = gpus.map_or(0, |gpus| gpus.gpus().len());
    if found < config.gpus && config.gpus > 1 {
        return Err(LaunchError::TooFewGpus { name: config.name.clone(), needed: config.gpus, found });
    }

    let partitioned = gpus.and_then(DeviceAllocation::partitioned);
    match partitioned.zip(gpus.and_then(DeviceAllocation::visible_devices)) {
        Some((gpu, (variable, _)))
            if config.address.is_none() && !config.environment.contains_key(&variable) =>
        {
            Err(LaunchError::Partitioned { gpu: gpu.clone(), variable })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{Bytes, DeviceKind, GpuId, GpuTraits, Requirements};

    use super::*;
    use crate::device::DeviceAllocator;

    #[test]
    fn a_partitioned_gpu_is_refused_unless_the_configuration_names_a_partition() {
        let gpu = GpuId::new("GPU-0").expect("a valid name");
        let traits = GpuTraits { kind: DeviceKind::Nvidia, features: Default::default() };
        let mut allocator = DeviceAllocator::new([(gpu.clone(), traits, None)]);
        let check = |allocator: &DeviceAllocator, rest: &str| {
            let allocation = allocator.allocate(&Requirements::default(), 1, Bytes(1), |_| true);
            let text = format!("name = \"a\"\ndialect = \"completions\"\n{rest}");
            let config: EngineConfig = toml::from_str(&text).expect("an engine");
            check_gpus(&config, allocation.as_ref()).map_err(|error| error.to_string())
        };
        assert_eq!(check(&allocator, ""), Ok(()));

        allocator.mark_partitioned(&gpu);
        assert!(check(&allocator, "").is_err_and(|error| error.contains("GPU-0 is divided into partitions")));
        assert_eq!(check(&allocator, "environment = { CUDA_VISIBLE_DEVICES = \"MIG-a\" }"), Ok(()));
    }
}
