//! `helixflow model push`, and the models of an object store.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use helixflow_checkpoints::{Store, StoredModel};
use helixflow_model::{Bytes, ModelId, ModelSource};
use helixflow_node::weights::{self, FetchProgress, FetchSettings, ModelDescription};
use serde_json::json;
use tokio::sync::watch;

use super::{cache_dir, describe_file, find};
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
    Ok(ModelDescription { spec, chunks })
}

pub(super) async fn push(
    model: &str,
    store: &str,
    name: Option<ModelId>,
    verify: bool,
    as_json: bool,
) -> anyhow::Result<()> {
    let store = Store::open(store)?;
    let (mut model, file) = on_this_machine(find(model).await?).await?;
    model.spec.id = name.unwrap_or(model.spec.id);
    let (id, version, size) = (&model.spec.id, &model.spec.version, model.spec.size);
    let (progress, latest) = watch::channel(FetchProgress::default());
    let uploaded =
        follow_fetch(id.as_str(), latest, weights::push(&model, &file, &store, verify, &progress)).await?;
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
async fn on_this_machine(model: ModelDescription) -> anyhow::Result<(ModelDescription, PathBuf)> {
    if let Some(ModelSource::Path(path)) = model.spec.sources.first() {
        let file = PathBuf::from(path);
        ensure!(
            !file.is_dir(),
            "a folder cannot be pushed, only a GGUF file: nodes read a folder from its path or from the hub"
        );
        return Ok((model, file));
    }
    let (progress, latest) = watch::channel(FetchProgress::default());
    let (dir, settings) = (cache_dir()?, FetchSettings::default());
    let file =
        follow_fetch(model.spec.id.as_str(), latest, weights::fetch(&model.spec, &dir, &settings, &progress))
            .await?;
    Ok((ModelDescription { chunks: describe_file(&file).await?.chunks, ..model }, file))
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
