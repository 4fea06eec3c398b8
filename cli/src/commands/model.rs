//! `helixflow model`: the models of the catalogue, their files, and the models that a cluster serves.

mod blocks;
mod cache_options;
mod capacity;
mod deploy;
mod engine_options;
mod list;
mod restart;
mod scale;
mod source;
mod store;
mod trial;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::bail;
use clap::ValueHint;
use helixflow_env::config::expand_path;
use helixflow_model::{ModelId, ModelSpec};
use helixflow_node::weights::{self, FetchProgress, FetchSettings};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{Deployment, RemoveModelRequest};
use tokio::sync::watch;

pub(crate) use self::source::{
    DescribedModel, describe_for_cluster, find, find_local, newest, quantization_parser,
};
use crate::commands::plan;
use crate::context::endpoint::{ClusterConnection, Target, runtime};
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
    /// Download a model, verify it and print the path of its file or folder
    Fetch {
        /// OWNER/NAME on Hugging Face, or ID or ID@VERSION from `helixflow model list`; an id alone means its GGUF file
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
    /// Serve a model, or change one that is served
    #[command(
        after_help = "A served model keeps the settings that no option names, and a new version is rolled out. `helixflow apply` has more settings.\n\
            `helixflow model list` shows the replicas while they load, and `helixflow plan` why one cannot be placed."
    )]
    Add(deploy::AddArgs),
    /// Check a served model as its clients use it: chats, tools, long prompts and caches
    Test(trial::Args),
    /// Estimate how many people a served model carries, and what a larger cache or another replica would change
    #[command(
        after_help = "The estimate comes from the last day's traffic. A conversation in progress counts as a person. The prefill ratio is the\n\
            computed prompt tokens divided by the new ones, and the prefill load is the share of the engines' time that they take."
    )]
    Capacity(capacity::Args),
    /// Set the number of replicas of a served model, or let it follow the demand
    #[command(after_help = "  helixflow model scale coder 4                 four replicas\n  \
            helixflow model scale coder --min 0 --max 4   up to four, and none while the model is idle")]
    Scale(scale::Args),
    /// Roll out another version of a served model without downtime
    #[command(
        after_help = "The new version inherits the settings that no option names. It starts on spare GPUs, or else replaces the old replicas a few at a\n\
            time, and is rolled back if it fails. The leader runs the rollout; this command only waits for it.\n\n  \
            helixflow model rollout coder --image vllm/vllm-openai:v0.36.0     move to another image\n  \
            helixflow model rollout tuned.gguf --name assistant --traffic 10   try it with a tenth of the requests\n  \
            helixflow model rollout tuned.gguf --name assistant                then with all\n  \
            helixflow model rollback assistant                                 or return to the version before"
    )]
    Rollout(deploy::RolloutArgs),
    /// Return to the version that a rollout replaced
    Rollback {
        /// Model id, as shown by `helixflow status`
        id: String,
        /// Let this rollback alone stop the only replica before its successor is ready, if no GPU is spare
        #[arg(long)]
        allow_downtime: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Go on with a rollout that a crash has halted
    Resume {
        /// Model id, as shown by `helixflow status`
        id: String,
        #[command(flatten)]
        target: Target,
    },
    /// Restart the engines of a served model in turn, or those of some replicas
    #[command(
        after_help = "Each replica hands its conversations over, finishes its requests, and starts again on the same GPUs. The leader runs the\n\
            restarts; this command only waits for them."
    )]
    Restart(restart::Args),
    /// List the requests that are refused because they have crashed engines
    Blocks {
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Admit a blocked request and its conversation again
    #[command(
        after_help = "A request that still crashes engines may take up to two more before it is blocked again."
    )]
    Unblock {
        /// Blocks to lift, as the client's error and `helixflow model blocks` name them
        #[arg(value_name = "ID", required_unless_present = "all")]
        ids: Vec<String>,
        /// Lift all blocks
        #[arg(long, conflicts_with = "ids")]
        all: bool,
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

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::List { json, store: Some(store), .. } => runtime()?.block_on(store::list(&store, json))?,
        Command::List { json, served, target, .. } => list::run(json, served, &target)?,
        Command::Push { model, store, name, verify, json } => {
            runtime()?.block_on(store::push(&model, &store, name, verify, json))?;
        }
        Command::Pull { address, to } => {
            return runtime()?
                .block_on(async { fetch(&store::find_stored(&address).await?.model.spec, &to).await });
        }
        Command::Fetch { id, to } => {
            return runtime()?
                .block_on(async { fetch(&newest(find(&id, None).await?, true)?.model.spec, &to).await });
        }
        Command::Add(args) => deploy::add(&args)?,
        Command::Test(args) => return trial::run(&args),
        Command::Capacity(args) => capacity::run(&args)?,
        Command::Scale(args) => scale::run(&args)?,
        Command::Rollout(args) => return deploy::roll_out(&args),
        Command::Rollback { id, allow_downtime, target } => {
            return deploy::roll_back(&id, allow_downtime, &target);
        }
        Command::Resume { id, target } => return deploy::resume(&id, &target),
        Command::Restart(args) => restart::run(&args)?,
        Command::Blocks { json, target } => blocks::list(json, &target)?,
        Command::Unblock { ids, target, .. } => blocks::lift(ids, &target)?,
        Command::Remove { id, version, dry_run, target } => {
            remove(&target.open()?, &id, version.as_deref(), dry_run)?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

fn remove(
    connection: &ClusterConnection,
    id: &str,
    version: Option<&str>,
    dry_run: bool,
) -> anyhow::Result<()> {
    let versions = match adapters(connection).into_iter().find(|(adapter, adapter_version)| {
        adapter.name == id && version.is_none_or(|named| named == adapter_version)
    }) {
        Some((_, version)) => vec![(version, 0)],
        None => served_versions(connection, id, version)?,
    };

    let removal = |(version, _): &(String, u32)| {
        Change::RemoveModel(RemoveModelRequest {
            model: id.to_owned(),
            version: version.clone(),
            write: None,
        })
    };
    let removals: Vec<_> = versions.iter().map(removal).collect();
    if dry_run {
        return plan::dry_run(connection, removals);
    }

    // If the last version must stay, so do the others.
    if removals.len() > 1
        && let Err(error) = connection.wait(connection.client.plan(removals))
        && source::has_reason(&error, Reason::Refused)
    {
        return Err(error.into());
    }

    for (version, _) in versions {
        connection.wait(connection.client.remove_model(id, &version))?;
        terminal::line(format_args!("{id} version {version} is removed"))?;
    }

    Ok(())
}

/// Returns the adapters with their versions; none from a cluster that cannot list them.
fn adapters(connection: &ClusterConnection) -> Vec<(Deployment, String)> {
    let all = connection.wait(connection.client.deployments()).unwrap_or_default().into_iter();
    all.filter_map(|status| {
        Some((status.deployment.filter(|deployment| !deployment.base.is_empty())?, status.version))
    })
    .collect()
}

/// Returns the served versions of a model from old to new, or only the named one, each with its desired replicas.
fn served_versions(
    connection: &ClusterConnection,
    id: &str,
    version: Option<&str>,
) -> anyhow::Result<Vec<(String, u32)>> {
    let status = connection.wait(connection.client.confirmed_status())?;
    let versions = status
        .models
        .into_iter()
        .filter_map(|described| described.model)
        .filter(|spec| spec.id == id)
        .map(|spec| (spec.version, spec.replicas));

    let versions: Vec<_> =
        versions.filter(|(listed_version, _)| version.is_none_or(|named| named == listed_version)).collect();
    if versions.is_empty() {
        if let Some((adapter, _)) =
            adapters(connection).iter().find(|(adapter, _)| adapter.name == id && version.is_none())
        {
            bail!("{id} is an adapter, and has no replicas of its own: scale {}", adapter.base);
        }

        let named = version.map(|version| format!(" version {version}")).unwrap_or_default();
        bail!("{id}{named} is not served: `helixflow model list` shows the models and their versions");
    }

    Ok(versions)
}

async fn fetch(model: &ModelSpec, folder: &Path) -> anyhow::Result<ExitCode> {
    let mut interrupt = Interrupt::listen()?;
    let (progress, latest) = watch::channel(FetchProgress::default());
    let settings = FetchSettings::from_environment();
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
