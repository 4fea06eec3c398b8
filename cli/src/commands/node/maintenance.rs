//! `helixflow node cordon`, `drain` and `uncordon`: take nodes out of service for maintenance, and back.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{Duty, PlacedReplica, SetSchedulingRequest, StatusResponse};
use tokio::time::{Instant, sleep};

use crate::commands::plan;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::context::interrupt::Interrupt;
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

fn parse_node(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix("node-").unwrap_or(text);
    number.parse().map_err(|_| "name a node as `helixflow status` shows it, for example node-3".to_owned())
}

pub(super) fn run(args: &Args, duty: Duty) -> anyhow::Result<ExitCode> {
    let session = args.target.open()?;
    if args.dry_run {
        let change = |node| SetSchedulingRequest { node, duty: duty.into(), write: None, force: false };
        let changes = args.nodes.iter().copied().map(change).map(Change::SetScheduling);
        plan::dry_run(&session, changes.collect())?;
        return Ok(ExitCode::SUCCESS);
    }
    for node in &args.nodes {
        session.wait(session.client.set_scheduling(*node, duty))?;
        if duty != Duty::Drain {
            let state = if duty == Duty::Full { "takes replicas again" } else { "is cordoned" };
            terminal::line(format_args!("node-{node} {state}"))?;
        }
    }
    if duty == Duty::Drain {
        let names = args.nodes.iter().map(|node| format!("node-{node}")).collect::<Vec<_>>().join(", ");
        return session.wait(async {
            let mut interrupt = Interrupt::listen()?;
            tokio::select! {
                result = wait_until_empty(&session, &args.nodes, &names, "helixflow node uncordon") => result.map(|()| ExitCode::SUCCESS),
                () = interrupt.requested() => {
                    eprintln!("interrupted; the nodes keep draining; `helixflow node uncordon` cancels the drain");
                    Ok(ExitCode::from(INTERRUPTED))
                }
            }
        });
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until the nodes have no replicas. Fails when those that are left cannot move.
///
/// Messages call them `names`, and say that the command `undo` ends the drain.
pub(crate) async fn wait_until_empty(
    session: &ClusterConnection,
    nodes: &[u64],
    names: &str,
    undo: &str,
) -> anyhow::Result<()> {
    let mut progress = Progress::new(names, PROGRESS);
    let (mut most, mut last, mut changed) = (0, None, Instant::now());
    loop {
        let status = session.client.status().await?;
        let left = replicas_on(&status, nodes);
        if left == 0 {
            drop(progress);
            return terminal::line(format_args!("{names} can be stopped: no replica is left"));
        }
        most = left.max(most);
        progress.show("replicas moved", most - left, most);
        let now = (left, status.models.clone());
        if last.as_ref() != Some(&now) {
            (last, changed) = (Some(now), Instant::now());
        }
        if changed.elapsed() > GIVE_UP {
            let plan = session.client.plan(Vec::new()).await?;
            if plan.moves.is_empty() && !plan.blocked.is_empty() {
                drop(progress);
                bail!(
                    "replicas that cannot leave {names} and still serve there: {left}\n{}\nMake room for them, or end the drain with \
                     `{undo}`",
                    plan::render(&plan)
                );
            }
        }
        sleep(POLL).await;
    }
}

/// The number of replicas that are placed on these nodes or that these nodes still run.
fn replicas_on(status: &StatusResponse, nodes: &[u64]) -> u64 {
    let placed = status.models.iter().flat_map(|model| &model.replicas);
    let is_there = |replica: &&PlacedReplica| replica.parts.iter().any(|shard| nodes.contains(&shard.node));
    let running = status.nodes.iter().filter(|node| nodes.contains(&node.node) && node.health == "live");
    let running: usize = running.map(|node| node.replicas.len()).sum();
    placed.filter(is_there).count().max(running) as u64
}
