//! `helixflow node cordon`, `drain` and `uncordon`: take nodes out of service for maintenance, and back.

use std::cell::Cell;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_client::Client;
use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{
    Duty, NodeStatus, PlacedReplica, PlanResponse, SetSchedulingRequest, StatusResponse,
};
use tokio::time::{Instant, sleep, timeout};

use super::return_to_service::{wait_until_present, wait_until_serving};
use crate::commands::plan;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::context::interrupt::Interrupt;
use crate::context::subject::parse_node;
use crate::output::exit_code::INTERRUPTED;
use crate::output::progress::Progress;
use crate::output::terminal;

/// How often the status is polled.
const POLL: Duration = Duration::from_millis(200);
/// How long nothing must move before a drain gives up: the leader needs a moment to plan.
const GIVE_UP: Duration = Duration::from_secs(5);
/// The line of a drain.
const PROGRESS: &str = "{prefix} {msg:16} [{bar:30}] {pos}/{len}";

/// Options of `cordon`, `drain` and `uncordon`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Nodes, as shown by `helixflow status`: node-3, or 3
    #[arg(value_name = "NODE", required = true, value_parser = parse_node)]
    nodes: Vec<u64>,
    /// Show the planned replica moves, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(args: &Args, duty: Duty, force: bool) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    if args.dry_run {
        let change = |node| SetSchedulingRequest { node, duty: duty.into(), write: None, force };
        let changes = args.nodes.iter().copied().map(change).map(Change::SetScheduling);
        plan::dry_run(&connection, changes.collect())?;
        return Ok(ExitCode::SUCCESS);
    }

    let status = connection.wait(connection.client.confirmed_status())?;

    for node in find_nodes(&status, &args.nodes)? {
        if force {
            connection.wait(connection.client.force_drain(node.node))?;
        } else {
            connection.wait(connection.client.set_scheduling(node.node, duty))?;
        }
        if duty != Duty::Drain {
            terminal::line(format_args!("node-{} {}", node.node, outcome(node, duty)))?;
        }
    }

    if duty == Duty::Drain {
        let names = args.nodes.iter().map(|node| format!("node-{node}")).collect::<Vec<_>>().join(", ");
        return connection.wait(async {
            let mut interrupt = Interrupt::listen()?;
            tokio::select! {
                result = wait_until_empty(&connection, &args.nodes, &names, "helixflow node uncordon") => result.map(|()| ExitCode::SUCCESS),
                () = interrupt.requested() => {
                    eprintln!("interrupted; the nodes keep draining; `helixflow node uncordon` cancels the drain");
                    Ok(ExitCode::from(INTERRUPTED))
                }
            }
        });
    }

    Ok(ExitCode::SUCCESS)
}

fn find_nodes<'a>(status: &'a StatusResponse, nodes: &[u64]) -> anyhow::Result<Vec<&'a NodeStatus>> {
    let find = |id: &u64| {
        let node = status.nodes.iter().find(|node| node.node == *id);
        node.with_context(|| {
            format!("there is no node-{id}, and nothing was changed: `helixflow status` lists the nodes")
        })
    };

    nodes.iter().map(find).collect()
}

/// Waits until nodes are back, uncordons them, and waits until they serve again.
pub(super) fn uncordon_and_wait(args: &Args) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let is_uncordoned = Cell::new(false);
    let state_left = || if is_uncordoned.get() { "the nodes stay uncordoned" } else { "nothing was changed" };

    connection.wait(async {
        let mut interrupt = Interrupt::listen()?;
        let limit = args.target.timeout().unwrap_or(Duration::MAX);
        let serving = timeout(limit, bring_back(&connection.client, &args.nodes, &is_uncordoned));

        tokio::select! {
            result = serving => match result {
                Ok(result) => result.map(|()| ExitCode::SUCCESS),
                Err(_) => bail!("--timeout has passed; {}", state_left()),
            },
            () = interrupt.requested() => {
                terminal::message(format_args!("interrupted; {}", state_left()));
                Ok(ExitCode::from(INTERRUPTED))
            }
        }
    })
}

async fn bring_back(client: &Client, nodes: &[u64], is_uncordoned: &Cell<bool>) -> anyhow::Result<()> {
    find_nodes(&client.confirmed_status().await?, nodes)?;

    // Only a drained node may be off without a notification, so the drain lasts until the machine is back.
    let status = wait_until_present(client, nodes).await?;

    is_uncordoned.set(true);
    for node in find_nodes(&status, nodes)? {
        client.set_scheduling(node.node, Duty::Full).await?;
        terminal::line(format_args!("node-{} {}", node.node, outcome(node, Duty::Full)))?;
    }

    wait_until_serving(client, nodes).await
}

/// Describes the effect of a cordon or an uncordon on a node as it was before.
fn outcome(before: &NodeStatus, duty: Duty) -> String {
    match (duty == Duty::Full, before.set_duty() == duty) {
        (false, false) => "is cordoned".to_owned(),
        (false, true) => "is cordoned already".to_owned(),
        (true, true) => "was not cordoned; nothing changed".to_owned(),
        (true, false) if before.health == "live" => "takes replicas again".to_owned(),
        (true, false) => format!("is uncordoned, but takes no replicas while it is {}", before.health),
    }
}

/// Waits until the nodes have no replicas. Fails when those that are left cannot move.
///
/// Messages call them `names`, and say that the command `undo` ends the drain.
pub(crate) async fn wait_until_empty(
    connection: &ClusterConnection,
    nodes: &[u64],
    names: &str,
    undo: &str,
) -> anyhow::Result<()> {
    let mut progress = Progress::new(names, PROGRESS);
    let mut most = 0;
    let mut last = None;
    let mut changed = Instant::now();
    loop {
        let status = connection.client.status().await?;
        let placed = placed_on(&status, nodes);
        let left = placed.max(running_on(&status, nodes));
        if left == 0 {
            drop(progress);
            status
                .shortfalls
                .iter()
                .for_each(|shortfall| terminal::message(format_args!("not placed: {shortfall}")));
            return terminal::line(format_args!("{names} can be stopped: no replica is left"));
        }

        most = left.max(most);
        progress.show("replicas moved", most - left, most);

        let replicas = status.models.iter().flat_map(|model| &model.replicas);
        let now = (left, replicas.map(|replica| replica.fence).collect::<Vec<_>>());
        if last.as_ref() != Some(&now) {
            last = Some(now);
            changed = Instant::now();
        }

        if placed > 0 && changed.elapsed() > GIVE_UP {
            let plan = connection.client.plan(Vec::new()).await?;
            if plan.moves.is_empty() && blocks_drain(&plan, &status, nodes) {
                drop(progress);
                bail!(
                    "replicas that cannot leave {names} and still serve there: {left}\n{}\nMake room for them, or end the drain with \
                     `{undo}`. `helixflow node drain --force` evicts all but the last ready replica of a model",
                    plan::render(&plan)
                );
            }
        }

        sleep(POLL).await;
    }
}

/// Whether a model with a replica on these nodes is blocked. What other models lack, perhaps because they were displaced, stops no drain.
fn blocks_drain(plan: &PlanResponse, status: &StatusResponse, nodes: &[u64]) -> bool {
    let is_blocked =
        |name: &str| plan.blocked.iter().any(|blocked| !blocked.is_temporary && blocked.model == name);

    let on_nodes =
        status.models.iter().filter(|model| model.replicas.iter().any(|replica| is_on(replica, nodes)));
    on_nodes.filter_map(|model| model.model.as_ref()).any(|spec| is_blocked(&spec.id))
}

pub(super) fn is_on(replica: &PlacedReplica, nodes: &[u64]) -> bool {
    replica.parts.iter().any(|shard| nodes.contains(&shard.node))
}

/// The number of replicas that are placed on these nodes.
fn placed_on(status: &StatusResponse, nodes: &[u64]) -> u64 {
    status.models.iter().flat_map(|model| &model.replicas).filter(|replica| is_on(replica, nodes)).count()
        as u64
}

/// The number of replicas that these nodes still run.
fn running_on(status: &StatusResponse, nodes: &[u64]) -> u64 {
    let live = status.nodes.iter().filter(|node| nodes.contains(&node.node) && node.health == "live");
    live.map(|node| node.replicas.len() as u64).sum()
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{BlockedModel, ModelSpec, ModelStatus};

    use super::*;

    #[test]
    fn only_a_blocked_model_on_the_drained_node_ends_the_wait() {
        let mut replica = PlacedReplica { parts: vec![Default::default()], ..Default::default() };
        replica.parts[0].node = 2;

        let model = Some(ModelSpec { id: "coder".to_owned(), ..Default::default() });
        let models = vec![ModelStatus { model, replicas: vec![replica], ..Default::default() }];
        let status = StatusResponse { models, ..Default::default() };

        for (name, expected) in [("coder", true), ("coder-small", false)] {
            let blocked = vec![BlockedModel { model: name.to_owned(), ..Default::default() }];
            let plan = PlanResponse { blocked, ..Default::default() };
            assert_eq!(blocks_drain(&plan, &status, &[2]), expected, "{name}");
        }
    }
}
