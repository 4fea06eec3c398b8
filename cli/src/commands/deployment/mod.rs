//! `helixflow apply` and `helixflow export`: deployments from and to a file.

pub(crate) mod file;
pub(crate) mod report;
pub(crate) mod wait;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::ValueHint;
use helixflow_client::{Client, ClientError};
use helixflow_env::config::expand_path;
use helixflow_model::Quantization;
use helixflow_proto::error::{awaits_pull, invalid_field};
use helixflow_proto::v1::{ApplyDeploymentsRequest, ApplyDeploymentsResponse, Deployment};
use serde_json::json;

use self::file::DeploymentFile;
use crate::commands::model::find_local;
use crate::commands::{plan, power};
use crate::context::endpoint::Target;
use crate::output::terminal;

/// The pause before a change is sent again. The node itself holds each call for a while.
const PULL_POLL: Duration = Duration::from_secs(1);

/// Options of `apply`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The file has one entry for each model, under the name that requests use. docs/serve/deployments.md lists the keys:\n\n  \
    deployments:\n    coder:\n      model: Qwen/Qwen3-32B\n      replicas: 2\n      gpus: 2"
)]
pub(crate) struct ApplyArgs {
    /// Deployment file in YAML or JSON, or - for standard input
    #[arg(short, long, visible_alias = "filename", value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    file: PathBuf,
    /// Show the differences and the first replica moves, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Remove every model that the file does not list, and every such power budget if it has `power_budgets`
    #[arg(long)]
    prune: bool,
    /// Accept a model even if the engines of all nodes are expected to fail on it
    #[arg(long)]
    skip_engine_check: bool,
    /// Roll new versions out even if they fail the quick checks that the old ones pass
    #[arg(long)]
    skip_quick_checks: bool,
    /// Wait until all replicas are ready; fail if a rollout is rolled back or a replica cannot be placed
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// Options of `export`.
#[derive(Debug, clap::Args)]
pub(crate) struct ExportArgs {
    /// Print JSON instead of YAML; `apply` reads both
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn apply(args: &ApplyArgs) -> anyhow::Result<ExitCode> {
    let is_piped = args.file == Path::new("-");
    let name = if is_piped { "standard input".to_owned() } else { args.file.display().to_string() };
    let bytes = read(&args.file, is_piped)
        .with_context(|| format!("{name} cannot be read: check the path and its permissions"))?;
    let file = DeploymentFile::parse(&name, bytes)?;

    let connection = args.target.open()?;
    let budgets = connection.wait(changed_budgets(&connection.client, &file, args.prune))?;
    let ApplyDeploymentsResponse { deployments, plan } =
        connection.wait(send(&connection.client, &file, &budgets, args))?;
    report::print_notes(&deployments);

    if args.json {
        let deployments: Vec<_> = deployments.iter().map(report::to_json).collect();
        let document = json!({ "dry_run": args.dry_run, "deployments": deployments, "power_budgets": budgets, "plan": plan.as_ref().map(plan::to_json) });
        terminal::line(serde_json::to_string_pretty(&document)?)?;
    } else {
        deployments.iter().try_for_each(|applied| terminal::line(report::render(applied)))?;
        let next = "put them into its `engine_args` and `model`";
        deployments
            .iter()
            .filter(|_| args.dry_run)
            .try_for_each(|applied| report::print_engine(applied, next))?;

        budgets.iter().try_for_each(|(scope, watts)| terminal::line(power::describe(scope, *watts)))?;
        plan.iter().try_for_each(plan::print_dry_run)?;
    }

    if !args.wait {
        return Ok(ExitCode::SUCCESS);
    }

    let versions = deployments
        .into_iter()
        .filter(|applied| applied.after.is_some())
        .map(|applied| (applied.name, applied.version_after));
    connection.wait(wait::until_settled(&connection.client, versions.collect(), args.target.timeout()))
}

#[expect(
    clippy::disallowed_methods,
    reason = "the file may be a pipe or a device, of which only the beginning is read"
)]
fn read(path: &Path, is_piped: bool) -> io::Result<Vec<u8>> {
    let input: Box<dyn Read> =
        if is_piped { Box::new(io::stdin()) } else { Box::new(std::fs::File::open(path)?) };
    let mut bytes = Vec::new();
    input.take(file::MAX_BYTES as u64 + 1).read_to_end(&mut bytes).map(|_| bytes)
}

/// Inspects the models that nodes cannot read from the hub, and applies the file.
async fn send(
    client: &Client,
    file: &DeploymentFile,
    budgets: &BTreeMap<String, u32>,
    args: &ApplyArgs,
) -> anyhow::Result<ApplyDeploymentsResponse> {
    let known = current(client).await?;
    let folder = args.file.parent().unwrap_or(Path::new(""));
    let mut request = ApplyDeploymentsRequest {
        prune: args.prune,
        dry_run: args.dry_run,
        skip_engine_check: args.skip_engine_check,
        skip_quick_checks: args.skip_quick_checks,
        assumed_power_budgets: budgets.clone(),
        ..Default::default()
    };

    for mut deployment in file.deployments.iter().cloned() {
        match find_local(&deployment.model, folder, Quantization::from_name(&deployment.quantization)).await {
            Ok(local) => request
                .local_models
                .extend(local.map(|local| local.attach_to(&deployment.name, &mut deployment.model))),
            // The cluster needs no file to keep a version, so an export can be applied on any machine.
            Err(_) if known.iter().any(|deployed| has_same_template(deployed, &deployment)) => {}
            Err(error) => {
                return Err(
                    file.error(&format!("deployments.{}.model", deployment.name), &format!("{error:#}"))
                );
            }
        }

        request.deployments.push(deployment);
    }

    let located = |error: ClientError| match invalid_setting(&error) {
        Some((key, problem)) => file.error(&key, &problem),
        None => error.into(),
    };
    if args.dry_run || budgets.is_empty() {
        return after_pull(|| client.apply_deployments(request.clone())).await.map_err(located);
    }

    // The budgets must hold before a replica is placed, and stay as they are if the deployments are refused.
    let dry_run = ApplyDeploymentsRequest { dry_run: true, ..request.clone() };
    after_pull(|| client.apply_deployments(dry_run.clone())).await.map_err(located)?;

    client.set_power_budgets(budgets.clone()).await?;
    let applied = after_pull(|| client.apply_deployments(request.clone())).await;
    applied.context("the power budgets are set, but the deployments are not: apply the file again")
}

/// Repeats a change while a node pulls its image. The node ends a pull that takes too long.
pub(crate) async fn after_pull<Call: Future<Output = Result<ApplyDeploymentsResponse, ClientError>>>(
    change: impl Fn() -> Call,
) -> Result<ApplyDeploymentsResponse, ClientError> {
    let mut shown = String::new();

    loop {
        let answer = change().await;
        let pull = answer.as_ref().err().and_then(ClientError::status).filter(|status| awaits_pull(status));
        let Some(pull) = pull else { return answer };

        if pull.message() != shown {
            pull.message().clone_into(&mut shown);
            terminal::message(format_args!("{}; nothing has changed yet", terminal::escape(&shown)));
        }

        tokio::time::sleep(PULL_POLL).await;
    }
}

/// Returns the budgets that the file changes, with 0 watts for those that it removes.
async fn changed_budgets(
    client: &Client,
    file: &DeploymentFile,
    prune: bool,
) -> anyhow::Result<BTreeMap<String, u32>> {
    let Some(wanted) = &file.power_budgets else { return Ok(BTreeMap::new()) };
    let present = client.power_budgets().await?;
    let status = client.confirmed_status().await?;
    for scope in wanted.keys() {
        power::check_scope(&status, scope)
            .map_err(|error| file.error(&format!("power_budgets.{scope}"), &error.to_string()))?;
    }

    let mut changes: BTreeMap<_, _> =
        present.keys().filter(|_| prune).map(|scope| (scope.clone(), 0)).collect();
    changes.extend(wanted.iter().map(|(scope, watts)| (scope.clone(), watts.0)));
    changes.retain(|scope, watts| present.get(scope) != Some(watts));
    Ok(changes)
}

fn has_same_template(one: &Deployment, other: &Deployment) -> bool {
    let template = |deployment: &Deployment| {
        helixflow_proto::convert::deployment_from_wire(deployment.clone())
            .map(|(name, spec)| (name, spec.template))
    };
    template(one) == template(other)
}

pub(crate) fn export(args: &ExportArgs) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    terminal::write(connection.wait(exported(&connection.client, args.json))?)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the served models as a file for `apply`.
pub(crate) async fn exported(client: &Client, as_json: bool) -> anyhow::Result<String> {
    file::render(current(client).await?, client.power_budgets().await?, as_json)
}

async fn current(client: &Client) -> anyhow::Result<Vec<Deployment>> {
    Ok(client.deployments().await?.into_iter().filter_map(|status| status.deployment).collect())
}

/// Returns the key in a deployment file that a refusal concerns, and the problem.
pub(crate) fn invalid_setting(error: &ClientError) -> Option<(String, String)> {
    let status = error.status()?;
    let key = invalid_field(status).filter(|field| field.starts_with("deployments."))?;
    let problem = status.message().strip_prefix(&format!("{key}: "))?.to_owned();
    Some((key, problem))
}
