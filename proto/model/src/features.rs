//! The features of a version that depend on its engine or on each other, and the check of their combinations.

use crate::{InvalidSetting, LaunchOptions, ModelSpec, ModelTask, ReplicaShape};

/// A feature of a pool's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Sleep mode.
    Sleep,
    /// LoRA adapters that are loaded at run time.
    Adapters,
    /// Disaggregated prefill, in either role.
    Prefill,
    /// A KV cache in host memory.
    HostTier,
    /// A KV cache on disk.
    DiskTier,
    /// Several nodes.
    Nodes,
    /// Tensor parallelism.
    Tensor,
    /// Pipeline parallelism.
    Pipeline,
    /// Data parallelism.
    Data,
}

impl Feature {
    /// Every feature.
    pub const ALL: [Self; 9] = [
        Self::Sleep,
        Self::Adapters,
        Self::Prefill,
        Self::HostTier,
        Self::DiskTier,
        Self::Nodes,
        Self::Tensor,
        Self::Pipeline,
        Self::Data,
    ];

    /// Returns the feature's key in a deployment file.
    pub const fn key(self) -> &'static str {
        match self {
            Self::Sleep => "sleep",
            Self::Adapters => "lora",
            Self::Prefill => "prefill",
            Self::HostTier => "kv_cache.host",
            Self::DiskTier => "kv_cache.disk",
            Self::Nodes => "nodes",
            Self::Tensor => "tensor_parallel_size",
            Self::Pipeline => "pipeline_parallel_size",
            Self::Data => "data_parallel_size",
        }
    }

    fn is_used(self, launch: &LaunchOptions, shape: ReplicaShape) -> bool {
        match self {
            Self::Sleep => launch.sleep,
            Self::Adapters => launch.lora.is_some(),
            Self::Prefill => launch.prefill.is_some(),
            Self::HostTier => launch.kv_cache.is_some(),
            Self::DiskTier => launch.kv_cache.is_some_and(|tiers| tiers.disk.is_some()),
            Self::Nodes => shape.is_group(),
            Self::Tensor => shape.tensor > 1,
            Self::Pipeline => shape.pipeline > 1,
            Self::Data => shape.data > 1,
        }
    }
}

/// Two features that an engine cannot combine, and its reason. A feature that the engine lacks is named twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conflict(pub Feature, pub Feature, pub &'static str);

/// The capabilities of an engine. The default has no sleep, adapters, prefill replicas or cache tiers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities(Option<&'static [Conflict]>);

impl Capabilities {
    /// Every capability, for a check before the engine is known.
    pub const ALL: Self = Self::except(&[]);
    /// The default.
    pub const NONE: Self = Self(None);

    /// Returns the capabilities of an engine that has every feature, but not in these combinations.
    pub const fn except(conflicts: &'static [Conflict]) -> Self {
        Self(Some(conflicts))
    }

    /// Checks that the engine can run a pool.
    pub fn check(self, spec: &ModelSpec) -> Result<(), InvalidSetting> {
        self.check_features(&spec.launch, spec.shape(), spec.task())
    }

    /// Checks that the engine can run these features on this shape.
    pub fn check_features(
        self,
        launch: &LaunchOptions,
        shape: ReplicaShape,
        task: ModelTask,
    ) -> Result<(), InvalidSetting> {
        let is_used = |feature: &Feature| feature.is_used(launch, shape);
        let refuse = |feature: Feature, problem: &str| {
            Err(InvalidSetting::new(feature.key(), format!("`{}` {problem}", feature.key())))
        };

        let Some(conflicts) = self.0 else {
            let problem = "needs a vLLM or SGLang that the node starts: name one as the engine";
            let missing =
                [Feature::Sleep, Feature::Adapters, Feature::Prefill, Feature::DiskTier, Feature::HostTier]
                    .into_iter()
                    .find(is_used);
            return missing.map_or(Ok(()), |feature| refuse(feature, problem));
        };

        let generative = [Feature::Prefill, Feature::DiskTier, Feature::HostTier].into_iter().find(is_used);
        if let Some(feature) = generative.filter(|_| task != ModelTask::Generate) {
            return refuse(feature, "needs a model that generates: remove this key");
        }

        match conflicts.iter().find(|Conflict(first, second, _)| is_used(first) && is_used(second)) {
            Some(Conflict(one, other, reason)) if one == other => {
                refuse(*one, &format!("is not available, because {reason}: remove this key"))
            }
            Some(Conflict(one, other, reason)) => refuse(
                *one,
                &format!("does not work with `{}`, because {reason}: use only one of them", other.key()),
            ),
            None => Ok(()),
        }
    }
}
