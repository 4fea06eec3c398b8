//! `helixflow model add`, `rollout`, `resume` and `rollback`: each sends one edit, which the coordinator applies to the deployment.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, anyhow};
use clap::ValueHint;
use helixflow_client::{Client, ClientError};
use helixflow_model::{GpuRequest, ModelId, Quantization};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::{
    AppliedDeployment, ApplyDeploymentsResponse, Deployment, EditDeploymentRequest, EditKind,
};

use super::cache_options::describe_proposals;
use super::engine_options::EngineOptions;
use super::scale::LimitArgs;
use super::source::{FoundModel, find, find_local, has_reason, quantization_parser};
use crate::commands::deployment::{after_pull, invalid_setting, report, wait};
use crate::commands::plan;
use crate::context::endpoint::Target;
use crate::output::terminal;

/// The model of a deployment, and how it is run.
#[derive(Debug, clap::Args)]
struct Source {
    /// OWNER/NAME, OWNER/NAME@REVISION or OWNER/NAME-GGUF:Q4_K_M on Hugging Face, or its URL; an id from `helixflow model list`; a GGUF
    /// file or a folder with safetensors, which the nodes read from the same path; an address printed by `helixflow model push`; or the name of a served model, which keeps its files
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
    /// GPUs for each replica: the tensor-parallel size, or a share of one GPU such as 0.25 [default: enough for the weights and four long conversations]
    #[arg(long, value_name = "N")]
    gpus: Option<GpuRequest>,
    /// Run a safetensors model on the built-in engine, with its weights in this format [default there: q8_0]
    #[arg(long, value_name = "FORMAT", conflicts_with = "engine", value_parser = quantization_parser())]
    quantize: Option<Quantization>,
    /// From now on, roll a new version back if it breaks more tool calls of clients; otherwise that is a warning
    #[arg(long)]
    rollback_on_regression: bool,
    #[command(flatten)]
    engine_options: EngineOptions,
}

/// Options of `model add`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    source: Source,
    /// Number of replicas; they are spread over zones and nodes first [default: 1, or as many as the model has]
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    #[command(flatten)]
    limits: LimitArgs,
    /// Serve MODEL as a LoRA adapter on the replicas of this model
    #[arg(long, value_name = "ID", conflicts_with_all = ["engine", "image", "engine_args", "tune", "host_tier", "trust_remote_code", "gpus", "context", "quantize", "replicas", "regions", "max_lora_rank", "rollback_on_regression"])]
    base: Option<String>,
    /// Let the replicas load LoRA adapters up to this rank; needs vLLM or SGLang as --engine
    #[arg(long, value_name = "RANK")]
    max_lora_rank: Option<u32>,
    /// Place replicas only on nodes in these regions
    #[arg(long, value_name = "REGION", value_delimiter = ',')]
    regions: Vec<String>,
    /// Staleness limit: a coordinator without a quorum for this long rejects the model's requests
    #[arg(long, value_name = "SECONDS")]
    max_staleness: Option<u32>,
    /// Show the weights, the KV cache and the concurrency of a replica, and the planned moves; change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    target: Target,
}

/// Options of `model rollout`.
#[derive(Debug, clap::Args)]
pub(crate) struct RolloutArgs {
    #[command(flatten)]
    source: Source,
    /// Percentage of requests for the new version; below 100 it is a canary, and the current version keeps serving
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100))]
    traffic: u32,
    /// Number of replicas; with --traffic, those of the canary [default: as many as the current version has]
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Replicas that may stop before their replacements are ready, if no GPU is spare [default: a quarter, and never the only one]
    #[arg(long, value_name = "N")]
    max_unavailable: Option<u32>,
    /// Let this rollout alone stop the only replica before its successor is ready, if no GPU is spare
    #[arg(long)]
    allow_downtime: bool,
    /// Roll the new version out even if it fails the quick checks that the old one passes
    #[arg(long)]
    skip_quick_checks: bool,
    /// Show the first moves, and the capacity that the rollout leaves, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    target: Target,
}

impl Source {
    /// Returns the edit with these options. A model that is not on the hub is read here.
    async fn to_edit(&self, client: &Client) -> anyhow::Result<EditDeploymentRequest> {
        let mut edit = EditDeploymentRequest {
            name: self.name.as_ref().map(ToString::to_string).unwrap_or_default(),
            engine: self.engine.clone().unwrap_or_default(),
            context: self.context,
            gpu_thousandths: self.gpus.map_or(0, GpuRequest::thousandths),
            quantization: self.quantize.map_or("", Quantization::as_str).to_owned(),
            rollback_on_regression: self.rollback_on_regression,
            ..self.engine_options.to_edit()
        };

        // A new image must not change the weights, which may be a variant of those that the model is named after.
        let names_served_model = async || self.name.is_none() && is_served(client, &self.model).await;
        if self.engine_options.changes_image() && names_served_model().await {
            return Ok(EditDeploymentRequest { name: self.model.clone(), ..edit });
        }

        let local = match find_local(&self.model, Path::new(""), self.quantize).await {
            Ok(local) => local,
            Err(_) if names_served_model().await => {
                return Ok(EditDeploymentRequest { name: self.model.clone(), ..edit });
            }
            Err(error) => return Err(error),
        };

        edit.model.clone_from(&self.model);
        match local {
            Some(local) => self.add_inspections(client, local, &mut edit).await?,
            // The query of a URL may contain a token.
            None => edit.model.truncate(self.model.find('?').unwrap_or(self.model.len())),
        }

        Ok(edit)
    }

    /// Adds a model that this process has read. It is read again if the deployment may keep a quantization.
    async fn add_inspections(
        &self,
        client: &Client,
        found: FoundModel,
        edit: &mut EditDeploymentRequest,
    ) -> anyhow::Result<()> {
        if edit.name.is_empty() {
            edit.name = found.id()?.to_string();
        }

        let may_inherit = self.quantize.is_none() && self.engine.is_none() && !found.is_gguf();
        edit.local_models.push(found.attach_to(&edit.name, &mut edit.model));

        let deployed = current(client, &edit.name).await?;
        let inherited = deployed.and_then(|deployed| Quantization::from_name(&deployed.quantization));
        if inherited.is_some() && may_inherit {
            let quantized = FoundModel(find(&self.model, inherited).await?);
            edit.local_models.push(quantized.attach_to(&edit.name, &mut edit.model));
        }

        Ok(())
    }

    async fn send(
        &self,
        client: &Client,
        mut edit: EditDeploymentRequest,
    ) -> anyhow::Result<ApplyDeploymentsResponse> {
        let answer = after_pull(|| client.edit_deployment(edit.clone())).await;
        let lacks_node = answer.as_ref().is_err_and(|error| has_reason(error, Reason::NoReplica));
        if !lacks_node || edit.model.is_empty() || !edit.local_models.is_empty() {
            return answer.map_err(refusal);
        }

        // Without a node, this process reads the hub.
        let found = FoundModel(find(&self.model, self.quantize).await?);
        self.add_inspections(client, found, &mut edit).await?;
        client.edit_deployment(edit).await.map_err(refusal)
    }
}

pub(super) fn add(args: &AddArgs) -> anyhow::Result<()> {
    let connection = args.target.open()?;
    let client = &connection.client;

    let edit = EditDeploymentRequest {
        replicas: args.replicas,
        min_replicas: args.limits.min_replicas,
        max_replicas: args.limits.max_replicas,
        base: args.base.clone().unwrap_or_default(),
        max_lora_rank: args.max_lora_rank,
        regions: args.regions.clone(),
        max_staleness_s: args.max_staleness,
        dry_run: args.dry_run,
        propose_caches: true,
        ..connection.wait(args.source.to_edit(client))?
    };

    let answer = connection.wait(args.source.send(client, edit))?;
    let applied = only(&answer)?;
    let proposals = describe_proposals(applied);

    if let Some(plan) = &answer.plan {
        report::print_estimates(&applied.estimates)?;
        proposals.map_or(Ok(()), terminal::line)?;
        report::print_engine(applied, "--tune takes them")?;
        return plan::print_dry_run(plan);
    }

    if let Some(proposals) = proposals {
        terminal::message(proposals);
    }

    let AppliedDeployment { name, version_before: old, version_after: new, .. } = applied;
    let what = match report::action(applied) {
        "created" => "added".to_owned(),
        _ if old != new => format!("added, and replaces version {old}"),
        action => action.to_owned(),
    };

    let is_adapter = applied.after.as_ref().is_some_and(|deployment| !deployment.base.is_empty());
    let next =
        if is_adapter { "its next request loads it" } else { "`helixflow model list` shows its replicas" };
    terminal::line(format_args!("{name} version {new} is {what}: {next}"))
}

pub(super) fn roll_out(args: &RolloutArgs) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let client = &connection.client;

    let edit = EditDeploymentRequest {
        kind: EditKind::Rollout.into(),
        traffic: Some(args.traffic),
        replicas: args.replicas,
        max_unavailable: args.max_unavailable,
        allow_downtime: args.allow_downtime,
        skip_quick_checks: args.skip_quick_checks,
        dry_run: args.dry_run,
        ..connection.wait(args.source.to_edit(client))?
    };

    let answer = connection.wait(args.source.send(client, edit))?;
    let applied = only(&answer)?;
    if let Some(plan) = &answer.plan {
        return plan::print_dry_run(plan).map(|()| ExitCode::SUCCESS);
    }

    connection.wait(follow(client, &applied.name, applied.version_after.clone(), &args.target))
}

pub(super) fn roll_back(id: &str, allow_downtime: bool, target: &Target) -> anyhow::Result<ExitCode> {
    let connection = target.open()?;
    let client = &connection.client;
    let version = connection.wait(client.roll_back(id))?;

    if allow_downtime {
        let edit =
            EditDeploymentRequest { allow_downtime, expected_version: version.clone(), ..change_of(id) };
        connection.wait(client.edit_deployment(edit)).map_err(refusal)?;
    }

    connection.wait(follow(client, id, version, target))
}

pub(super) fn resume(id: &str, target: &Target) -> anyhow::Result<ExitCode> {
    let connection = target.open()?;
    let edit = EditDeploymentRequest { resume: true, ..change_of(id) };

    let answer = connection.wait(connection.client.edit_deployment(edit)).map_err(refusal)?;
    connection.wait(follow(&connection.client, id, only(&answer)?.version_after.clone(), target))
}

/// Returns an edit of a served model that changes nothing yet.
pub(super) fn change_of(name: &str) -> EditDeploymentRequest {
    EditDeploymentRequest { kind: EditKind::Change.into(), name: name.to_owned(), ..Default::default() }
}

/// Waits for a rollout, and says how to go on.
async fn follow(client: &Client, name: &str, version: String, target: &Target) -> anyhow::Result<ExitCode> {
    let code =
        wait::until_settled(client, [(name.to_owned(), version.clone())].into(), target.timeout()).await?;
    if code != ExitCode::SUCCESS {
        return Ok(code);
    }

    let all = client.deployments().await?;
    let status = all
        .into_iter()
        .find(|status| status.deployment.as_ref().is_some_and(|deployment| deployment.name == name))
        .unwrap_or_default();

    let is_stopped = report::is_stopped(&status);
    let paused_at = status
        .deployment
        .and_then(|deployment| deployment.rollout?.canary_percent)
        .filter(|_| status.rollout != 0);

    let state = match (paused_at, status.previous_version.as_str()) {
        (Some(percent), _) => format!(
            "gets {percent} % of the requests: run the command again without --traffic to complete the rollout, or \
             `helixflow model rollback {name}`"
        ),
        (None, _) if is_stopped => "serves when the model next starts".to_owned(),
        (None, "") => "is serving".to_owned(),
        (None, previous) => {
            format!("is serving; `helixflow model rollback {name}` returns to version {previous}")
        }
    };
    terminal::line(format_args!("{name} version {version} {state}")).map(|()| code)
}

async fn is_served(client: &Client, name: &str) -> bool {
    current(client, name).await.is_ok_and(|deployment| deployment.is_some())
}

async fn current(client: &Client, name: &str) -> Result<Option<Deployment>, ClientError> {
    Ok(client
        .deployments()
        .await?
        .into_iter()
        .filter_map(|status| status.deployment)
        .find(|deployment| deployment.name == name))
}

/// Prints the notes on the one deployment of a response and its changes, and returns it.
pub(super) fn only(answer: &ApplyDeploymentsResponse) -> anyhow::Result<&AppliedDeployment> {
    let applied = answer.deployments.first().context("the coordinator applied no deployment")?;

    report::print_notes(&answer.deployments);
    report::print_changes(applied);
    Ok(applied)
}

/// Leaves out the key of a deployment file, which these commands do not have.
pub(super) fn refusal(error: ClientError) -> anyhow::Error {
    invalid_setting(&error).map_or_else(|| error.into(), |(_, problem)| anyhow!(problem))
}
