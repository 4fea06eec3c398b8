//! `helixflow model`: the models of the catalogue, their files, and the models that a cluster serves.

mod list;
mod rollout;
mod store;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use clap::ValueHint;
use helixflow_checkpoints::is_store_address;
use helixflow_env::config::expand_path;
use helixflow_model::{ModelId, ModelSource, ModelSpec, engine_feature};
use helixflow_node::weights::{
    self, Catalogue, DownloadedFile, FetchProgress, FetchSettings, ModelDescription,
};
use helixflow_node::{describe, shorten_context};
use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{AddModelRequest, RemoveModelRequest, ScaleModelRequest};
use tokio::sync::watch;

use self::rollout::Rollout;
use crate::commands::plan;
use crate::context::endpoint::{ClusterConnection, Target, runtime};
use crate::context::environment::user_dir;
use crate::context::interrupt::Interrupt;
use crate::output::exit_code::INTERRUPTED;
use crate::output::progress::follow_fetch;
use crate::output::terminal;

/// Subcommands of `model`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the models that the cluster serves, and those of the catalogue
    List {
        /// Print the catalogue as JSON, or with --served the cluster's models; its keys are stable
        #[arg(long)]
        json: bool,
        /// List only the models that the cluster serves
        #[arg(long)]
        served: bool,
        /// List the models in this object store instead
        #[arg(long, value_name = "ADDRESS", conflicts_with = "served")]
        store: Option<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Download a model file, verify it and print its path
    Fetch {
        /// Model id, as shown by `helixflow model list`
        id: String,
        /// Target folder, created if missing; the file is also linked there as ID.gguf
        #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
        to: PathBuf,
    },
    /// Upload a model to an object store and print its address; tensors that the store already has are skipped
    #[command(
        after_help = "Credentials come from the environment, here and on the nodes: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and\nAWS_ENDPOINT, or those of Google Cloud and Azure, or the machine's role."
    )]
    Push {
        /// Model id, as shown by `helixflow model list`; a GGUF file; or the address of a GGUF file
        #[arg(value_name = "ID|FILE|ADDRESS", value_hint = ValueHint::FilePath)]
        model: String,
        /// s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or file:///FOLDER
        store: String,
        /// Name of the model in the store [default: the model's id, or the name of the file]
        #[arg(long, value_name = "ID", value_parser = |text: &str| ModelId::new(text))]
        name: Option<ModelId>,
        /// Verify the model's data that is already in the store, and replace damaged parts
        #[arg(long)]
        verify: bool,
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
    },
    /// Download a model from an object store and print its path; tensors of an earlier version in the folder are reused
    Pull {
        /// STORE#ID for the version that was pushed last, or STORE#ID@VERSION
        address: String,
        /// Target folder, created if missing; the file is also linked there as ID.gguf
        #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
        to: PathBuf,
    },
    /// Serve a model, or a new version of a model, which then receives its requests
    #[command(
        after_help = "`helixflow model list` shows the replicas while they load, and `helixflow plan` why one cannot be placed."
    )]
    Add {
        #[command(flatten)]
        source: Source,
        /// Number of replicas, each on its own node
        #[arg(long, value_name = "N", default_value_t = 1)]
        replicas: u32,
        /// Place replicas only on nodes in these regions
        #[arg(long, value_name = "REGION", value_delimiter = ',')]
        regions: Vec<String>,
        /// Staleness limit: a coordinator without a quorum for this long rejects the model's requests
        #[arg(long, value_name = "SECONDS")]
        max_staleness: Option<u32>,
        /// Show the planned replica moves, and change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Change the number of replicas of a served model
    Scale {
        /// Model id, as shown by `helixflow status`
        id: String,
        /// New number of replicas
        replicas: u32,
        /// Version to scale [default: the newest]
        #[arg(long)]
        version: Option<String>,
        /// Show the planned replica moves, and change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Roll out another version of a served model without downtime
    #[command(
        after_help = "The new version is loaded next to the current one, in the same regions and with as many replicas.\n\
            Once it is ready, it receives new requests; the current version finishes its in-flight requests and stops.\n\n  \
            helixflow model rollout tuned.gguf --name assistant --traffic 10   try it with a tenth of the requests\n  \
            helixflow model rollout tuned.gguf --name assistant                then with all\n  \
            helixflow model rollback assistant                                 or return to the version before"
    )]
    Rollout {
        #[command(flatten)]
        source: Source,
        /// Percentage of requests for the new version; below 100 it is a canary, and the current version keeps serving
        #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100))]
        traffic: u32,
        /// Number of replicas [default: as many as the current version has]
        #[arg(long, value_name = "N")]
        replicas: Option<u32>,
        #[command(flatten)]
        target: Target,
    },
    /// Return to the version that a rollout replaced
    Rollback {
        /// Model id, as shown by `helixflow status`
        id: String,
        #[command(flatten)]
        target: Target,
    },
    /// Stop serving a model
    Remove {
        /// Model id, as shown by `helixflow status`
        id: String,
        /// Version to remove [default: all]
        #[arg(long)]
        version: Option<String>,
        /// Show the planned replica moves, and change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
}

/// The model that a command adds.
#[derive(Debug, clap::Args)]
pub(crate) struct Source {
    /// Model id, as shown by `helixflow model list`; a GGUF file or a folder with safetensors, which the nodes read from the same
    /// path; the address of either on huggingface.co; or an address printed by `helixflow model push`
    #[arg(value_name = "ID|FILE|ADDRESS", value_hint = ValueHint::FilePath)]
    model: String,
    /// Model name in requests [default: the model's id, or the name of the file]
    #[arg(long, value_name = "ID", value_parser = |text: &str| ModelId::new(text))]
    name: Option<ModelId>,
    /// Maximum context length in tokens; set it if the model's full context does not fit in memory
    #[arg(long, value_name = "TOKENS", value_parser = clap::value_parser!(u32).range(1..))]
    context: Option<u32>,
    /// Inference engine for the model, by its name in the nodes' configuration [default: each node's first engine, else the
    /// built-in engine]
    #[arg(long, value_name = "NAME")]
    engine: Option<String>,
}

impl Source {
    async fn find(self) -> anyhow::Result<ModelDescription> {
        let ModelDescription { mut spec, chunks } = find(&self.model).await?;
        if let Some(context) = self.context.filter(|context| *context < spec.context) {
            shorten_context(&mut spec, context);
        }
        if let Some(engine) = &self.engine {
            ensure!(
                engine != "built-in",
                "omit --engine: the built-in engine runs every model that no node's `engines` claim"
            );
            spec.requires.features.insert(engine_feature(engine)?);
            spec.version = format!("{}-{engine}", spec.version);
        }
        // Nodes on other machines cannot read the copy of a file that the hub has too.
        if spec.sources.iter().any(|source| matches!(source, ModelSource::Hf { .. })) {
            spec.sources.retain(|source| !matches!(source, ModelSource::Path(_)));
        }
        spec.id = self.name.unwrap_or(spec.id);
        Ok(ModelDescription { spec, chunks })
    }
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::List { json, store: Some(store), .. } => runtime()?.block_on(store::list(&store, json))?,
        Command::List { json, served, target, .. } => list::run(json, served, &target)?,
        Command::Push { model, store, name, verify, json } => {
            runtime()?.block_on(store::push(&model, &store, name, verify, json))?;
        }
        Command::Pull { address, to } => {
            return runtime()?
                .block_on(async { fetch(&store::find_stored(&address).await?.spec, &to).await });
        }
        Command::Fetch { id, to } => {
            return runtime()?.block_on(fetch(Catalogue::embedded()?.get(&id)?, &to));
        }
        Command::Add { source, replicas, regions, max_staleness, dry_run, target } => {
            let session = target.open()?;
            let mut model = session.wait(source.find())?;
            model.spec.replicas = replicas;
            add(&session, model, regions, max_staleness, dry_run)?;
        }
        Command::Scale { id, replicas, version, dry_run, target } => {
            scale(&target.open()?, &id, replicas, version.as_deref(), dry_run)?;
        }
        Command::Rollout { source, traffic, replicas, target } => {
            let session = target.open()?;
            let ModelDescription { spec, chunks } = session.wait(source.find())?;
            let chunks = chunks.into_iter().map(Into::into).collect();
            return rollout::run(&session, &Rollout { spec: spec.into(), chunks, replicas, traffic });
        }
        Command::Rollback { id, target } => return rollout::roll_back(&target.open()?, &id),
        Command::Remove { id, version, dry_run, target } => {
            remove(&target.open()?, &id, version.as_deref(), dry_run)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn add(
    session: &ClusterConnection,
    ModelDescription { spec, chunks }: ModelDescription,
    regions: Vec<String>,
    max_staleness_s: Option<u32>,
    dry_run: bool,
) -> anyhow::Result<()> {
    let (id, version) = (spec.id.clone(), spec.version.clone());
    let chunks = chunks.into_iter().map(Into::into).collect();
    let request =
        AddModelRequest { model: Some(spec.into()), regions, chunks, max_staleness_s, ..Default::default() };
    if dry_run {
        return plan::dry_run(session, vec![Change::AddModel(request)]);
    }
    session.wait(session.client.add_version(request))?;
    terminal::line(format_args!("{id} version {version} is added: `helixflow model list` shows its replicas"))
}

fn scale(
    session: &ClusterConnection,
    id: &str,
    replicas: u32,
    version: Option<&str>,
    dry_run: bool,
) -> anyhow::Result<()> {
    let Some(version) = served_versions(session, id, version)?.pop() else { return Ok(()) };
    if dry_run {
        let (model, version) = (id.to_owned(), version);
        let request = ScaleModelRequest { model, version, replicas, write: None };
        return plan::dry_run(session, vec![Change::ScaleModel(request)]);
    }
    session.wait(session.client.scale_model(id, &version, replicas))?;
    terminal::line(format_args!("{id} version {version} gets {replicas} replicas"))
}

fn remove(session: &ClusterConnection, id: &str, version: Option<&str>, dry_run: bool) -> anyhow::Result<()> {
    let versions = served_versions(session, id, version)?;
    if dry_run {
        let removal = |version| RemoveModelRequest { model: id.to_owned(), version, write: None };
        return plan::dry_run(session, versions.into_iter().map(removal).map(Change::RemoveModel).collect());
    }
    for version in versions {
        session.wait(session.client.remove_model(id, &version))?;
        terminal::line(format_args!("{id} version {version} is removed"))?;
    }
    Ok(())
}

/// Returns the served versions of a model from old to new, or only the named one.
fn served_versions(
    session: &ClusterConnection,
    id: &str,
    version: Option<&str>,
) -> anyhow::Result<Vec<String>> {
    let status = session.wait(session.client.confirmed_status())?;
    let versions = rollout::versions(&status, id).into_iter().map(|spec| spec.version);
    let versions: Vec<_> = versions.filter(|known| version.is_none_or(|named| named == known)).collect();
    if versions.is_empty() {
        let named = version.map(|version| format!(" version {version}")).unwrap_or_default();
        bail!("{id}{named} is not served: `helixflow model list` shows the models and their versions");
    }
    Ok(versions)
}

/// Finds a model in the catalogue or in an object store, or describes a GGUF file, which is downloaded if it is on the Hugging Face hub.
pub(crate) async fn find(name: &str) -> anyhow::Result<ModelDescription> {
    if name.starts_with("hf:") || name.starts_with("https:") {
        return find_on_hub(name).await;
    }
    if is_store_address(name) {
        return store::find_stored(name).await;
    }
    let file = expand_path(name).map_err(anyhow::Error::msg)?;
    // A file is known by its content, so its name may end with anything.
    let is_file = file.exists() || name.contains('/') || name.ends_with(".gguf");
    match Catalogue::embedded()?.get(name) {
        Ok(known) => Ok(ModelDescription { spec: known.clone(), chunks: Vec::new() }),
        Err(_) if is_file => describe_file(&file).await,
        Err(unknown) => Err(unknown.into()),
    }
}

async fn describe_file(file: &Path) -> anyhow::Result<ModelDescription> {
    let (progress, latest) = watch::channel(FetchProgress::default());
    let name = file.file_stem().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    Ok(follow_fetch(&name, latest, describe(file, &progress)).await?)
}

fn cache_dir() -> anyhow::Result<PathBuf> {
    user_dir("XDG_CACHE_HOME", ".cache").context("there is no home directory for the file: set HOME")
}

async fn find_on_hub(address: &str) -> anyhow::Result<ModelDescription> {
    let dir = cache_dir()?;
    let (progress, latest) = watch::channel(FetchProgress::default());
    let settings = FetchSettings::default();
    let fetch = weights::fetch_hub_file(address, &dir, &settings, &progress);
    let DownloadedFile { path, id, source } = follow_fetch("model file", latest, fetch).await?;
    let mut model = describe_file(&path).await?;
    model.spec.id = id;
    model.spec.sources.push(source);
    Ok(model)
}

async fn fetch(model: &ModelSpec, folder: &Path) -> anyhow::Result<ExitCode> {
    let mut interrupt = Interrupt::listen()?;
    let (progress, latest) = watch::channel(FetchProgress::default());
    let settings = FetchSettings::default();
    let fetch = weights::fetch(model, folder, &settings, &progress);
    tokio::select! {
        path = follow_fetch(model.id.as_str(), latest, fetch) => {
            terminal::line(weights::link_by_name(model, &path?)?.display())?;
            Ok(ExitCode::SUCCESS)
        }
        () = interrupt.requested() => {
            eprintln!("interrupted; run the command again to resume");
            Ok(ExitCode::from(INTERRUPTED))
        }
    }
}
