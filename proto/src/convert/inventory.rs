//! The inventory of a node.

use helixflow_model::{
    Bytes, EngineGpus, EngineProfile, GpuId, GpuScaling, InventoryGpu, ModelId, NodeInventory, WeightFormat,
};

use super::InvalidMessage;
use crate::v1;

convert_enums! {
    GpuScaling = GpuScaling, "scaling": Fixed = Fixed, PowerOfTwo = PowerOfTwo, Any = Any;
}

impl From<NodeInventory> for v1::NodeInventory {
    fn from(
        NodeInventory { host, gpus, engines, built_in_uses_gpus, labels, host_memory }: NodeInventory,
    ) -> Self {
        Self {
            host,
            gpus: gpus.into_iter().map(Into::into).collect(),
            engines: engines.into_iter().map(Into::into).collect(),
            built_in_uses_gpus,
            labels,
            host_memory_bytes: host_memory.unwrap_or_default().0,
        }
    }
}

impl TryFrom<v1::NodeInventory> for NodeInventory {
    type Error = InvalidMessage;

    fn try_from(wire: v1::NodeInventory) -> Result<Self, InvalidMessage> {
        Ok(Self {
            host: wire.host,
            gpus: wire.gpus.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            engines: wire.engines.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            built_in_uses_gpus: wire.built_in_uses_gpus,
            labels: wire.labels,
            host_memory: Some(Bytes(wire.host_memory_bytes)).filter(|memory| memory.0 > 0),
        })
    }
}

impl From<InventoryGpu> for v1::InventoryGpu {
    fn from(gpu: InventoryGpu) -> Self {
        Self {
            id: gpu.id.to_string(),
            name: gpu.name,
            traits: Some(gpu.traits.into()),
            memory_bytes: gpu.memory.0,
            nvlink_group: gpu.nvlink_group,
            pcie_group: gpu.pcie_group,
            partitioned: gpu.is_partitioned,
        }
    }
}

impl TryFrom<v1::InventoryGpu> for InventoryGpu {
    type Error = InvalidMessage;

    fn try_from(wire: v1::InventoryGpu) -> Result<Self, InvalidMessage> {
        Ok(Self {
            id: GpuId::new(wire.id).map_err(|error| InvalidMessage::new("id", error))?,
            name: wire.name,
            traits: wire.traits.ok_or_else(|| InvalidMessage::missing("traits"))?.try_into()?,
            memory: Bytes(wire.memory_bytes),
            nvlink_group: wire.nvlink_group,
            pcie_group: wire.pcie_group,
            is_partitioned: wire.partitioned,
        })
    }
}

impl From<EngineProfile> for v1::EngineProfile {
    fn from(EngineProfile { name, models, format, accepts_safetensors, gpus }: EngineProfile) -> Self {
        let gpus = gpus.map(|EngineGpus { count, scaling, can_share, runs_ranks }| v1::EngineGpus {
            count,
            scaling: v1::GpuScaling::from(scaling).into(),
            can_share,
            runs_ranks,
        });

        let models = models.iter().map(ToString::to_string).collect();
        Self { name, models, prefers_gguf: format == WeightFormat::Gguf, accepts_safetensors, gpus }
    }
}

impl TryFrom<v1::EngineProfile> for EngineProfile {
    type Error = InvalidMessage;

    fn try_from(wire: v1::EngineProfile) -> Result<Self, InvalidMessage> {
        let model = |id| ModelId::new(id).map_err(|error| InvalidMessage::new("models", error));
        let gpus = |wire: v1::EngineGpus| {
            GpuScaling::try_from(wire.scaling()).map(|scaling| EngineGpus {
                count: wire.count,
                scaling,
                can_share: wire.can_share,
                runs_ranks: wire.runs_ranks,
            })
        };

        Ok(Self {
            name: wire.name,
            models: wire.models.into_iter().map(model).collect::<Result<_, _>>()?,
            format: if wire.prefers_gguf { WeightFormat::Gguf } else { WeightFormat::Safetensors },
            accepts_safetensors: wire.accepts_safetensors,
            gpus: wire.gpus.map(gpus).transpose()?,
        })
    }
}
