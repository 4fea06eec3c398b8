//! The check that each node makes of its own engine for a version, so that no replica is placed where it would fail.

use serde::{Deserialize, Serialize};

use crate::ModelId;

/// The inputs of a version's engine check, beside its spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VersionCheck {
    /// The `architectures` of the model's configuration, such as `LlamaForCausalLM`.
    pub classes: Vec<String>,
    /// Whether an admin has accepted engines that are expected to fail. A node's prohibitions still count.
    pub skips_objections: bool,
}

impl VersionCheck {
    const MAX_CLASSES: usize = 8;
    const MAX_CLASS_BYTES: usize = 128;

    /// Returns the check of a model with these classes. A list beyond the limits is left out, since a part could mislead.
    pub fn new(classes: Vec<String>, skips_objections: bool) -> Self {
        let check = Self { classes, skips_objections };
        if check.is_valid() { check } else { Self { classes: Vec::new(), skips_objections } }
    }

    /// Returns whether the check is within the limits of the replicated state.
    pub fn is_valid(&self) -> bool {
        self.classes.len() <= Self::MAX_CLASSES
            && self.classes.iter().all(|class| class.len() <= Self::MAX_CLASS_BYTES)
    }
}

/// The result of a node's check for one version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineVerdict {
    /// The model, or its prefill pool.
    pub model: ModelId,
    /// The version of the model.
    pub version: String,
    /// Whether the node's engine can run the version.
    pub fitness: EngineFitness,
    /// The work that the node is doing, or the reason why it is unfit.
    pub detail: String,
}

/// Whether a node's engine can run a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineFitness {
    /// The node is pulling the image, or asking the engine for its flags.
    Pending,
    /// Nothing speaks against a start.
    Fit,
    /// The node forbids the version, cannot pull its image, or expects the engine to fail.
    Unfit,
}
