//! The GPU requirements of models, and the GPU traits that they refer to. Memory is handled separately.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};

use crate::{DeviceFeature, DeviceKind, InvalidName};

/// The traits by which GPUs differ.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GpuTraits {
    /// The vendor.
    pub kind: DeviceKind,
    /// Its hardware features.
    pub features: BTreeSet<DeviceFeature>,
}

/// The requirements of a model for a GPU; the default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Requirements {
    /// The accepted vendors; any vendor when empty.
    pub vendors: BTreeSet<DeviceKind>,
    /// The features that the GPU must have.
    pub features: BTreeSet<DeviceFeature>,
}

/// Before the name of an engine, in the features of the GPUs that it can use.
const ENGINE: &str = "engine:";

/// Returns the feature of GPUs on nodes that have this engine.
pub fn engine_feature(name: &str) -> Result<DeviceFeature, InvalidName> {
    DeviceFeature::new(format!("{ENGINE}{name}"))
}

impl GpuTraits {
    /// Returns the names of the attached engines that can use the GPU.
    pub fn engines(&self) -> impl Iterator<Item = &str> {
        self.features.iter().filter_map(|feature| feature.as_str().strip_prefix(ENGINE))
    }
}

impl Requirements {
    /// Returns the name of the engine that must compute; `None` if the node decides.
    pub fn engine(&self) -> Option<&str> {
        self.features.iter().find_map(|feature| feature.as_str().strip_prefix(ENGINE))
    }

    /// Whether every GPU is suitable.
    pub fn is_empty(&self) -> bool {
        self.vendors.is_empty() && self.features.is_empty()
    }

    /// Whether a GPU with these traits is suitable.
    pub fn is_met_by(&self, gpu: &GpuTraits) -> bool {
        (self.vendors.is_empty() || self.vendors.contains(&gpu.kind))
            && self.features.is_subset(&gpu.features)
    }

    /// Whether one of these GPUs is suitable. Without requirements even a node that reports no GPUs is.
    pub fn is_met_by_any(&self, gpus: &BTreeSet<GpuTraits>) -> bool {
        self.is_empty() || gpus.iter().any(|gpu| self.is_met_by(gpu))
    }
}

impl fmt::Display for Requirements {
    /// Reads well after "a GPU": `of nvidia or amd with fp8 and bf16`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let join = |names: Vec<String>, separator: &str| names.join(separator);
        let vendors = join(self.vendors.iter().map(ToString::to_string).collect(), " or ");
        let features = join(self.features.iter().map(ToString::to_string).collect(), " and ");
        match (vendors.is_empty(), features.is_empty()) {
            (true, true) => f.write_str("of any kind"),
            (false, true) => write!(f, "of {vendors}"),
            (true, false) => write!(f, "with {features}"),
            (false, false) => write!(f, "of {vendors} with {features}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn features(names: &[&str]) -> BTreeSet<DeviceFeature> {
        names.iter().map(|name| DeviceFeature::new(*name).expect("a valid name")).collect()
    }

    fn gpu(kind: DeviceKind, names: &[&str]) -> GpuTraits {
        GpuTraits { kind, features: features(names) }
    }

    #[test]
    fn a_suitable_gpu_has_an_accepted_vendor_and_every_feature() {
        let requirements =
            Requirements { vendors: [DeviceKind::Nvidia].into(), features: features(&["fp8"]) };
        assert!(requirements.is_met_by(&gpu(DeviceKind::Nvidia, &["bf16", "fp8"])));
        assert!(!requirements.is_met_by(&gpu(DeviceKind::Nvidia, &["bf16"])));
        assert!(!requirements.is_met_by(&gpu(DeviceKind::Amd, &["bf16", "fp8"])));
        assert_eq!(requirements.to_string(), "of nvidia with fp8");
    }

    #[test]
    fn one_gpu_must_meet_all_requirements() {
        let requirements = Requirements { features: features(&["bf16", "fp8"]), ..Requirements::default() };
        let gpus = [gpu(DeviceKind::Nvidia, &["bf16"]), gpu(DeviceKind::Amd, &["fp8"])];
        assert!(!requirements.is_met_by_any(&gpus.into()));
        assert!(!requirements.is_met_by_any(&BTreeSet::new()));
        assert!(Requirements::default().is_met_by_any(&BTreeSet::new()));
    }
}
