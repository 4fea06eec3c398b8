//! `helixflow node uncordon --wait`: waits until nodes serve again, so that a script may take the next machine out of service.

use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_client::Client;
use helixflow_proto::v1::{Duty, NodeStatus, PlacedReplica, PlanResponse, ReplicaPhase, StatusResponse};
use tokio::time::{Instant, sleep};

use super::maintenance::is_on;
use crate::output::progress::Progress;
use crate::output::terminal;

const POLL: Duration = Duration::from_millis(250);
/// How long a machine may take to return from its reboot, and the cluster to answer again.
const RETURN_TIMEOUT: Duration = Duration::from_secs(1800);
/// How long a node may refuse replicas or have a failed one, since its GPUs are read again after its start, and a replica gets further attempts.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);
const PROGRESS: &str = "{prefix} {msg:24} [{bar:30}] {pos}/{len}";

/// The state of nodes on their way back.
#[derive(Debug, PartialEq, Eq)]
enum Return {
    /// A node is not live, for this reason.
    Absent(String),
    /// A node cannot serve, for this reason.
    Failing(String),
    /// This many of the replicas on the nodes are ready.
    Starting { ready: u64, placed: u64 },
}

/// Waits until the nodes are live, no further replica is about to be placed, and all replicas on them are ready.
pub(super) async fn wait_until_serving(client: &Client, nodes: &[u64]) -> anyhow::Result<()> {
    let names = nodes.iter().map(|node| format!("node-{node}")).collect::<Vec<_>>().join(", ");
    let mut progress = Progress::new(&names, PROGRESS);
    let mut last_present = Instant::now();
    let mut last_sound = Instant::now();

    loop {
        // The plan is read first, so that the status has every replica that it no longer lacks.
        let answers =
            async { anyhow::Ok((client.plan(Vec::new()).await?, client.confirmed_status().await?)) }.await;
        let (is_placing, state) = match answers {
            Ok((plan, status)) => (is_placing(&plan), judge(&status, nodes)?),
            Err(error) => (true, Return::Absent(format!("the cluster does not answer: {error}"))),
        };

        match state {
            Return::Absent(reason) if last_present.elapsed() > RETURN_TIMEOUT => {
                bail!("{reason}: check the machine")
            }
            Return::Absent(_) => {
                last_sound = Instant::now();
                progress.show("waiting for the node", 0, 1);
            }
            Return::Failing(reason) if last_sound.elapsed() > FAILURE_TIMEOUT => {
                bail!("{reason}\n`helixflow status` names the next step");
            }
            Return::Failing(_) => last_present = Instant::now(),
            Return::Starting { ready, placed } if ready == placed && !is_placing => {
                drop(progress);
                return report(client, &names, ready).await;
            }
            Return::Starting { ready, placed } => {
                last_present = Instant::now();
                last_sound = last_present;
                progress.show("replicas ready", ready, placed);
            }
        }

        sleep(POLL).await;
    }
}

fn is_placing(plan: &PlanResponse) -> bool {
    !plan.moves.is_empty() || plan.blocked.iter().any(|blocked| blocked.is_temporary)
}

fn judge(status: &StatusResponse, nodes: &[u64]) -> anyhow::Result<Return> {
    for id in nodes {
        let node = status
            .nodes
            .iter()
            .find(|node| node.node == *id)
            .with_context(|| format!("node-{id} was removed meanwhile"))?;

        if node.health != "live" {
            return Ok(Return::Absent(format!("node-{id} is {}", node.health)));
        }
        if let Some(problem) = problem_of(node) {
            return Ok(Return::Failing(format!("node-{id} {problem}")));
        }
    }

    let placed: Vec<&PlacedReplica> = status
        .models
        .iter()
        .flat_map(|model| &model.replicas)
        .filter(|replica| is_on(replica, nodes))
        .collect();
    let ready = placed.iter().filter(|replica| is_ready(status, replica)).count();

    Ok(Return::Starting { ready: ready as u64, placed: placed.len() as u64 })
}

fn problem_of(node: &NodeStatus) -> Option<String> {
    if node.heat.is_some_and(|heat| heat.duty() != Duty::Full) {
        return Some("takes no replicas".to_owned());
    }

    let failed = node.replicas.iter().find(|replica| replica.phase() == ReplicaPhase::Failed)?;
    Some(format!("cannot start {}: {}", failed.model, failed.detail))
}

/// A replica over several machines serves only when all its shards are ready.
fn is_ready(status: &StatusResponse, replica: &PlacedReplica) -> bool {
    replica.parts.iter().all(|shard| {
        let reports =
            status.nodes.iter().filter(|node| node.node == shard.node).flat_map(|node| &node.replicas);
        reports
            .filter(|report| report.fence == replica.fence)
            .any(|report| report.phase() == ReplicaPhase::Ready)
    })
}

/// Nodes that stay empty while a model lacks replicas do not serve again, and a script must not go on to the next machine.
async fn report(client: &Client, names: &str, ready: u64) -> anyhow::Result<()> {
    if ready > 0 {
        return terminal::line(format_args!("{names} serves again: all its replicas are ready"));
    }

    let plan = client.plan(Vec::new()).await?;
    if !plan.blocked.is_empty() {
        bail!("{names} is live, but gets no replica:\n{}", crate::commands::plan::render(&plan));
    }

    terminal::line(format_args!("{names} is live, and no model needs it"))
}
