//! A node's inventory: its GPUs, their interconnect, and the engines that compute on them. Placement assigns GPUs from it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Bytes, DeviceKind, GpuId, GpuTraits, ModelId, ModelSpec, ModelTask, is_name_byte};

const MAX_LABELS: usize = 32;
const MAX_LABEL_BYTES: usize = 128;

/// The labels of a node, or those that a deployment requires of one.
pub type NodeLabels = BTreeMap<String, String>;

/// Checks the number of labels and their characters. The error says what to write instead.
pub fn check_labels(labels: &NodeLabels) -> Result<(), String> {
    if labels.len() > MAX_LABELS {
        return Err(format!("use at most {MAX_LABELS} labels"));
    }

    let is_name =
        |text: &String| (1..=MAX_LABEL_BYTES).contains(&text.len()) && text.bytes().all(is_name_byte);
    match labels.iter().flat_map(|(key, value)| [key, value]).find(|text| !is_name(text)) {
        Some(text) => Err(format!(
            "{text:?} is not valid: use 1 to {MAX_LABEL_BYTES} letters, digits, '.', '_', '-', ':' or '/'"
        )),
        None => Ok(()),
    }
}

/// The hardware and software that a node registers when it joins. Until then, the state has the default, without GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInventory {
    /// The machine's host name.
    pub host: String,
    /// The GPUs, in the driver's order.
    pub gpus: Vec<InventoryGpu>,
    /// The attached engines, in the order of the node's configuration.
    pub engines: Vec<EngineProfile>,
    /// Whether the built-in engine computes on the GPUs instead of the CPU.
    pub built_in_uses_gpus: bool,
    /// The labels from the node's configuration, by which deployments select nodes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: NodeLabels,
    /// The host memory for KV caches and sleeping engines; `None` in a record from before 0.1.5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_memory: Option<Bytes>,
}

/// One GPU of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryGpu {
    /// The GPU's id.
    pub id: GpuId,
    /// The product name.
    pub name: String,
    /// The traits that models can require.
    pub traits: GpuTraits,
    /// The memory for replicas.
    pub memory: Bytes,
    /// GPUs with the same number are connected by NVLink or Infinity Fabric.
    pub nvlink_group: u32,
    /// GPUs with the same number are on the PCIe buses of one NUMA node.
    pub pcie_group: u32,
    /// Whether the GPU has several MIG instances or compute partitions. Placement does not assign such a GPU.
    pub is_partitioned: bool,
}

/// The format of a model's weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WeightFormat {
    /// One or more GGUF files.
    Gguf,
    /// A folder with safetensors files.
    Safetensors,
}

/// What placement knows about an attached engine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EngineProfile {
    /// The engine's name.
    pub name: String,
    /// The models that it serves although they require no engine; empty for all models in its native format.
    pub models: Vec<ModelId>,
    /// Its native format.
    pub format: WeightFormat,
    /// Whether it accepts a safetensors model.
    pub accepts_safetensors: bool,
    /// `None` if the node cannot choose the engine's GPUs, because the engine is externally managed or pinned to devices.
    pub gpus: Option<EngineGpus>,
}

/// The GPUs that a replica of an attached engine can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EngineGpus {
    /// The configured number.
    pub count: u32,
    /// The larger numbers that a model may get if it does not fit.
    pub scaling: GpuScaling,
    /// Whether the engine can be limited to a share of a GPU.
    pub can_share: bool,
    /// Whether the node can start the engine with parallel sizes, and as a member of a group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_ranks: bool,
}

/// The numbers of GPUs that an engine can divide a model between.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GpuScaling {
    /// Only the configured number.
    Fixed,
    /// Powers of two, since tensor parallelism must divide the attention heads evenly.
    PowerOfTwo,
    /// Any number.
    Any,
}

/// How a shard uses the GPUs of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GpuUse {
    /// Placement assigns no GPU, and puts at most one replica of the model on the node.
    Unassigned,
    /// The CPU computes, at the pace of a simulated GPU.
    Paced,
    /// The built-in engine takes as much GPU memory as the model needs.
    ByMemory,
    /// An attached engine owns its GPUs.
    Owned(EngineGpus),
}

impl NodeInventory {
    /// Maximum number of GPUs of a node.
    pub const MAX_GPUS: usize = 64;

    /// Returns whether the node has every label of a selector.
    pub fn matches(&self, selector: &NodeLabels) -> bool {
        selector.iter().all(|(key, value)| self.labels.get(key) == Some(value))
    }

    /// Returns the engine that a model requires, or else the first that serves it; `None` for the built-in engine.
    pub fn engine(&self, spec: &ModelSpec, format: WeightFormat) -> Option<&EngineProfile> {
        self.engines.iter().find(|engine| match spec.requires.engine() {
            Some(name) => engine.name == name,
            None => engine.serves(spec, format),
        })
    }

    /// Returns how a shard on this engine uses GPUs; `None` is the built-in engine.
    pub fn gpu_use(&self, spec: &ModelSpec, engine: Option<&EngineProfile>) -> GpuUse {
        let is_simulated = self.gpus.iter().all(|gpu| gpu.traits.kind == DeviceKind::Simulated);
        // A machine without GPUs has one simulated GPU by default. It stands for the CPU, which all models share.
        let stands_for_cpu = is_simulated && self.gpus.len() == 1 && spec.gpus.is_none();
        match engine {
            _ if stands_for_cpu || self.gpus.iter().all(|gpu| gpu.is_partitioned) => GpuUse::Unassigned,
            Some(engine) => engine.gpus.map_or(GpuUse::Unassigned, GpuUse::Owned),
            None if self.built_in_uses_gpus && spec.task() == ModelTask::Generate => GpuUse::ByMemory,
            None if is_simulated => GpuUse::Paced,
            None => GpuUse::Unassigned,
        }
    }
}

impl EngineProfile {
    /// Returns whether this engine runs a model that requires none. BERT models are too small to be worth an engine's GPU.
    pub fn serves(&self, spec: &ModelSpec, format: WeightFormat) -> bool {
        let is_claimed = if self.models.is_empty() {
            format == self.format && spec.architecture.as_str() != "bert"
        } else {
            self.models.contains(&spec.id)
        };

        let needs_built_in = spec.quantization.is_some();
        is_claimed && !needs_built_in && (self.accepts_safetensors || format == WeightFormat::Gguf)
    }
}
