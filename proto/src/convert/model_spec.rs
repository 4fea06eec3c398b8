//! Model specifications.

use helixflow_model::{
    AdapterTraits, ArchitectureName, Bytes, FolderFile, GpuRequest, InspectedModel, KvProfile, ModelId,
    ModelProfile, ModelSource, ModelSpec, ModelTask, ParallelismRequest, Quantization, Requirements,
    WeightChunk,
};

use super::InvalidMessage;
use crate::v1;
use crate::v1::model_source::Source;

/// Converts a model to its two messages.
pub fn model_to_wire(spec: ModelSpec) -> (v1::ModelSpec, Option<v1::ModelDetails>) {
    let details = v1::ModelDetails {
        profile: spec.profile.map(Into::into),
        files: spec.files.iter().cloned().map(Into::into).collect(),
        quantization: spec.quantization.map_or("", Quantization::as_str).to_owned(),
        aliases: spec.aliases.iter().cloned().collect(),
        gpu_thousandths: spec.gpus.map_or(0, GpuRequest::thousandths),
        launch: (!spec.launch.is_empty()).then(|| spec.launch.clone().into()),
        sizing: spec.sizing.clone().map(Into::into),
        parallelism: spec.parallelism.map(|sizes| ParallelismRequest::from(sizes).into()),
        recipe: spec.recipe.clone().map(|recipe| (*recipe).into()),
    };
    (spec.into(), (details != v1::ModelDetails::default()).then_some(details))
}

/// Reads a model from the fields `model` and `details` of a message.
pub fn model_from_wire(
    model: Option<v1::ModelSpec>,
    details: Option<v1::ModelDetails>,
) -> Result<ModelSpec, InvalidMessage> {
    let spec = ModelSpec::try_from(model.ok_or_else(|| InvalidMessage::missing("model"))?)?;
    let v1::ModelDetails {
        profile,
        files,
        quantization,
        aliases,
        gpu_thousandths,
        launch,
        sizing,
        parallelism,
        recipe,
    } = details.unwrap_or_default();

    Ok(ModelSpec {
        profile: profile.map(Into::into),
        files: files.into_iter().map(FolderFile::try_from).collect::<Result<_, _>>()?,
        quantization: parse_quantization(&quantization)?,
        aliases: aliases.into_iter().collect(),
        gpus: parse_gpu_request(gpu_thousandths)?,
        launch: launch.unwrap_or_default().into(),
        sizing: sizing.map(TryInto::try_into).transpose()?,
        parallelism: parallelism.map(TryInto::try_into).transpose()?,
        recipe: recipe.map(|recipe| Box::new(recipe.into())),
        ..spec
    })
}

/// Drops the details; [`model_to_wire`] keeps them.
impl From<ModelSpec> for v1::ModelSpec {
    fn from(spec: ModelSpec) -> Self {
        Self {
            id: spec.id.to_string(),
            version: spec.version,
            architecture: spec.architecture.to_string(),
            layers: spec.layers,
            context: spec.context,
            memory_bytes: spec.memory.0,
            sha256: spec.sha256,
            size_bytes: spec.size.0,
            sources: spec.sources.into_iter().map(Into::into).collect(),
            replicas: spec.replicas,
            requires: (!spec.requires.is_empty()).then(|| spec.requires.into()),
        }
    }
}

/// Returns a model without details; [`model_from_wire`] reads them too.
impl TryFrom<v1::ModelSpec> for ModelSpec {
    type Error = InvalidMessage;

    fn try_from(wire: v1::ModelSpec) -> Result<Self, InvalidMessage> {
        let architecture = ArchitectureName::new(wire.architecture);
        let architecture = architecture.map_err(|error| InvalidMessage::new("architecture", error))?;
        if wire.version.is_empty() {
            return Err(InvalidMessage::new("version", "must not be empty"));
        }

        check_sha256(&wire.sha256)?;
        Ok(Self {
            id: ModelId::new(wire.id).map_err(|error| InvalidMessage::new("id", error))?,
            version: wire.version,
            architecture,
            layers: wire.layers,
            context: wire.context,
            memory: Bytes(wire.memory_bytes),
            sha256: wire.sha256,
            size: Bytes(wire.size_bytes),
            sources: wire.sources.into_iter().map(ModelSource::try_from).collect::<Result<_, _>>()?,
            replicas: wire.replicas,
            requires: wire.requires.map_or_else(|| Ok(Requirements::default()), Requirements::try_from)?,
            profile: None,
            files: Vec::new(),
            quantization: None,
            aliases: [].into(),
            gpus: None,
            launch: Default::default(),
            sizing: None,
            recipe: None,
            parallelism: None,
        })
    }
}

convert_structs! {
    AdapterTraits { rank, trained_on, layers }
}

impl From<InspectedModel> for v1::InspectedModel {
    fn from(
        InspectedModel { spec, built_in, gpu_refusal, notes, layout, adapter, traits }: InspectedModel,
    ) -> Self {
        let (model, details) = model_to_wire(spec);
        Self {
            model: Some(model),
            details,
            built_in: built_in.clone().ok().flatten().map(Into::into),
            built_in_refusal: built_in.err().unwrap_or_default(),
            gpu_refusal: gpu_refusal.unwrap_or_default(),
            notes,
            layout: layout.map(Into::into),
            adapter: adapter.map(Into::into),
            traits: traits.map(Into::into),
        }
    }
}

impl TryFrom<v1::InspectedModel> for InspectedModel {
    type Error = InvalidMessage;

    fn try_from(wire: v1::InspectedModel) -> Result<Self, InvalidMessage> {
        let v1::InspectedModel {
            model,
            details,
            built_in,
            built_in_refusal,
            gpu_refusal,
            notes,
            layout,
            adapter,
            traits,
        } = wire;

        let spec = model_from_wire(model, details)?;
        let built_in =
            if built_in_refusal.is_empty() { Ok(built_in.map(Into::into)) } else { Err(built_in_refusal) };
        let gpu_refusal = Some(gpu_refusal).filter(|reason| !reason.is_empty());
        Ok(Self {
            spec,
            built_in,
            gpu_refusal,
            adapter: adapter.map(Into::into),
            traits: traits.map(Into::into),
            notes,
            layout: layout.map(TryInto::try_into).transpose()?,
        })
    }
}

/// Parses the field `gpu_thousandths` of a message; `None` if it is 0.
pub fn parse_gpu_request(thousandths: u32) -> Result<Option<GpuRequest>, InvalidMessage> {
    let invalid =
        |_| InvalidMessage::new("gpu_thousandths", "must be below 1000, or a multiple of 1000 up to 64000");
    (thousandths > 0).then(|| GpuRequest::from_thousandths(thousandths).map_err(invalid)).transpose()
}

/// Parses the field `quantization` of a message; `None` if it is empty.
pub fn parse_quantization(name: &str) -> Result<Option<Quantization>, InvalidMessage> {
    let unknown = || InvalidMessage::new("quantization", format!("must be none, q8_0 or q4_k, got {name:?}"));
    (!name.is_empty()).then(|| Quantization::from_name(name).ok_or_else(unknown)).transpose()
}

impl From<ModelProfile> for v1::ModelProfile {
    fn from(profile: ModelProfile) -> Self {
        let ModelProfile { task, can_be_split, weights, outside_layers, kv, inactive_weights, needs_cpu } =
            profile;
        let task = match task {
            ModelTask::Generate => v1::ModelTask::Generate,
            ModelTask::Embed => v1::ModelTask::Embed,
            ModelTask::Rerank => v1::ModelTask::Rerank,
            ModelTask::Transcribe => v1::ModelTask::Transcribe,
        };

        Self {
            task: task.into(),
            can_be_split,
            weight_bytes: weights.0,
            outside_layers_bytes: outside_layers.0,
            kv_bytes_per_token: kv.per_token.0,
            kv_bytes_per_window_token: kv.per_window_token.0,
            window: kv.window,
            kv_bytes_per_sequence: kv.per_sequence.0,
            inactive_weight_bytes: inactive_weights.0,
            needs_cpu,
        }
    }
}

impl From<v1::ModelProfile> for ModelProfile {
    fn from(wire: v1::ModelProfile) -> Self {
        Self {
            task: match wire.task() {
                v1::ModelTask::Generate => ModelTask::Generate,
                v1::ModelTask::Embed => ModelTask::Embed,
                v1::ModelTask::Rerank => ModelTask::Rerank,
                v1::ModelTask::Transcribe => ModelTask::Transcribe,
            },
            can_be_split: wire.can_be_split,
            weights: Bytes(wire.weight_bytes),
            outside_layers: Bytes(wire.outside_layers_bytes),
            kv: KvProfile {
                per_token: Bytes(wire.kv_bytes_per_token),
                per_window_token: Bytes(wire.kv_bytes_per_window_token),
                window: wire.window,
                per_sequence: Bytes(wire.kv_bytes_per_sequence),
            },
            inactive_weights: Bytes(wire.inactive_weight_bytes),
            needs_cpu: wire.needs_cpu,
        }
    }
}

impl From<FolderFile> for v1::FolderFile {
    fn from(FolderFile { path, size, sha256 }: FolderFile) -> Self {
        Self { path, size_bytes: size.0, sha256 }
    }
}

impl TryFrom<v1::FolderFile> for FolderFile {
    type Error = InvalidMessage;

    fn try_from(wire: v1::FolderFile) -> Result<Self, InvalidMessage> {
        check_sha256(&wire.sha256)?;
        Ok(Self { path: wire.path, size: Bytes(wire.size_bytes), sha256: wire.sha256 })
    }
}

fn check_sha256(text: &str) -> Result<(), InvalidMessage> {
    if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte)) {
        return Ok(());
    }
    Err(InvalidMessage::new("sha256", "must be 64 lower-case hexadecimal digits"))
}

impl From<WeightChunk> for v1::WeightChunk {
    fn from(chunk: WeightChunk) -> Self {
        Self { size_bytes: chunk.size.0, sha256: chunk.sha256, layer: chunk.layer }
    }
}

impl TryFrom<&v1::WeightChunk> for WeightChunk {
    type Error = InvalidMessage;

    fn try_from(wire: &v1::WeightChunk) -> Result<Self, InvalidMessage> {
        check_sha256(&wire.sha256)?;
        Ok(Self { size: Bytes(wire.size_bytes), sha256: wire.sha256.clone(), layer: wire.layer })
    }
}

impl From<ModelSource> for v1::ModelSource {
    fn from(source: ModelSource) -> Self {
        let source = match source {
            ModelSource::Path(path) => Source::Path(path),
            ModelSource::Pypi { package, version, member } => {
                Source::Pypi(v1::PypiSource { package, version, member })
            }
            ModelSource::Hf { repo, revision, file } => Source::Hf(v1::HfSource { repo, revision, file }),
            ModelSource::Store(address) => Source::Store(address),
        };
        Self { source: Some(source) }
    }
}

impl TryFrom<v1::ModelSource> for ModelSource {
    type Error = InvalidMessage;

    fn try_from(wire: v1::ModelSource) -> Result<Self, InvalidMessage> {
        Ok(match wire.source.ok_or_else(|| InvalidMessage::missing("source"))? {
            Source::Path(path) => Self::Path(path),
            Source::Pypi(v1::PypiSource { package, version, member }) => {
                Self::Pypi { package, version, member }
            }
            Source::Hf(v1::HfSource { repo, revision, file }) => Self::Hf { repo, revision, file },
            Source::Store(address) => Self::Store(address),
        })
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{DeviceFeature, DeviceKind};

    use super::*;

    fn spec() -> ModelSpec {
        ModelSpec {
            id: ModelId::new("m").expect("a valid name"),
            version: "1".to_owned(),
            architecture: "llama".parse().expect("a valid name"),
            layers: 30,
            context: 8192,
            memory: Bytes(1 << 28),
            sha256: "0".repeat(64),
            size: Bytes(98_362_432),
            sources: vec![
                ModelSource::Path("/models/m.gguf".to_owned()),
                ModelSource::Store("s3://bucket/folder".to_owned()),
                ModelSource::Pypi {
                    package: "p".to_owned(),
                    version: "1".to_owned(),
                    member: "m.gguf".to_owned(),
                },
            ],
            replicas: 3,
            requires: Requirements {
                vendors: [DeviceKind::Nvidia, DeviceKind::Amd].into(),
                features: [DeviceFeature::new("fp8").expect("a valid name")].into(),
            },
            profile: Some(ModelProfile {
                task: ModelTask::Rerank,
                can_be_split: true,
                weights: Bytes(1),
                outside_layers: Bytes(2),
                kv: KvProfile {
                    per_token: Bytes(3),
                    per_window_token: Bytes(4),
                    window: 5,
                    per_sequence: Bytes(6),
                },
                inactive_weights: Bytes(8),
                needs_cpu: true,
            }),
            files: vec![FolderFile {
                path: "config.json".to_owned(),
                size: Bytes(7),
                sha256: "1".repeat(64),
            }],
            quantization: Some(Quantization::Q4K),
            aliases: ["owner/name".to_owned()].into(),
            gpus: None,
            launch: Default::default(),
            sizing: None,
            recipe: None,
            parallelism: None,
        }
    }

    #[test]
    fn a_model_is_the_same_after_conversion_to_a_message_and_back() {
        let (model, details) = model_to_wire(spec());
        assert_eq!(model_from_wire(Some(model), details), Ok(spec()));
    }

    #[test]
    fn a_model_without_requirements_has_none_in_its_message() {
        let spec = ModelSpec { requires: Requirements::default(), ..spec() };
        let (wire, details) = model_to_wire(spec.clone());
        assert_eq!(wire.requires, None);
        assert_eq!(model_from_wire(Some(wire), details), Ok(spec));
    }

    #[test]
    fn an_invalid_hash_architecture_or_version_is_refused_by_its_field() {
        let convert_with = |change: fn(&mut v1::ModelSpec)| {
            let mut wire = v1::ModelSpec::from(spec());
            change(&mut wire);
            ModelSpec::try_from(wire).map_err(|error| error.field)
        };

        assert_eq!(convert_with(|w| w.sha256 = "X".repeat(64)), Err("sha256"));
        assert_eq!(convert_with(|w| w.architecture = "no name".to_owned()), Err("architecture"));
        assert_eq!(convert_with(|w| w.version.clear()), Err("version"));
    }
}
