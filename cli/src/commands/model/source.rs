//! Finds the model that a user names, and has the cluster choose its engine and its context length.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use helixflow_checkpoints::is_store_address;
use helixflow_client::{Client, ClientError};
use helixflow_env::config::expand_path;
use helixflow_model::{InspectedModel, ModelId, ModelSource, Quantization};
use helixflow_node::weights::{Catalogue, FetchProgress, FetchSettings, HubName};
use helixflow_node::{ModelDescription, describe, describe_on_hub};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::describe_model_request::Model;
use helixflow_proto::v1::{
    AddModelRequest, DescribeModelRequest, DescribeModelResponse, LocalModel, ModelDetails, ModelSpec,
    ModelStatus, WeightChunk,
};
use tokio::sync::watch;

use super::store::find_stored;
use crate::output::progress::follow_fetch;
use crate::output::terminal;

/// The versions of a model that this process has inspected, the newest first.
pub(crate) struct FoundModel(pub(super) Vec<ModelDescription>);

/// A model as a cluster will run it.
#[derive(Clone)]
pub(crate) struct DescribedModel {
    pub(crate) spec: ModelSpec,
    pub(crate) details: Option<ModelDetails>,
    /// The chunks of the model's file.
    pub(crate) chunks: Vec<WeightChunk>,
}

impl DescribedModel {
    /// Returns a version that the cluster already has, and whose chunks the cluster therefore knows.
    pub(crate) fn known(status: &ModelStatus) -> Option<Self> {
        Some(Self { spec: status.model.clone()?, details: status.details.clone(), chunks: Vec::new() })
    }

    /// Returns the request that adds the model with default settings.
    pub(crate) fn addition(&self) -> AddModelRequest {
        let Self { spec, details, chunks } = self.clone();
        AddModelRequest { model: Some(spec), details, chunks, ..Default::default() }
    }
}

/// Where the model of a name is.
enum Place {
    Catalogue(Vec<helixflow_model::ModelSpec>),
    Disk(PathBuf),
    Hub(HubName),
    Store,
}

pub(crate) fn quantization_parser() -> impl TypedValueParser<Value = Quantization> {
    let names = PossibleValuesParser::new(Quantization::ALL.map(Quantization::as_str));
    names.map(|name| Quantization::from_name(&name).unwrap_or_default())
}

impl FoundModel {
    pub(super) fn id(&self) -> anyhow::Result<&ModelId> {
        Ok(&self.0.first().context("the model has no version")?.model.spec.id)
    }

    pub(super) fn is_gguf(&self) -> bool {
        self.0.iter().all(|version| !version.model.spec.has_safetensors())
    }

    /// Returns the model for a deployment, whose path becomes the absolute one that nodes read.
    pub(crate) fn attach_to(self, name: &str, model: &mut String) -> LocalModel {
        let first = self.0.first();
        if let Some(ModelSource::Path(path)) = first.and_then(|version| version.model.spec.sources.first()) {
            model.clone_from(path);
        }

        let chunks =
            first.into_iter().flat_map(|version| version.chunks.iter().cloned().map(Into::into)).collect();
        LocalModel {
            name: name.to_owned(),
            chunks,
            versions: self.0.into_iter().map(|version| version.model.into()).collect(),
        }
    }
}

/// Has the cluster choose the engine and the context length of a model that this process has read.
pub(crate) async fn describe_for_cluster(
    client: &Client,
    ModelDescription { model, chunks }: ModelDescription,
    request: DescribeModelRequest,
) -> anyhow::Result<DescribedModel> {
    let request = DescribeModelRequest { model: Some(Model::Inspected(model.into())), ..request };
    described(Box::pin(client.describe_model(request)).await?, chunks.into_iter().map(Into::into).collect())
}

fn described(answer: DescribeModelResponse, chunks: Vec<WeightChunk>) -> anyhow::Result<DescribedModel> {
    let spec = answer.model.context("the coordinator described no model")?;
    answer.notes.iter().for_each(|note| terminal::message(format_args!("{}: {note}", spec.id)));
    Ok(DescribedModel { spec, details: answer.details, chunks })
}

pub(super) fn has_reason(error: &ClientError, reason: Reason) -> bool {
    error.status().and_then(Reason::of).as_deref() == Some(reason.as_str())
}

impl Place {
    /// A relative path starts in `folder`.
    fn of(name: &str, folder: &Path) -> anyhow::Result<Self> {
        if HubName::is_address(name) {
            return Ok(Self::Hub(HubName::parse(name)?));
        }
        if is_store_address(name) {
            return Ok(Self::Store);
        }

        let catalogue = Catalogue::embedded()?;

        // An export names a model that was added without a deployment by its source.
        if let Some(spec) = catalogue
            .models()
            .iter()
            .find(|spec| spec.sources.iter().any(|source| source.to_string() == name))
        {
            return Ok(Self::Catalogue(vec![spec.clone()]));
        }

        let path = folder.join(expand_path(name).map_err(anyhow::Error::msg)?);
        let is_gguf = name.ends_with(".gguf");
        Ok(match (catalogue.versions(name), HubName::parse(name)) {
            (Ok(versions), _) => Self::Catalogue(versions),
            // A file is known by its content, so its name may end with anything.
            _ if path.exists() => Self::Disk(path),
            (_, Ok(on_hub)) if !is_gguf => Self::Hub(on_hub),
            _ if is_gguf || name.contains('/') => Self::Disk(path),
            (Err(unknown), _) => return Err(unknown.into()),
        })
    }
}

/// Describes a model in this process, unless it is on the hub, which nodes read. A relative path starts in `folder`.
pub(crate) async fn find_local(
    name: &str,
    folder: &Path,
    quantization: Option<Quantization>,
) -> anyhow::Result<Option<FoundModel>> {
    match Place::of(name, folder)? {
        Place::Hub(_) => Ok(None),
        place => Ok(Some(FoundModel(find_at(place, name, quantization).await?))),
    }
}

/// Describes a model in this process. Returns one version, or those of the catalogue, the newest one first.
pub(crate) async fn find(
    name: &str,
    quantization: Option<Quantization>,
) -> anyhow::Result<Vec<ModelDescription>> {
    find_at(Place::of(name, Path::new(""))?, name, quantization).await
}

async fn find_at(
    place: Place,
    name: &str,
    quantization: Option<Quantization>,
) -> anyhow::Result<Vec<ModelDescription>> {
    let mut versions: Vec<ModelDescription> = match place {
        Place::Disk(path) => return Ok(vec![describe_file(&path, quantization).await?]),
        Place::Hub(name) => {
            return Ok(vec![
                describe_on_hub(&name, quantization, &FetchSettings::from_environment()).await?.into(),
            ]);
        }
        Place::Catalogue(versions) => {
            versions.into_iter().map(|spec| InspectedModel::from(spec).into()).collect()
        }
        Place::Store => vec![find_stored(name).await?],
    };

    versions.retain(|version| quantization.is_none() || version.model.spec.has_safetensors());
    if versions.is_empty() {
        bail!("{name} is a GGUF file, which has its own quantization; omit --quantize");
    }

    versions.iter_mut().for_each(|version| version.model.spec.quantization = quantization);
    Ok(versions)
}

/// Returns the newest version; with `prefers_gguf` the newest one that is a GGUF file, if there is one.
pub(crate) fn newest(
    versions: Vec<ModelDescription>,
    prefers_gguf: bool,
) -> anyhow::Result<ModelDescription> {
    let is_other = |version: &ModelDescription| prefers_gguf && version.model.spec.has_safetensors();
    versions.into_iter().min_by_key(is_other).context("the model has no version")
}

pub(super) async fn describe_file(
    file: &Path,
    quantization: Option<Quantization>,
) -> anyhow::Result<ModelDescription> {
    let (progress, latest) = watch::channel(FetchProgress::default());
    let name = file.file_stem().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    Ok(follow_fetch(
        &name,
        latest,
        describe(file, quantization, &FetchSettings::from_environment(), &progress),
    )
    .await?)
}
