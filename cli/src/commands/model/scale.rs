//! `helixflow model scale`: sets a fixed number of replicas, or the limits of autoscaling.

use anyhow::{Context, ensure};
use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{ApplyDeploymentsRequest, Autoscaling, Deployment, ScaleModelRequest};

use super::deploy::{current, only, refusal};
use super::served_versions;
use crate::commands::deployment::{report, with_upgrade_advice};
use crate::commands::plan;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::output::terminal;

/// The options that turn autoscaling on.
#[derive(Debug, clap::Args)]
#[group(id = "limits", conflicts_with = "replicas")]
pub(super) struct LimitArgs {
    /// Autoscale with at least this many replicas; with 0, an idle model stops until its next request [default: 1]
    #[arg(long, visible_alias = "min", value_name = "N")]
    min_replicas: Option<u32>,
    /// Autoscale with at most this many replicas
    #[arg(long, visible_alias = "max", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_replicas: Option<u32>,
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

impl LimitArgs {
    const fn is_given(&self) -> bool {
        self.min_replicas.is_some() || self.max_replicas.is_some()
    }

    /// Changes the limits that the options name.
    pub(super) fn apply_to(&self, deployment: &mut Deployment) -> anyhow::Result<()> {
        if !self.is_given() {
            return Ok(());
        }

        let limits = deployment.autoscaling.get_or_insert(Autoscaling { min: 1, ..Default::default() });
        limits.min = self.min_replicas.unwrap_or(limits.min);
        limits.max = self.max_replicas.unwrap_or(limits.max);

        let Autoscaling { min, max, .. } = *limits;
        ensure!(max > 0, "autoscaling needs a maximum: add --max-replicas");
        ensure!(
            min <= max,
            "the minimum of {min} replicas exceeds the maximum of {max}: set --min-replicas and --max-replicas"
        );

        Ok(())
    }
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

    let all = connection.wait(connection.client.deployments()).map_err(with_upgrade_advice)?;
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
    let known = connection.wait(current(&connection.client, id)).map_err(with_upgrade_advice)?;
    let mut deployment =
        known.with_context(|| format!("{id} is not served: `helixflow model list` shows the models"))?;
    args.limits.apply_to(&mut deployment)?;

    let request = ApplyDeploymentsRequest {
        deployments: vec![deployment],
        dry_run: args.dry_run,
        ..Default::default()
    };
    let answer = connection.wait(connection.client.apply_deployments(request)).map_err(refusal)?;
    if let Some(plan) = &answer.plan {
        return plan::print_dry_run(plan);
    }

    let applied = only(&answer)?;
    let Autoscaling { min, max, .. } =
        applied.after.as_ref().and_then(|after| after.autoscaling).unwrap_or_default();
    let unchanged = if report::action(applied) == "unchanged" { " already; nothing changed" } else { "" };
    terminal::line(format_args!("{id} scales between {min} and {max} replicas{unchanged}"))
}
