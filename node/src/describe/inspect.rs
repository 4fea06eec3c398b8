//! Derives a model's memory on each engine from its configuration and headers. Pure.

use std::collections::BTreeSet;

use helixflow_actors::with_causes;
use helixflow_engine::compute::cpu::{CpuModel, Encoder, EncoderParameters};
use helixflow_engine::compute::gpu::GpuModel;
use helixflow_engine::compute::{LoadError, PAGE_POSITIONS, reads_tensor};
use helixflow_engine::gguf::GgufFile;
use helixflow_engine::safetensors::{SafetensorsFile, SafetensorsModel};
use helixflow_engine::tensors::TensorSource;
use helixflow_model::{
    AdapterTraits, ArchitectureName, Bytes, InspectedModel, KvProfile, LaunchOptions, LayerRange, ModelId,
    ModelProfile, ModelSpec, ModelTask, ModelTraits, Quantization, Requirements,
};

use super::DescribeError;
use super::shape::ModelShape;
use crate::shard::ModelInput;
use crate::weights::{ModelWeights, SmallFiles, is_weights};

/// The version of a model is this many digits of its hash.
const VERSION_DIGITS: usize = 12;

/// A model as the built-in engine runs it.
struct BuiltInModel {
    layers: u32,
    context: u32,
    profile: ModelProfile,
    /// The reason why it needs a CPU.
    gpu_refusal: Option<String>,
}

impl BuiltInModel {
    /// Checks that the engine can load the tensors, given the memory of all of them and of those outside the layers.
    fn check(tensors: &dyn TensorSource, weights: Bytes, outside_layers: Bytes) -> Result<Self, LoadError> {
        let positions = |context: usize| u32::try_from(context).unwrap_or(u32::MAX);
        if EncoderParameters::fit(tensors)? {
            let encoder = Encoder::check(tensors)?;

            // An encoder has no KV cache, and its working memory does not depend on the requests.
            let weights = Bytes(weights.0.saturating_add(encoder.working_memory() as u64));
            let profile = ModelProfile { task: encoder.task, weights, ..ModelProfile::default() };
            return Ok(Self {
                layers: encoder.num_hidden_layers,
                context: positions(encoder.context),
                profile,
                gpu_refusal: None,
            });
        }

        let hyper = CpuModel::check(tensors)?;
        let kv = KvProfile::dense(Bytes((hyper.page_bytes(hyper.all_layers()) / PAGE_POSITIONS) as u64));
        let gpu_refusal = GpuModel::check(tensors).err().map(|error| match error {
            LoadError::NeedsCpu { feature } => format!("it has no GPU kernels for {feature}"),
            other => with_causes(&other),
        });

        let profile = ModelProfile {
            task: ModelTask::Generate,
            can_be_split: true,
            weights,
            outside_layers,
            kv,
            inactive_weights: Bytes(CpuModel::inactive_bytes(tensors)?),
            needs_cpu: gpu_refusal.is_some(),
        };
        Ok(Self { layers: hyper.num_hidden_layers, context: positions(hyper.context), profile, gpu_refusal })
    }
}

/// Describes a GGUF model. With `has_chunks`, placement learns the size of each layer from those.
pub(super) fn gguf(
    file: &GgufFile,
    name: &str,
    weights: ModelWeights,
    has_chunks: bool,
) -> Result<InspectedModel, DescribeError> {
    let model = weights.id.clone();
    let size = weights.size;
    let outside = file.tensors().filter(|(name, _)| reads_tensor(LayerRange { first: 0, end: 0 }, name));
    let built_in =
        BuiltInModel::check(file, size, Bytes(outside.map(|(_, tensor)| tensor.range.len() as u64).sum()));

    let shape = ModelShape::from_gguf(file.metadata());
    let mut shape = shape.map_err(|source| DescribeError::Shape { model: name.to_owned(), source })?;
    let input = ModelInput::from_gguf(file.metadata(), &LaunchOptions::default())
        .map_err(|error| DescribeError::Text { model, source: error.into() })?;
    let built_in = with_tokenizer(built_in.map_err(|error| with_causes(&error)), &input);
    let attached = ModelProfile { task: shape.task, weights: size, kv: shape.kv, ..ModelProfile::default() };
    let notes = std::mem::take(&mut shape.notes);

    let BuiltInModel { layers, context, profile, gpu_refusal } = match built_in {
        Ok(built_in) => built_in,
        Err(refusal) => {
            return Ok(InspectedModel {
                spec: spec(weights, &shape.architecture, shape.layers, shape.context, attached),
                built_in: Err(refusal),
                gpu_refusal: None,
                adapter: None,
                layout: None,
                traits: None,
                notes,
            });
        }
    };
    shape.layers = layers;
    shape.context = context;

    // The built-in engine keeps the whole context also in layers with a sliding window, and llama.cpp does not. A model that it
    // runs only on the CPU also requires an attached engine where there is one.
    if shape.kv.window > 0 || profile.needs_cpu {
        return Ok(InspectedModel {
            spec: spec(weights, &shape.architecture, shape.layers, shape.context, attached),
            built_in: Ok(Some(profile)),
            gpu_refusal,
            adapter: None,
            layout: None,
            traits: None,
            notes,
        });
    }

    let mut spec = spec(weights, &shape.architecture, shape.layers, shape.context, profile);
    // Coordinators of earlier releases can store a model without a profile, but infer one only for the architectures that they know.
    let inferred = ModelSpec { profile: None, ..spec.clone() }.effective_profile();
    spec.profile =
        spec.profile.filter(|profile| !has_chunks || profile.can_be_split != inferred.can_be_split);

    Ok(InspectedModel {
        spec,
        built_in: Ok(None),
        gpu_refusal,
        notes,
        adapter: None,
        layout: None,
        traits: None,
    })
}

/// The built-in engine needs the node's tokenizer.
fn with_tokenizer(
    built_in: Result<BuiltInModel, String>,
    input: &ModelInput,
) -> Result<BuiltInModel, String> {
    built_in.and_then(|model| input.tokenizer_problem().map_or(Ok(model), |problem| Err(problem.to_owned())))
}

/// The description of a safetensors model from its small files and headers.
pub(super) struct FolderContents {
    shape: ModelShape,
    built_in: Result<BuiltInModel, String>,
    quantization: Option<Quantization>,
    traits: ModelTraits,
}

impl FolderContents {
    pub(super) fn read(
        model: &ModelId,
        small: &SmallFiles,
        headers: Vec<SafetensorsFile>,
        quantization: Option<Quantization>,
    ) -> Result<Self, DescribeError> {
        let shape = ModelShape::from_folder(small);
        let mut shape = shape.map_err(|source| DescribeError::Shape { model: model.to_string(), source })?;
        let input = ModelInput::from_folder(small, &LaunchOptions::default())
            .map_err(|error| DescribeError::Text { model: model.clone(), source: error.into() })?;
        let problem = input
            .tokenizer_problem()
            .or_else(|| input.text().ok()?.template.as_ref().err().map(String::as_str));

        if let Some(problem) = problem.filter(|_| shape.task == ModelTask::Generate) {
            shape.notes.push(format!("only an attached engine can render its chats: {problem}"));
        }

        let traits = super::traits::read(small, &headers, &input);
        let tensors = SafetensorsModel::new(small, headers, quantization.unwrap_or_default());
        let built_in = tensors.map_err(|error| with_causes(&error)).and_then(|tensors| {
            let built_in =
                BuiltInModel::check(&tensors, tensors.weight_bytes(), tensors.outside_layers_bytes());
            built_in.map_err(|error| with_causes(&error))
        });
        Ok(Self { shape, built_in: with_tokenizer(built_in, &input), quantization, traits })
    }

    pub(super) fn into_model(self, weights: ModelWeights) -> InspectedModel {
        let Self { mut shape, built_in, quantization, traits } = self;
        if let Ok(BuiltInModel { layers, context, .. }) = &built_in {
            shape.layers = *layers;
            shape.context = shape.context.min(*context);
        }

        let sizes = weights.files.iter().filter(|file| is_weights(&file.path)).map(|file| file.size.0);
        let size = Bytes(sizes.fold(0, u64::saturating_add));
        let attached =
            ModelProfile { task: shape.task, weights: size, kv: shape.kv, ..ModelProfile::default() };
        let spec = ModelSpec {
            quantization,
            ..spec(weights, &shape.architecture, shape.layers, shape.context, attached)
        };

        InspectedModel {
            spec,
            gpu_refusal: built_in.as_ref().ok().and_then(|built_in| built_in.gpu_refusal.clone()),
            built_in: built_in.map(|built_in| Some(built_in.profile)),
            notes: shape.notes,
            layout: shape.layout,
            traits: Some(traits),
            adapter: None,
        }
    }
}

/// Describes an adapter, which has no shape or memory of its own.
pub(super) fn adapter(weights: ModelWeights, traits: AdapterTraits) -> InspectedModel {
    let unchecked = traits.trained_on.is_empty().then(|| "its configuration names no repository as its base, so check yourself that it was trained on this one".to_owned());
    InspectedModel {
        adapter: Some(traits),
        notes: unchecked.into_iter().collect(),
        ..spec(weights, "lora", 1, 1, ModelProfile::default()).into()
    }
}

fn spec(
    weights: ModelWeights,
    architecture: &str,
    layers: u32,
    context: u32,
    profile: ModelProfile,
) -> ModelSpec {
    let ModelWeights { id, sha256, size, source, files } = weights;
    ModelSpec {
        id,
        version: sha256.chars().take(VERSION_DIGITS).collect(),
        architecture: ArchitectureName::new(architecture).unwrap_or_else(|_| ArchitectureName::other()),
        layers,
        context,
        memory: profile.memory(context),
        sha256,
        size,
        sources: vec![source],
        replicas: 1,
        requires: Requirements::default(),
        profile: Some(profile),
        files,
        quantization: None,
        aliases: BTreeSet::new(),
        gpus: None,
        launch: Default::default(),
        sizing: None,
        recipe: None,
        parallelism: None,
    }
}
