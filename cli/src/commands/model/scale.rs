//! `helixflow model scale`: sets a fixed number of replicas, or the limits of autoscaling.

use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{Autoscaling, EditDeploymentRequest, ScaleModelRequest};

use super::deploy::{change_of, only, refusal};
use super::served_versions;
use crate::commands::deployment::report;
use crate::commands::plan;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::output::terminal;

/// The options that turn autoscaling on.
#[derive(Debug, clap::Args)]
#[group(id = "limits", conflicts_with = "replicas")]
pub(super) struct LimitArgs {
    /// Autoscale with at least this many replicas; with 0, an idle model stops until its next request [default: 1]
    #[arg(long, visible_alias = "min", value_name = "N")]
    pub(super) min_replicas: Option<u32>,
    /// Autoscale with at most this many replicas
    #[arg(long, visible_alias = "max", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) max_replicas: Option<u32>,
}

/// Options of `model scale`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Model id, as shown by `helixflow status`
    id: String,
    /// Fixed number of replicas, which turns autoscaling off
    #[arg(required_unless_present = "limits")]
    replicas: Option<u32>,
    #[command(flatten)]
    limits: LimitArgs,
    /// Version to scale [default: the newest]
    #[arg(long, conflicts_with = "limits")]
    version: Option<String>,
    /// Show the planned replica moves, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let connection = args.target.open()?;
    match args.replicas {
        Some(replicas) => set_replicas(&connection, args, replicas),
        None => set_limits(&connection, args),
    }
}

fn set_replicas(connection: &ClusterConnection, args: &Args, replicas: u32) -> anyhow::Result<()> {
    let id = &args.id;
    let Some((version, before)) = served_versions(connection, id, args.version.as_deref())?.pop() else {
        return Ok(());
    };
    if args.dry_run {
        let request = ScaleModelRequest { model: id.clone(), version, replicas, write: None };
        return plan::dry_run(connection, vec![Change::ScaleModel(request)]);
    }

    let all = connection.wait(connection.client.deployments())?;
    let mut current =
        all.into_iter().filter(|status| status.version == version).filter_map(|status| status.deployment);
    let deployment = current.find(|deployment| deployment.name == *id);
    let was_autoscaled = deployment.as_ref().is_some_and(|current| current.autoscaling.is_some());

    // During a rollout, the version has only a part of the deployment's replicas.
    let before = deployment.and_then(|current| current.replicas).unwrap_or(before);
    connection.wait(connection.client.scale_model(id, &version, replicas))?;

    let result = if was_autoscaled {
        format!("gets {replicas} replicas, and autoscaling is off")
    } else if before == replicas {
        format!("is at {replicas} replicas already; nothing changed")
    } else {
        format!("gets {replicas} replicas")
    };
    terminal::line(format_args!("{id} version {version} {result}"))
}

fn set_limits(connection: &ClusterConnection, args: &Args) -> anyhow::Result<()> {
    let id = &args.id;
    let edit = EditDeploymentRequest {
        min_replicas: args.limits.min_replicas,
        max_replicas: args.limits.max_replicas,
        dry_run: args.dry_run,
        ..change_of(id)
    };

    let answer = connection.wait(connection.client.edit_deployment(edit)).map_err(refusal)?;
    if let Some(plan) = &answer.plan {
        return plan::print_dry_run(plan);
    }

    let applied = only(&answer)?;
    let Autoscaling { min, max, .. } =
        applied.after.as_ref().and_then(|after| after.autoscaling).unwrap_or_default();
    let unchanged = if report::action(applied) == "unchanged" { " already; nothing changed" } else { "" };
    terminal::line(format_args!("{id} scales between {min} and {max} replicas{unchanged}"))
}
