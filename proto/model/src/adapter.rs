//! LoRA adapters: fine-tunes that the replicas of a base model load on demand.

use serde::{Deserialize, Serialize};

use crate::{FolderFile, InspectedModel, ModelSource, WeightsId};

/// The adapters that each replica of a base model has room for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoraLimits {
    /// The highest rank of an adapter.
    pub max_rank: u32,
    /// The adapters in one batch, for which the engine reserves GPU memory.
    pub max_per_batch: u32,
    /// The adapters in host memory, beyond which idle ones are unloaded.
    pub max_loaded: u32,
}

impl LoraLimits {
    /// The values of [`Self::max_rank`] that vLLM accepts.
    pub const RANKS: [u32; 8] = [8, 16, 32, 64, 128, 256, 320, 512];
    /// The highest value of [`Self::max_loaded`].
    pub const MAX_LOADED: u32 = 256;

    /// Fills in the defaults.
    pub fn new(max_rank: Option<u32>, max_per_batch: Option<u32>, max_loaded: Option<u32>) -> Self {
        let max_per_batch = max_per_batch.unwrap_or(max_loaded.map_or(8, |loaded| loaded.clamp(1, 8)));
        Self {
            max_rank: max_rank.unwrap_or(16),
            max_per_batch,
            max_loaded: max_loaded.unwrap_or(max_per_batch.max(32)),
        }
    }
}

/// The properties of an adapter that its base must match.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterTraits {
    /// The highest rank of its modules.
    pub rank: u32,
    /// The repository of the model that it was trained on; empty if its configuration names none.
    pub trained_on: String,
    /// The number of layers up to the last one that it changes.
    pub layers: u32,
}

/// One version of an adapter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterWeights {
    /// The SHA-256 of the list of its files.
    pub sha256: String,
    /// The folder that has them.
    pub source: ModelSource,
    /// Its configuration and its tensors.
    pub files: Vec<FolderFile>,
    /// Its requirements for the base.
    pub traits: AdapterTraits,
}

impl AdapterWeights {
    /// The files of an adapter, as PEFT names them.
    pub const FILES: [&str; 2] = ["adapter_config.json", "adapter_model.safetensors"];

    /// Returns `None` for a model that is no adapter.
    pub fn of(InspectedModel { spec, adapter, .. }: InspectedModel) -> Option<Self> {
        Some(Self {
            sha256: spec.sha256,
            source: spec.sources.into_iter().next()?,
            files: spec.files,
            traits: adapter?,
        })
    }

    /// Returns the name of the version.
    pub fn version(&self) -> &str {
        self.sha256.get(..12).unwrap_or_default()
    }

    /// Returns the identity by which nodes report it.
    pub fn id(&self) -> WeightsId {
        WeightsId::of_hash(&self.sha256)
    }
}

/// The outcome of a replica's last attempt to load an adapter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterLoad {
    /// The adapter.
    pub weights: WeightsId,
    /// `None` if the engine has loaded it.
    pub failure: Option<AdapterFailure>,
}

/// The reason why a replica has not loaded an adapter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterFailure {
    /// The message.
    pub error: String,
    /// Whether the engine has refused the files. Any other failure, such as a download's, says nothing about the base's version.
    pub is_refusal: bool,
}

impl AdapterLoad {
    /// The most adapters that a new version tries at a time.
    pub const MAX_TRIALS: usize = 4;

    /// Keeps the first successes and the first failures of a list, this many of each.
    pub fn keep_first(loads: &mut Vec<Self>, count: usize) {
        let mut seen = [0; 2];
        loads.retain(|load| {
            let seen = &mut seen[usize::from(load.failure.is_some())];
            *seen += 1;
            *seen <= count
        });
    }
}
