//! `helixflow model add`, `rollout` and `rollback`: short forms that change one deployment, which keeps what their options do not name.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, anyhow};
use clap::ValueHint;
use helixflow_client::{Client, ClientError};
use helixflow_model::{GpuRequest, ModelId, Quantization};
use helixflow_node::weights::HubName;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::{AppliedDeployment, ApplyDeploymentsRequest, ApplyDeploymentsResponse, Deployment};

use super::cache_options::describe_proposals;
use super::engine_options::EngineOptions;
use super::scale::LimitArgs;
use super::source::{FoundModel, find, find_local, has_reason, quantization_parser};
use crate::commands::deployment::{invalid_setting, report, wait, with_upgrade_advice};
use crate::commands::plan;
use crate::context::endpoint::Target;
use crate::output::terminal;

/// The model of a deployment, and how it is run.
#[derive(Debug, clap::Args)]
struct Source {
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
    /// GPUs for each replica: the tensor-parallel size, or a share of one GPU such as 0.25 [default: enough for the weights and four long conversations]
    #[arg(long, value_name = "N")]
    gpus: Option<GpuRequest>,
    /// Run a safetensors model on the built-in engine, with its weights in this format [default there: q8_0]
    #[arg(long, value_name = "FORMAT", conflicts_with = "engine", value_parser = quantization_parser())]
    quantize: Option<Quantization>,
    /// From now on, roll a new version back if it fails a quick check or breaks more tool calls; otherwise that is a warning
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
    #[arg(long, value_name = "ID", conflicts_with_all = ["engine", "engine_args", "tune", "host_tier", "trust_remote_code", "gpus", "context", "quantize", "replicas", "regions", "max_lora_rank", "rollback_on_regression"])]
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
    /// Show the first moves, and the capacity that the rollout leaves, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    target: Target,
}

impl Source {
    /// Returns the model's name, and its versions unless it is on the hub.
    async fn find(&self) -> anyhow::Result<(String, Option<FoundModel>)> {
        let local = find_local(&self.model, Path::new(""), self.quantize).await?;
        let name = match (&self.name, &local) {
            (Some(name), _) => name.to_string(),
            (None, Some(local)) => local.id()?.to_string(),
            (None, None) => HubName::parse(&self.model)?.id().to_string(),
        };
        Ok((name, local))
    }

    /// Returns whether it names the repository of a deployment, and no other revision.
    fn repeats(&self, deployed: &str) -> bool {
        HubName::parse(&self.model).is_ok_and(|name| {
            HubName::parse(deployed).is_ok_and(|deployed_name| name.repeats(&deployed_name))
        })
    }

    /// Returns the request that applies these options on top of a deployment.
    async fn request(
        &self,
        mut deployment: Deployment,
        mut local: Option<FoundModel>,
    ) -> anyhow::Result<ApplyDeploymentsRequest> {
        let deployed = std::mem::take(&mut deployment.model);

        // The query of a URL may contain a token.
        deployment.model =
            if local.is_some() { &self.model } else { self.model.split('?').next().unwrap_or_default() }
                .to_owned();

        if self.rollback_on_regression {
            deployment.rollout.get_or_insert_default().rollback_on_regression = true;
        }

        deployment.context = self.context.or(deployment.context);
        deployment.gpu_thousandths = self.gpus.map_or(deployment.gpu_thousandths, GpuRequest::thousandths);
        deployment.parallelism.take_if(|_| self.gpus.is_some() || self.quantize.is_some());

        let engine = self.quantize.map(|_| String::new()).or_else(|| self.engine.clone());
        if let Some(engine) = engine.filter(|engine| *engine != deployment.engine) {
            // Arguments belong to their engine.
            deployment.launch.get_or_insert_default().engine_args.clear();
            deployment.engine = engine;
        }

        let is_gguf =
            local.as_ref().map_or_else(|| self.model.to_lowercase().contains("gguf"), FoundModel::is_gguf);
        let inherited = Quantization::from_name(&deployment.quantization)
            .filter(|_| !is_gguf && deployment.engine.is_empty());
        let quantize = self.quantize.or(inherited);
        quantize.map_or("", Quantization::as_str).clone_into(&mut deployment.quantization);

        if quantize != self.quantize && local.is_some() {
            local = find_local(&self.model, Path::new(""), quantize).await?;
        }

        let local_models = local.map(|local| local.attach_to(&mut deployment)).into_iter().collect();
        if deployment.model != deployed && !self.repeats(&deployed) {
            // Trust belongs to its repository.
            deployment.launch.iter_mut().for_each(|launch| launch.trust_remote_code.clear());
        }

        Ok(ApplyDeploymentsRequest {
            deployments: vec![deployment],
            local_models,
            update_revision: true,
            ..Default::default()
        })
    }

    async fn apply(
        &self,
        client: &Client,
        mut request: ApplyDeploymentsRequest,
    ) -> anyhow::Result<Result<ApplyDeploymentsResponse, ClientError>> {
        if let Err(error) = self.engine_options.complete(client, &mut request).await {
            return Ok(Err(error));
        }

        let answer = client.apply_deployments(request.clone()).await;
        let lacks_node = answer.as_ref().is_err_and(|error| has_reason(error, Reason::NoReplica));
        let Some(deployment) =
            request.deployments.first_mut().filter(|_| lacks_node && request.update_revision)
        else {
            return Ok(answer);
        };

        // Without a node, this process reads the hub. It knows no commit to keep.
        let found = FoundModel(find(&self.model, Quantization::from_name(&deployment.quantization)).await?);
        request.local_models = vec![found.attach_to(deployment)];
        Ok(client.apply_deployments(request).await)
    }
}

pub(super) fn add(args: &AddArgs) -> anyhow::Result<()> {
    let connection = args.target.open()?;
    let client = &connection.client;
    let (name, local) = connection.wait(args.source.find())?;
    let known = connection.wait(current(client, &name)).map_err(with_upgrade_advice)?;
    let mut deployment = known.unwrap_or(Deployment { name, ..Default::default() });
    set_replicas(&mut deployment, args.replicas);

    args.limits.apply_to(&mut deployment)?;
    deployment.max_staleness_s = args.max_staleness.or(deployment.max_staleness_s);
    deployment.base = args.base.clone().unwrap_or(deployment.base);

    if args.max_lora_rank.is_some() {
        deployment.launch.get_or_insert_default().lora.get_or_insert_default().max_rank = args.max_lora_rank;
    }

    let next = if deployment.base.is_empty() {
        "`helixflow model list` shows its replicas"
    } else {
        "its next request loads it"
    };

    if !args.regions.is_empty() {
        deployment.regions.clone_from(&args.regions);
    }

    let kept = (local.is_none() && args.source.repeats(&deployment.model)).then(|| deployment.model.clone());
    let mut request = connection.wait(args.source.request(deployment, local))?;
    request.dry_run = args.dry_run;
    request.propose_caches = true;
    request.update_revision = kept.is_none();
    if let Some((model, deployment)) = kept.zip(request.deployments.first_mut()) {
        deployment.model = model;
    }

    let answer = connection.wait(args.source.apply(client, request))?.map_err(refusal)?;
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
    terminal::line(format_args!("{name} version {new} is {what}: {next}"))
}

/// A fixed number of replicas turns autoscaling off.
fn set_replicas(deployment: &mut Deployment, replicas: Option<u32>) {
    if replicas.is_some() {
        deployment.replicas = replicas;
        deployment.autoscaling = None;
    }
}

pub(super) fn roll_out(args: &RolloutArgs) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let client = &connection.client;
    let (name, local) = connection.wait(args.source.find())?;
    let known = connection.wait(current(client, &name)).map_err(with_upgrade_advice)?;
    let mut deployment = known.with_context(|| {
        format!("{name} has no other version to replace: `helixflow model add` serves a model")
    })?;

    let strategy = deployment.rollout.get_or_insert_default();
    strategy.max_unavailable = args.max_unavailable.or(strategy.max_unavailable);
    strategy.canary_percent = Some(args.traffic).filter(|percent| *percent < 100);
    if args.traffic < 100 {
        strategy.canary_replicas = args.replicas.or(strategy.canary_replicas);
    } else {
        set_replicas(&mut deployment, args.replicas);
    }

    let request = ApplyDeploymentsRequest {
        update_recipe: true,
        dry_run: args.dry_run,
        ..connection.wait(args.source.request(deployment, local))?
    };

    let answer = connection.wait(args.source.apply(client, request))?.map_err(refusal)?;
    let version = only(&answer)?.version_after.clone();
    if let Some(plan) = &answer.plan {
        return plan::print_dry_run(plan).map(|()| ExitCode::SUCCESS);
    }

    connection.wait(follow(client, &name, version, &args.target))
}

pub(super) fn roll_back(id: &str, target: &Target) -> anyhow::Result<ExitCode> {
    let connection = target.open()?;
    let version = connection.wait(connection.client.roll_back(id)).map_err(with_upgrade_advice)?;
    connection.wait(follow(&connection.client, id, version, target))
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

pub(super) async fn current(client: &Client, name: &str) -> Result<Option<Deployment>, ClientError> {
    Ok(client
        .deployments()
        .await?
        .into_iter()
        .filter_map(|status| status.deployment)
        .find(|deployment| deployment.name == name))
}

/// Prints the notes on the one deployment of a response, and returns it.
pub(super) fn only(answer: &ApplyDeploymentsResponse) -> anyhow::Result<&AppliedDeployment> {
    report::print_notes(&answer.deployments);
    answer.deployments.first().context("the coordinator applied no deployment")
}

/// Leaves out the key of a deployment file, which these commands do not have.
pub(super) fn refusal(error: ClientError) -> anyhow::Error {
    invalid_setting(&error).map_or_else(|| error.into(), |(_, problem)| anyhow!(problem))
}
