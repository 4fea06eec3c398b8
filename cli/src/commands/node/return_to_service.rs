//! `helixflow node uncordon --wait`: waits until nodes serve again, so that a script may take the next machine out of service.

use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_client::Client;
use helixflow_proto::v1::{Duty, NodeStatus, PlacedReplica, PlanResponse, ReplicaPhase, StatusResponse};
use tokio::time::{Instant, sleep};

use super::maintenance::is_on;
use crate::commands::plan::render;
use crate::context::replicas::{count_ready, status_of};
use crate::output::progress::Progress;
use crate::output::terminal;

const POLL: Duration = Duration::from_millis(250);
/// How long a machine may take to return from its reboot, and the cluster to answer again.
const RETURN_TIMEOUT: Duration = Duration::from_secs(1800);
/// How long a node may refuse replicas or have a failed one, since its GPUs are read again after its start, and a replica gets further attempts.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);
/// A node reports every second. One whose machine is going down still counts as live for a lease, with its last report.
const MAX_REPORT_AGE_MS: u64 = 3000;
/// How long a node must go on reporting to count as back, since the last report before its reboot looks recent at first.
const PRESENCE: Duration = Duration::from_millis(MAX_REPORT_AGE_MS + 1000);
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

/// Waits until the nodes report steadily, and returns the status that shows it.
pub(super) async fn wait_until_present(client: &Client, nodes: &[u64]) -> anyhow::Result<StatusResponse> {
    let mut progress = Progress::new(&names(nodes), PROGRESS);
    let began = Instant::now();
    let mut last_absent = began;

    loop {
        let absence = match client.confirmed_status().await {
            Ok(status) => match first_absence(&status, nodes)? {
                None if last_absent.elapsed() > PRESENCE => return Ok(status),
                absence => absence,
            },
            Err(error) => Some(format!("the cluster does not answer: {error}")),
        };

        if let Some(reason) = absence {
            if began.elapsed() > RETURN_TIMEOUT {
                bail!("{reason}, and nothing was changed: check the machine");
            }
            last_absent = Instant::now();
        }

        progress.show("waiting for the node", 0, 1);
        sleep(POLL).await;
    }
}

/// Waits until the nodes are live, no further replica is about to be placed, and all replicas on them are ready.
pub(super) async fn wait_until_serving(client: &Client, nodes: &[u64]) -> anyhow::Result<()> {
    let names = names(nodes);
    let mut progress = Progress::new(&names, PROGRESS);
    let mut last_present = Instant::now();
    let mut last_sound = Instant::now();

    loop {
        // The plan is read first, so that the status has every replica that it no longer lacks.
        let answers =
            async { anyhow::Ok((client.plan(Vec::new()).await?, client.confirmed_status().await?)) }.await;
        let (is_placing, state) = match answers {
            Ok((plan, status)) => (is_placing(&plan), judge(&status, &plan, nodes)?),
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
                return report(&names, ready);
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

fn names(nodes: &[u64]) -> String {
    nodes.iter().map(|node| format!("node-{node}")).collect::<Vec<_>>().join(", ")
}

fn is_placing(plan: &PlanResponse) -> bool {
    !plan.moves.is_empty() || plan.blocked.iter().any(|blocked| blocked.is_temporary)
}

/// Returns the reason why one of the nodes does not count as present.
fn first_absence(status: &StatusResponse, nodes: &[u64]) -> anyhow::Result<Option<String>> {
    for id in nodes {
        let node = status
            .nodes
            .iter()
            .find(|node| node.node == *id)
            .with_context(|| format!("node-{id} was removed meanwhile"))?;

        if node.health != "live" {
            return Ok(Some(format!("node-{id} is {}", node.health)));
        }
        if node.report_age_ms.is_some_and(|age_ms| age_ms > MAX_REPORT_AGE_MS) {
            return Ok(Some(format!("node-{id} has stopped reporting")));
        }
    }

    Ok(None)
}

fn judge(status: &StatusResponse, plan: &PlanResponse, nodes: &[u64]) -> anyhow::Result<Return> {
    if let Some(reason) = first_absence(status, nodes)? {
        return Ok(Return::Absent(reason));
    }

    for node in status.nodes.iter().filter(|node| nodes.contains(&node.node)) {
        if let Some(problem) = problem_of(node) {
            return Ok(Return::Failing(format!("node-{} {problem}", node.node)));
        }
    }

    let placed: Vec<&PlacedReplica> = status
        .models
        .iter()
        .flat_map(|model| &model.replicas)
        .filter(|replica| is_on(replica, nodes))
        .collect();

    // Nodes that stay empty while a model lacks replicas do not serve again, and a script must not go on to the next machine.
    if placed.is_empty() && !is_placing(plan) && !plan.blocked.is_empty() {
        return Ok(Return::Failing(format!(
            "{} is live, but gets no replica:\n{}",
            names(nodes),
            render(plan)
        )));
    }

    for replica in &placed {
        let replica_status = status_of(replica)?;
        if let Some(obstacle) = replica_status.obstacle().filter(|_| replica_status.needs_admin) {
            let id = replica.fence.unwrap_or_default().replica;
            return Ok(Return::Failing(format!("replica-{id} {obstacle}")));
        }
    }

    let ready = count_ready(placed.iter().copied())?;
    Ok(Return::Starting { ready: ready as u64, placed: placed.len() as u64 })
}

fn problem_of(node: &NodeStatus) -> Option<String> {
    if node.heat.is_some_and(|heat| heat.duty() != Duty::Full) {
        return Some("takes no replicas".to_owned());
    }

    let failed = node.replicas.iter().find(|replica| replica.phase() == ReplicaPhase::Failed)?;
    Some(format!("cannot start {}: {}", failed.model, failed.detail))
}

fn report(names: &str, ready: u64) -> anyhow::Result<()> {
    if ready > 0 {
        return terminal::line(format_args!("{names} serves again: all its replicas are ready"));
    }

    terminal::line(format_args!("{names} is live, and no model needs it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges an empty node that counts as live, while a model lacks a replica.
    fn judge_empty_node(report_age_ms: u64) -> Return {
        let node = NodeStatus {
            node: 2,
            health: "live".to_owned(),
            report_age_ms: Some(report_age_ms),
            ..NodeStatus::default()
        };
        let status = StatusResponse { nodes: vec![node], ..StatusResponse::default() };

        let mut plan = PlanResponse::default();
        plan.blocked.resize_with(1, Default::default);
        judge(&status, &plan, &[2]).unwrap()
    }

    #[test]
    fn a_machine_that_has_just_gone_down_is_awaited_despite_its_last_report() {
        assert_eq!(judge_empty_node(5000), Return::Absent("node-2 has stopped reporting".to_owned()));
    }

    #[test]
    fn a_node_that_gets_no_replica_has_the_time_of_any_other_failure() {
        let state = judge_empty_node(500);
        assert!(matches!(&state, Return::Failing(reason) if reason.contains("gets no replica")), "{state:?}");
    }
}
