//! The features of a version that depend on its engine or on each other. This is the only list of refused combinations.

use crate::{InvalidSetting, LaunchOptions, ModelSpec, ModelTask, ReplicaShape};

/// A feature that only some engines have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// Sleep mode.
    Sleep,
    /// LoRA adapters that are loaded at run time.
    Adapters,
    /// Disaggregated prefill.
    Prefill,
    /// Data-parallel ranks on several nodes.
    DataAcrossNodes,
}

/// The capabilities of an engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities(pub &'static [Capability]);

impl Capabilities {
    /// Every capability, for a check before the engine is known.
    pub const ALL: Self =
        Self(&[Capability::Sleep, Capability::Adapters, Capability::Prefill, Capability::DataAcrossNodes]);

    /// Checks that the engine can run a version.
    pub fn check(self, spec: &ModelSpec) -> Result<(), InvalidSetting> {
        self.check_features(&spec.launch, spec.shape(), spec.task())
    }

    pub(crate) fn check_features(
        self,
        launch: &LaunchOptions,
        shape: ReplicaShape,
        task: ModelTask,
    ) -> Result<(), InvalidSetting> {
        let (sleep, lora, prefill) = (launch.sleep, launch.lora.is_some(), launch.prefill.is_some());
        let lacks = |capability| !self.0.contains(&capability);
        let needs_engine = "needs a vLLM or SGLang that the node starts: name one as the engine";
        let beside_prefill = "does not work with prefill replicas: remove either this key or `prefill`";
        let refusals = [
            (sleep && lacks(Capability::Sleep), "sleep", needs_engine),
            (lora && lacks(Capability::Adapters), "lora", needs_engine),
            (prefill && lacks(Capability::Prefill), "prefill", needs_engine),
            (sleep && prefill, "sleep", beside_prefill),
            (lora && prefill, "lora", beside_prefill),
            (
                sleep && shape.is_group(),
                "sleep",
                "does not work for a replica on several nodes: remove this key",
            ),
            (
                lora && shape.is_group(),
                "lora",
                "does not work for a replica on several nodes: remove this key",
            ),
            (
                lora && shape.data > 1,
                "lora",
                "does not work with data parallelism: use more replicas instead",
            ),
            (
                prefill && !shape.is_plain(),
                "prefill",
                "needs tensor parallelism on one node: remove this key",
            ),
            (
                prefill && task != ModelTask::Generate,
                "prefill",
                "needs a model that generates: remove this key",
            ),
            (
                shape.data > 1 && shape.is_group() && lacks(Capability::DataAcrossNodes),
                "data_parallel_size",
                "is limited to one node on this engine: use more replicas instead",
            ),
        ];
        let refusal = refusals.into_iter().find(|(applies, ..)| *applies);
        refusal
            .map_or(Ok(()), |(_, key, problem)| Err(InvalidSetting::new(key, format!("`{key}` {problem}"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Bytes, LoraLimits};

    const FEATURES: [&str; 7] = ["sleep", "lora", "prefill", "nodes", "tensor", "pipeline", "data"];

    fn with(features: [&str; 2]) -> ModelSpec {
        let size = |name| 1 + u32::from(features.contains(&name));
        let [nodes, tensor, pipeline, data] = ["nodes", "tensor", "pipeline", "data"].map(size);
        let mut spec = ModelSpec::fixture("m".parse().unwrap(), Bytes(1));
        spec.launch.sleep = features.contains(&"sleep");
        spec.launch.lora = features.contains(&"lora").then(|| LoraLimits::new(None, None, None));
        spec.launch.prefill = features.contains(&"prefill").then(Default::default);
        spec.with_parallelism(ReplicaShape { nodes, tensor: tensor * nodes, pipeline, data })
    }

    fn refused(engine: Capabilities) -> Vec<String> {
        let pairs = (0..7).flat_map(|one| (one + 1..7).map(move |other| [FEATURES[one], FEATURES[other]]));
        pairs.filter(|pair| engine.check(&with(*pair)).is_err()).map(|pair| pair.join("+")).collect()
    }

    #[test]
    fn every_pair_of_features_is_either_permitted_or_listed_here() {
        let expected = "sleep+prefill sleep+nodes lora+prefill lora+nodes lora+data prefill+nodes prefill+pipeline prefill+data";
        assert_eq!(refused(Capabilities::ALL).join(" "), expected);
        let plain = refused(Capabilities::default());
        assert_eq!((plain.len(), plain.last().unwrap().as_str()), (16, "nodes+data"), "{plain:?}");
    }
}
