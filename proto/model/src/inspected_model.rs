//! The description of a model from its files, before an engine and a context length are chosen for a cluster.

use crate::{AdapterTraits, ModelLayout, ModelProfile, ModelSpec, ModelTask, ModelTraits};

/// A model whose small files and headers were read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedModel {
    /// The model on an attached engine, with its full context.
    pub spec: ModelSpec,
    /// Its profile on the built-in engine if that differs, or why the built-in engine cannot run it.
    pub built_in: Result<Option<ModelProfile>, String>,
    /// The reason why the built-in engine can run it only on a CPU.
    pub gpu_refusal: Option<String>,
    /// Notes for the user, such as values that had to be assumed.
    pub notes: Vec<String>,
    /// Its layout, if it is a generative model in safetensors files.
    pub layout: Option<ModelLayout>,
    /// Present for a LoRA adapter, of whose `spec` only the files count.
    pub adapter: Option<AdapterTraits>,
    /// Present for a model in safetensors files.
    pub traits: Option<ModelTraits>,
}

impl From<ModelSpec> for InspectedModel {
    /// For a model of the catalogue or of an object store, whose files are not read again.
    fn from(spec: ModelSpec) -> Self {
        let profile = spec.effective_profile();

        // The built-in engine can split every generative model that it runs.
        let built_in = if profile.can_be_split || matches!(profile.task, ModelTask::Embed | ModelTask::Rerank)
        {
            Ok(None)
        } else {
            Err(format!("it does not support the architecture {}", spec.architecture))
        };

        Self {
            spec,
            built_in,
            gpu_refusal: None,
            notes: Vec::new(),
            layout: None,
            adapter: None,
            traits: None,
        }
    }
}

impl InspectedModel {
    /// Refuses an adapter that is added without a base.
    pub fn check_is_whole(&self) -> Result<(), String> {
        if self.adapter.is_none() {
            return Ok(());
        }
        Err(format!(
            "{} is a LoRA adapter: name a model that vLLM or SGLang serves with --base, or in `base`",
            self.spec.id
        ))
    }

    /// Returns the model on the built-in engine, or an error message that names an engine for it.
    pub fn for_built_in(&self) -> Result<ModelSpec, String> {
        self.check_is_whole()?;
        let profile = self.built_in.clone().map_err(|refusal| self.needs_engine(&refusal))?;
        let mut spec = self.spec.clone();
        if let Some(profile) = profile {
            spec.profile = Some(profile);
            spec.memory = profile.memory(spec.context);
        }

        // The quantization also keeps attached engines from claiming a model that was placed with this profile.
        if spec.has_safetensors() && (profile.is_some() || spec.quantization.is_some()) {
            let quantization = spec.quantization.unwrap_or_default();
            spec.version = format!("{}-{}", spec.version, quantization.as_str());
            spec.quantization = Some(quantization);
        }

        Ok(spec)
    }

    /// Returns the error message for a model that needs a CPU, in a cluster whose built-in engines all use GPUs.
    pub fn refusal_on_gpus(&self) -> String {
        let reason = self.gpu_refusal.as_deref().unwrap_or("it needs kernels that only the CPU has");
        let refusal = self.needs_engine(&format!("{reason}, and all nodes compute on GPUs"));
        format!("{refusal}\nOr start a node with `processor = \"cpu\"`")
    }

    fn needs_engine(&self, refusal: &str) -> String {
        let id = &self.spec.id;
        let start = format!("the built-in engine cannot run {id}: {refusal}");
        let (names, option) = if self.spec.has_safetensors() {
            ("vLLM or SGLang", "vllm")
        } else {
            ("llama.cpp", "llama-server")
        };

        format!(
            "{start}\nIt needs {names}: add that engine to the nodes' configuration, or give `helixflow up` --engine {option}, \
             and add the model with --engine {option}"
        )
    }
}
