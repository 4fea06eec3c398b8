//! Finds the model that a user names, and has the cluster choose its engine and its context length.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use clap::ValueHint;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use helixflow_checkpoints::is_store_address;
use helixflow_client::{Client, ClientError};
use helixflow_env::config::expand_path;
use helixflow_model::{GpuRequest, InspectedModel, ModelId, Quantization};
use helixflow_node::weights::{Catalogue, FetchProgress, FetchSettings, HubName};
use helixflow_node::{ModelDescription, describe, describe_on_hub};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::describe_model_request::Model;
use helixflow_proto::v1::{
    AddModelRequest, DescribeModelRequest, DescribeModelResponse, ModelDetails, ModelSpec, ModelStatus,
    WeightChunk,
};
use tokio::sync::watch;
use tonic::Code;

use super::store::find_stored;
use crate::output::progress::follow_fetch;
use crate::output::terminal;

/// The model that a command adds.
#[derive(Debug, clap::Args)]
pub(crate) struct Source {
    /// OWNER/NAME, OWNER/NAME@REVISION or OWNER/NAME-GGUF:Q4_K_M on Hugging Face, or its URL; an id from `helixflow model list`; a GGUF
    /// file or a folder with safetensors, which the nodes read from the same path; or an address printed by `helixflow model push`
    #[arg(value_name = "MODEL", value_hint = ValueHint::FilePath)]
    model: String,
    /// Model name in requests [default: OWNER/NAME, the model's id, or the name of the file]
    #[arg(long, value_name = "ID", value_parser = |text: &str| ModelId::new(text))]
    name: Option<ModelId>,
    /// Maximum context length in tokens [default: the longest that fits in memory]
    #[arg(long, value_name = "TOKENS", value_parser = clap::value_parser!(u32).range(1..))]
    context: Option<u32>,
    /// Inference engine for the model, by its name in the nodes' configuration [default: an engine of the nodes that can run
    /// it, else the built-in engine]
    #[arg(long, value_name = "NAME")]
    engine: Option<String>,
    /// GPUs for each replica: the tensor-parallel size, or a share of one GPU such as 0.25 [default: as many as the model needs]
    #[arg(long, value_name = "N")]
    gpus: Option<GpuRequest>,
    /// Run a safetensors model on the built-in engine, with its weights in this format [default there: q8_0]
    #[arg(long, value_name = "FORMAT", conflicts_with = "engine", value_parser = quantization_parser())]
    quantize: Option<Quantization>,
}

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

impl Source {
    /// Describes the model for a cluster. `request` has the options other than those of the source.
    pub(super) async fn describe(
        &self,
        client: &Client,
        request: DescribeModelRequest,
    ) -> anyhow::Result<DescribedModel> {
        ensure!(
            self.engine.as_deref() != Some("built-in"),
            "omit --engine: the built-in engine runs every model that no node's `engines` claim, and each one with --quantize"
        );
        let request = DescribeModelRequest {
            id: self.name.as_ref().map(ToString::to_string).unwrap_or_default(),
            engine: self.engine.clone().unwrap_or_default(),
            context: self.context,
            gpu_thousandths: self.gpus.map_or(0, GpuRequest::thousandths),
            quantization: self.quantize.map_or("", Quantization::as_str).to_owned(),
            ..request
        };
        let model = self.describe_with(client, request).await?;
        // A coordinator of an earlier release ignores the request.
        let has_gpus = model.details.as_ref().is_some_and(|details| details.gpu_thousandths > 0);
        ensure!(
            has_gpus || self.gpus.is_none(),
            "--gpus needs a later release: upgrade the coordinators and the nodes first"
        );
        Ok(model)
    }

    async fn describe_with(
        &self,
        client: &Client,
        request: DescribeModelRequest,
    ) -> anyhow::Result<DescribedModel> {
        if matches!(Place::of(&self.model)?, Place::Hub(_)) {
            // The query of a URL may contain a token.
            let name = self.model.split('?').next().map(|name| Model::Name(name.to_owned()));
            match client.describe_model(DescribeModelRequest { model: name, ..request.clone() }).await {
                // Without a node, this process reads the hub.
                Err(error) if has_reason(&error, Reason::NoReplica) || is_earlier_release(&error) => {}
                answer => return described(answer?, Vec::new()),
            }
        }
        let mut refusal = None;
        for version in find(&self.model, self.quantize).await? {
            match describe_for_cluster(client, version, request.clone()).await {
                Ok(model) => return Ok(model),
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        Err(refusal.unwrap_or_else(|| anyhow!("{} has no version", self.model)))
    }
}

/// Has the cluster choose the engine and the context length of a model that this process has read.
pub(crate) async fn describe_for_cluster(
    client: &Client,
    ModelDescription { model, chunks }: ModelDescription,
    request: DescribeModelRequest,
) -> anyhow::Result<DescribedModel> {
    let (chunks, inspected) =
        (chunks.into_iter().map(Into::into).collect(), Model::Inspected(model.clone().into()));
    match client.describe_model(DescribeModelRequest { model: Some(inspected), ..request.clone() }).await {
        Err(error) if is_earlier_release(&error) => {
            Ok(DescribedModel { spec: for_earlier_release(&model, request)?, details: None, chunks })
        }
        answer => described(answer?, chunks),
    }
}

fn described(answer: DescribeModelResponse, chunks: Vec<WeightChunk>) -> anyhow::Result<DescribedModel> {
    let spec = answer.model.context("the coordinator described no model")?;
    answer.notes.iter().for_each(|note| terminal::message(format_args!("{}: {note}", spec.id)));
    Ok(DescribedModel { spec, details: answer.details, chunks })
}

/// Applies the options for a cluster that cannot describe models, and would drop a list of files.
fn for_earlier_release(model: &InspectedModel, request: DescribeModelRequest) -> anyhow::Result<ModelSpec> {
    ensure!(
        model.spec.files.is_empty(),
        "{} needs a later release: upgrade the coordinators and the nodes first",
        model.spec.id
    );
    let mut spec = model.for_built_in().map_err(anyhow::Error::msg)?.within_context(request.context);
    if !request.engine.is_empty() {
        spec = spec.with_engine(&request.engine)?;
    }
    let id = if request.id.is_empty() { spec.id.to_string() } else { request.id };
    Ok(ModelSpec { id, replicas: request.replicas.unwrap_or(1), ..spec.into() })
}

fn has_reason(error: &ClientError, reason: Reason) -> bool {
    error.status().and_then(Reason::of).as_deref() == Some(reason.as_str())
}

/// With mTLS, a coordinator denies a method that it does not know. A caller without the right is refused by the next call.
fn is_earlier_release(error: &ClientError) -> bool {
    error.status().is_some_and(|status| matches!(status.code(), Code::Unimplemented | Code::PermissionDenied))
}

impl Place {
    fn of(name: &str) -> anyhow::Result<Self> {
        if HubName::is_address(name) {
            return Ok(Self::Hub(HubName::parse(name)?));
        }
        if is_store_address(name) {
            return Ok(Self::Store);
        }
        let path = expand_path(name).map_err(anyhow::Error::msg)?;
        let is_gguf = name.ends_with(".gguf");
        Ok(match (Catalogue::embedded()?.versions(name), HubName::parse(name)) {
            (Ok(versions), _) => Self::Catalogue(versions),
            // A file is known by its content, so its name may end with anything.
            _ if path.exists() => Self::Disk(path),
            (_, Ok(on_hub)) if !is_gguf => Self::Hub(on_hub),
            _ if is_gguf || name.contains('/') => Self::Disk(path),
            (Err(unknown), _) => return Err(unknown.into()),
        })
    }
}

/// Describes a model in this process. Returns one version, or those of the catalogue, the newest one first.
pub(crate) async fn find(
    name: &str,
    quantization: Option<Quantization>,
) -> anyhow::Result<Vec<ModelDescription>> {
    let mut versions: Vec<ModelDescription> = match Place::of(name)? {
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
