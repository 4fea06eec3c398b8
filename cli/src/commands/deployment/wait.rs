//! Waits for deployments. The leader runs their rollouts, so ending the command changes nothing.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_client::Client;
use helixflow_proto::v1::{Deployment, DeploymentStatus, ObstacleKind, RolloutPhase};
use tokio::time::{Instant, sleep, timeout};

use super::report::{activity, is_stopped};
use crate::context::interrupt::Interrupt;
use crate::output::exit_code::INTERRUPTED;
use crate::output::progress::Progress;
use crate::output::terminal;

const POLL: Duration = Duration::from_millis(250);
/// How long a deployment may be blocked before the wait fails: the leader needs a moment to make room, and GPUs to change hands.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the cluster may be without a leader or unreachable.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);
const PROGRESS: &str = "{prefix} {msg:24} [{bar:30}] {pos}/{len}";
const CONTINUES: &str = "the cluster continues, and `helixflow model list` shows how far it is";

/// Waits until the deployments have settled at these versions, by their names. Fails if one crashes, fails its checks or cannot be placed.
pub(crate) async fn until_settled(
    client: &Client,
    versions: BTreeMap<String, String>,
    limit: Option<Duration>,
) -> anyhow::Result<ExitCode> {
    let mut interrupt = Interrupt::listen()?;
    let settled = timeout(limit.unwrap_or(Duration::MAX), poll(client, versions));
    tokio::select! {
        result = settled => result.ok().with_context(|| format!("--timeout has passed; {CONTINUES}"))?.map(|()| ExitCode::SUCCESS),
        () = interrupt.requested() => {
            terminal::message(format_args!("interrupted; {CONTINUES}"));
            Ok(ExitCode::from(INTERRUPTED))
        }
    }
}

async fn poll(client: &Client, versions: BTreeMap<String, String>) -> anyhow::Result<()> {
    let title = if versions.len() == 1 {
        versions.keys().cloned().collect()
    } else {
        format!("{} models", versions.len())
    };

    let mut progress = Progress::new(&title, PROGRESS);
    let mut answered = Instant::now();
    let mut advanced = Instant::now();
    loop {
        match client.deployments().await {
            Err(error) if answered.elapsed() > CLUSTER_TIMEOUT => return Err(error.into()),
            Err(_) => {}
            Ok(all) => {
                answered = Instant::now();
                let awaited: Vec<_> = versions
                    .iter()
                    .map(|(name, version)| find(&all, name, version))
                    .collect::<Result<_, _>>()?;

                let open: Vec<_> = awaited.iter().copied().filter(|status| !status.is_settled).collect();
                let Some(first) = open.first() else {
                    return awaited.into_iter().try_for_each(check_regression);
                };

                if open.iter().any(|status| status.obstacle.is_empty()) {
                    advanced = answered;
                } else if advanced.elapsed() > BLOCKED_TIMEOUT {
                    bail!(open.into_iter().map(describe_blocked).collect::<Vec<_>>().join("\n"));
                }

                let ready = awaited.iter().map(|status| u64::from(status.ready_replicas)).sum();
                let wanted = awaited
                    .iter()
                    .filter_map(|status| status.deployment.as_ref()?.replicas)
                    .map(u64::from)
                    .sum();
                progress.show(activity(first), ready, wanted);
            }
        }

        sleep(POLL).await;
    }
}

fn check_regression(
    DeploymentStatus { deployment, regression, .. }: &DeploymentStatus,
) -> anyhow::Result<()> {
    let Some(Deployment { name, .. }) = deployment.as_ref().filter(|_| !regression.is_empty()) else {
        return Ok(());
    };

    bail!(
        "{name} {regression}\nThat version keeps serving. Return to the one before with `helixflow model rollback {name}`"
    )
}

/// Returns the status of a deployment that still has this version, and whose rollout goes on.
fn find<'a>(all: &'a [DeploymentStatus], name: &str, version: &str) -> anyhow::Result<&'a DeploymentStatus> {
    let status = all
        .iter()
        .find(|status| status.deployment.as_ref().is_some_and(|deployment| deployment.name == name));
    let status = status.with_context(|| format!("{name} was removed meanwhile"))?;
    match status {
        DeploymentStatus { version: now, halt_reason, .. } if now == version && !halt_reason.is_empty() => {
            bail!(
                "the rollout of {name} is halted, because {halt_reason}\nRead `helixflow logs {name}`. Then return with \
             `helixflow model rollback {name}`, or go on with `helixflow model resume {name}`"
            )
        }
        DeploymentStatus { version: now, .. } if now == version => Ok(status),
        DeploymentStatus { version: now, rollback_reason, .. } if rollback_reason.is_empty() => {
            bail!("{name} was changed to version {now} meanwhile")
        }
        DeploymentStatus { version: now, rollback_reason, .. } => {
            bail!("{name} is rolled back to version {now}, because {rollback_reason}")
        }
    }
}

fn describe_blocked(status: &DeploymentStatus) -> String {
    let name = status.deployment.as_ref().map_or("", |deployment| &deployment.name);
    match status.rollout() {
        _ if is_stopped(status) => status.obstacle.clone(),
        _ if status.obstacle_kind() == ObstacleKind::UnwellReplica => {
            format!("{}\nIt gets no requests. `helixflow status` names the next step", status.obstacle)
        }
        RolloutPhase::Unspecified | RolloutPhase::Finishing => status.obstacle.clone(),
        _ if status.obstacle_kind() == ObstacleKind::UnfitEngines => format!(
            "{}\nThe rollout goes on once those nodes can run it. `helixflow model rollback {name}` ends it",
            status.obstacle
        ),
        _ if status.obstacle_kind() == ObstacleKind::Adapter => {
            format!("{}\nThe rollout goes on once the adapter loads, or is removed", status.obstacle)
        }
        _ => format!(
            "{}\nThe rollout waits. Free some GPUs, raise max_unavailable or use --allow-downtime to let more old \
             replicas stop first, or end it with `helixflow model rollback {name}`",
            status.obstacle
        ),
    }
}
