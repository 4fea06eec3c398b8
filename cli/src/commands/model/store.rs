//! `helixflow model push`, and the models of an object store.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use helixflow_checkpoints::{Store, StoredModel};
use helixflow_model::{Bytes, ModelId, ModelSource};
use helixflow_node::ModelDescription;
use helixflow_node::weights::{self, FetchProgress, FetchSettings};
use serde_json::json;
use tokio::sync::watch;

use super::source::{describe_file, find, newest};
use crate::context::environment::user_dir;
use crate::output::progress::follow_fetch;
use crate::output::{terminal, time};

/// Finds a model by its address, `STORE#ID` or `STORE#ID@VERSION`.
pub(super) async fn find_stored(address: &str) -> anyhow::Result<ModelDescription> {
    let (store, model) = address.split_once('#').unwrap_or((address, ""));
    let store = Store::open(store)?;
    ensure!(
        !model.is_empty(),
        "append the model id to the store address: {0}#ID; `helixflow model list --store {0}` shows them",
        store.address()
    );

    let (id, version) = model.split_once('@').map_or((model, None), |(id, version)| (id, Some(version)));
    let spec = store.model(id, version).await?;
    let chunks = store.chunks(&spec.sha256).await?;
    Ok(ModelDescription { model: spec.into(), chunks })
}

pub(super) async fn push(
    model: &str,
    store: &str,
    name: Option<ModelId>,
    verify: bool,
    as_json: bool,
) -> anyhow::Result<()> {
    let store = Store::open(store)?;
    let (ModelDescription { model, chunks }, file) =
        on_this_machine(newest(find(model, None).await?, true)?).await?;
    let mut spec = model.for_built_in().unwrap_or(model.spec);
    spec.id = name.unwrap_or(spec.id);

    let id = &spec.id;
    let version = &spec.version;
    let size = spec.size;
    let (progress, latest) = watch::channel(FetchProgress::default());
    let push = weights::push(&spec, &chunks, &file, &store, verify, &progress);
    let uploaded = follow_fetch(id.as_str(), latest, push).await?;

    let address = format!("{}#{id}@{version}", store.address());
    if as_json {
        return terminal::line(
            json!({ "address": address, "file_bytes": size, "uploaded_bytes": uploaded.bytes }),
        );
    }

    terminal::message(format_args!(
        "uploaded {} for a file of {size}; `helixflow model add` takes this address:",
        Bytes(uploaded.bytes)
    ));
    terminal::line(address)
}

/// Returns a model with the chunks of its file, and that file, which is downloaded if it is elsewhere.
async fn on_this_machine(description: ModelDescription) -> anyhow::Result<(ModelDescription, PathBuf)> {
    let spec = &description.model.spec;
    ensure!(
        spec.files.is_empty(),
        "a folder cannot be pushed, only a GGUF file: nodes read a folder from its path or from the hub"
    );

    if let Some(ModelSource::Path(path)) = spec.sources.first() {
        let file = PathBuf::from(path);
        return Ok((description, file));
    }

    let dir =
        user_dir("XDG_CACHE_HOME", ".cache").context("there is no home directory for the file: set HOME")?;
    let (progress, latest) = watch::channel(FetchProgress::default());
    let settings = FetchSettings::from_environment();
    let file =
        follow_fetch(spec.id.as_str(), latest, weights::fetch(spec, &dir, &settings, &progress)).await?;
    Ok((ModelDescription { chunks: describe_file(&file, None).await?.chunks, ..description }, file))
}

pub(super) async fn list(store: &str, as_json: bool) -> anyhow::Result<()> {
    let models = Store::open(store)?.models().await?;
    if as_json {
        let specs: Vec<_> = models.iter().map(|model| &model.spec).collect();
        return terminal::line(serde_json::to_string_pretty(&specs).context("encoding the models")?);
    }

    let mut table = terminal::table(&["model", "version", "architecture", "file", "pushed"]);
    for StoredModel { spec, pushed_unix_ms } in models {
        table.add_row([
            spec.id.to_string(),
            spec.version,
            spec.architecture.to_string(),
            spec.size.to_string(),
            time::format(pushed_unix_ms),
        ]);
    }

    terminal::line(table)
}
