//! The model that `up` is to serve: downloads it before any process starts, and has the started cluster describe it.

use helixflow_client::Client;
use helixflow_model::Quantization;
use helixflow_node::weights::{self, Catalogue, FetchProgress, FetchSettings};
use helixflow_node::{EngineConfig, ModelDescription};
use helixflow_proto::v1::DescribeModelRequest;
use tokio::sync::watch;

use crate::commands::model::{self, DescribedModel};
use crate::context::data_dir::DataDir;
use crate::output::progress::follow_fetch;

/// The options of `up` that concern the model.
#[derive(Clone, Copy, Default)]
pub(crate) struct ModelOptions<'a> {
    /// The catalogue's default model if `None`.
    pub(crate) name: Option<&'a str>,
    pub(crate) context: Option<u32>,
    pub(crate) quantization: Option<Quantization>,
    pub(crate) replicas: usize,
    /// The attached engines of all nodes.
    pub(crate) engines: &'a [EngineConfig],
}

/// The model that the user named for this start.
pub(crate) struct WantedModel {
    description: ModelDescription,
    context: Option<u32>,
    replicas: u32,
}

impl WantedModel {
    /// Finds the model, and downloads it unless no engine can run it.
    pub(crate) async fn fetch(options: ModelOptions<'_>, dir: &DataDir) -> anyhow::Result<Self> {
        let ModelOptions { name, context, quantization, replicas, engines } = options;
        let catalogue = Catalogue::embedded()?;
        let versions = model::find(name.unwrap_or(catalogue.default_model().as_str()), quantization).await?;
        let is_attached =
            |version: &ModelDescription| engines.iter().any(|engine| engine.serves(&version.model.spec));
        let description = match versions.iter().find(|version| is_attached(version)) {
            Some(version) => version.clone(),
            None => model::newest(versions, false)?,
        };

        if !is_attached(&description) {
            description.model.for_built_in().map_err(anyhow::Error::msg)?;
        }

        let (progress, latest) = watch::channel(FetchProgress::default());
        let spec = &description.model.spec;
        let folder = dir.models();
        let settings = FetchSettings::from_environment();
        follow_fetch(spec.id.as_str(), latest, weights::fetch(spec, &folder, &settings, &progress)).await?;
        Ok(Self { description, context, replicas: u32::try_from(replicas)? })
    }

    /// Returns the version of the model that the cluster has already, or else a new one.
    pub(crate) async fn describe(
        self,
        client: &Client,
        known: &[DescribedModel],
    ) -> anyhow::Result<DescribedModel> {
        let Self { description, context, replicas } = self;
        let own = description.model.spec.clone();
        let is_same = |described: &&DescribedModel| {
            described.spec.id == own.id.as_str() && described.spec.sha256 == own.sha256
        };
        let earlier = known.iter().rfind(is_same);

        // `--context` need not be repeated, so a shorter context of an earlier start stays.
        let context = context.or(earlier.map(|earlier| earlier.spec.context));
        let request = DescribeModelRequest {
            context,
            replicas: Some(replicas),
            replaces_versions: true,
            // The model is downloaded already, so a warning is enough.
            skip_engine_check: true,
            ..Default::default()
        };

        let new = Box::pin(model::describe_for_cluster(client, description, request)).await?;
        let details = new.details.clone().unwrap_or_default();
        let is_enough = |described: &&DescribedModel| {
            let quantization = described.details.as_ref().map_or("", |details| &details.quantization);
            let has_engine = quantization == details.quantization
                || own.quantization.is_none() && quantization.is_empty() == details.quantization.is_empty();
            has_engine
                && described.spec.context == new.spec.context
                && described.spec.requires == new.spec.requires
        };

        let Some(mut known) = known.iter().filter(is_same).rfind(is_enough).cloned() else {
            // Each node of a local cluster shares the one downloaded file, so none needs its chunks.
            return Ok(DescribedModel { chunks: Vec::new(), ..new });
        };

        known.details.get_or_insert_default().aliases = details.aliases;
        Ok(known)
    }
}
