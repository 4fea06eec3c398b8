//! `helixflow region`: lists, drains, fails over and restores regions, and runs failover drills.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{
    Fence, PlacedReplica, RegionState, RegionStatus, SetRegionStatusRequest, StatusResponse,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::commands::node::wait_until_empty;
use crate::commands::plan;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::context::interrupt::Interrupt;
use crate::context::replicas::count_ready;
use crate::output::exit_code::INTERRUPTED;
use crate::output::terminal;
use crate::output::terminal::table;

/// How often the status is polled.
const POLL: Duration = Duration::from_millis(100);
/// How long leadership may take to leave a region.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a rehearsed loss may take: some minutes for the download of a model.
const DRILL_TIMEOUT: Duration = Duration::from_secs(600);

/// Subcommands of `region`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Show each region with its status, coordinators, nodes and replicas
    List(ListArgs),
    /// Move leadership and all replicas to other regions, without interrupting service, and wait until they are gone
    Drain(RegionArgs),
    /// Fail over: declare a region lost, so that other regions take over its replicas immediately
    Failover(RegionArgs),
    /// End a drain or a failover: the region accepts replicas again
    Restore(RegionArgs),
    /// Run a failover drill: declare a region lost, measure the time until other regions have taken over, and restore it
    Drill(DrillArgs),
}

/// Options of `region list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// Options of commands for one region.
#[derive(Debug, clap::Args)]
pub(crate) struct RegionArgs {
    /// Region, as shown by `helixflow region list`
    region: String,
    /// Show the planned replica moves, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    target: Target,
}

/// Options of `region drill`.
#[derive(Debug, clap::Args)]
pub(crate) struct DrillArgs {
    /// Region, as shown by `helixflow region list`
    region: String,
    /// Print the report as JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::List(args) => list(&args),
        Command::Drain(args) => change(&args, RegionStatus::Evacuating),
        Command::Failover(args) => change(&args, RegionStatus::Failed),
        Command::Restore(args) => change(&args, RegionStatus::Healthy),
        Command::Drill(args) => drill(&args),
    }
}

fn list(args: &ListArgs) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let status = connection.wait(connection.client.status())?;
    let regions = summary(&status);
    if args.json {
        terminal::line(serde_json::to_string_pretty(&regions).context("encoding the regions")?)?;
        return Ok(ExitCode::SUCCESS);
    }

    let columns = ["region", "status", "coordinators", "nodes", "replicas"];
    let mut table = table(&columns);
    for region in &regions {
        let cell =
            |column: &str| region[column].as_str().map_or_else(|| region[column].to_string(), str::to_owned);
        table.add_row(columns.map(cell));
    }

    terminal::line(table)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns each region with its numbers of coordinators, live nodes and placed replicas.
fn summary(status: &StatusResponse) -> Vec<Value> {
    let region = |region_state: &RegionState| {
        let members = status.coordinators.iter().filter_map(|coordinator| coordinator.member.as_ref());
        json!({
            "region": region_state.region,
            "status": name(region_state),
            "set_by_operator": region_state.by_operator,
            "coordinators": members.filter(|member| member.region == region_state.region).count(),
            "nodes": status.nodes.iter().filter(|node| node.region == region_state.region && node.health == "live").count(),
            "replicas": replicas_in(status, &region_state.region),
        })
    };
    status.regions.iter().map(region).collect()
}

fn name(region: &RegionState) -> &'static str {
    helixflow_model::RegionStatus::try_from(region.status()).map_or("unknown", |status| status.as_str())
}

fn nodes_in(status: &StatusResponse, region: &str) -> Vec<u64> {
    status.nodes.iter().filter(|node| node.region == region).map(|node| node.node).collect()
}

/// The number of replicas with a shard in a region.
fn replicas_in(status: &StatusResponse, region: &str) -> usize {
    let nodes = nodes_in(status, region);
    let replicas = status.models.iter().flat_map(|model| &model.replicas);
    replicas.filter(|replica| replica.parts.iter().any(|shard| nodes.contains(&shard.node))).count()
}

fn change(args: &RegionArgs, status: RegionStatus) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let region = &args.region;
    if args.dry_run {
        let request = SetRegionStatusRequest { region: region.clone(), status: status.into(), write: None };
        plan::dry_run(&connection, vec![Change::SetRegionStatus(request)])?;
        return Ok(ExitCode::SUCCESS);
    }

    let before = connection.wait(connection.client.status())?.regions;
    let was_healthy = before
        .iter()
        .any(|region_state| region_state.region == *region && region_state.status() == RegionStatus::Healthy);
    connection.wait(connection.client.set_region_status(region, status))?;

    match status {
        RegionStatus::Healthy if was_healthy => {
            terminal::line(format_args!("{region} is healthy already; nothing changed"))?;
        }
        RegionStatus::Evacuating => return wait_for_drain(&connection, region),
        RegionStatus::Failed => terminal::line(format_args!(
            "{region} counts as lost: other regions take over its replicas, as `helixflow region list` shows"
        ))?,
        _ => terminal::line(format_args!("{region} takes replicas again"))?,
    }

    Ok(ExitCode::SUCCESS)
}

fn wait_for_drain(connection: &ClusterConnection, region: &str) -> anyhow::Result<ExitCode> {
    connection.wait(async {
        let nodes = nodes_in(&connection.client.status().await?, region);
        let undo = format!("helixflow region restore {region}");
        let mut interrupt = Interrupt::listen()?;
        let leave = async {
            wait_for_other_leader(connection, region).await?;
            wait_until_empty(connection, &nodes, &format!("the nodes of {region}"), &undo).await
        };

        tokio::select! {
            result = leave => result.map(|()| ExitCode::SUCCESS),
            () = interrupt.requested() => {
                eprintln!("interrupted; the region keeps draining; `{undo}` cancels the drain");
                Ok(ExitCode::from(INTERRUPTED))
            }
        }
    })
}

async fn wait_for_other_leader(connection: &ClusterConnection, region: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let status = connection.client.status().await?;
        let members = status.coordinators.iter().filter_map(|coordinator| coordinator.member.as_ref());
        let mut leader = members.filter(|member| member.id == status.leader);
        if status.leader != 0 && leader.all(|leader| leader.region != region) {
            return Ok(());
        }

        if began.elapsed() > LEADER_TIMEOUT {
            eprintln!("the leader stays in {region}, since no coordinator elsewhere can take over");
            return Ok(());
        }

        sleep(POLL).await;
    }
}

/// What a rehearsed loss has shown.
struct Drill {
    /// Replicas that the region had.
    replicas: usize,
    /// The time until every model had its replicas elsewhere.
    took: Duration,
    /// What the other regions could not take.
    shortfalls: Vec<String>,
}

fn drill(args: &DrillArgs) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let region = &args.region;
    let before = connection.wait(connection.client.status())?;
    check_drill(&before, region)?;
    eprintln!(
        "{region} counts as lost until this command ends; if it is killed, run `helixflow region restore {region}`"
    );
    connection.wait(connection.client.set_region_status(region, RegionStatus::Failed))?;

    let outcome = connection.wait(async {
        let mut interrupt = Interrupt::listen()?;
        tokio::select! {
            result = wait_for_takeover(&connection, region, &before) => result.map(Some),
            () = interrupt.requested() => Ok(None),
        }
    });

    // Whatever has happened, the region comes back.
    let restored = connection.wait(connection.client.set_region_status(region, RegionStatus::Healthy));
    restored
        .with_context(|| format!("{region} still counts as lost: run `helixflow region restore {region}`"))?;

    match outcome? {
        Some(drill) => report(&drill, region, args.json),
        None => {
            eprintln!("interrupted; {region} takes replicas again");
            Ok(ExitCode::from(INTERRUPTED))
        }
    }
}

/// Refuses a drill that would end a drain, or that nothing could take over.
fn check_drill(status: &StatusResponse, region: &str) -> anyhow::Result<()> {
    let known = status.regions.iter().find(|region_state| region_state.region == region);
    if let Some(known) = known.filter(|region_state| region_state.status() != RegionStatus::Healthy) {
        bail!("{region} is {} already: run `helixflow region restore {region}` first", name(known));
    }
    if nodes_in(status, region).len() == status.nodes.len() {
        bail!("all nodes are in {region}, so nothing could take over: start nodes in another region first");
    }

    Ok(())
}

fn report(
    Drill { replicas, took, shortfalls }: &Drill,
    region: &str,
    json: bool,
) -> anyhow::Result<ExitCode> {
    if json {
        let report = json!({
            "region": region, "replicas": replicas, "seconds": took.as_secs_f64(), "shortfalls": shortfalls,
        });
        terminal::line(serde_json::to_string_pretty(&report).context("encoding the report")?)?;
    } else if shortfalls.is_empty() {
        terminal::line(format_args!(
            "without {region}, the other regions served all its replicas ({replicas}) after {:.1} s; it takes replicas again",
            took.as_secs_f64()
        ))?;
    } else {
        terminal::line(format_args!(
            "without {region}, replicas would be missing:\n{}\nIt takes replicas again",
            shortfalls.join("\n")
        ))?;
    }

    Ok(if shortfalls.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Waits until other regions have taken over the replicas of a lost one, or cannot.
async fn wait_for_takeover(
    connection: &ClusterConnection,
    region: &str,
    before: &StatusResponse,
) -> anyhow::Result<Drill> {
    let replicas = replicas_in(before, region);
    let began = Instant::now();
    loop {
        let status = connection.client.status().await?;
        let shortfalls: Vec<String> =
            status.shortfalls.iter().filter(|why| !before.shortfalls.contains(why)).cloned().collect();
        let has_left = replicas_in(&status, region) == 0;
        if (has_left && are_ready(&status, before)?) || !shortfalls.is_empty() {
            return Ok(Drill { replicas, took: began.elapsed(), shortfalls });
        }

        if began.elapsed() > DRILL_TIMEOUT {
            bail!("the other regions did not take over within {DRILL_TIMEOUT:?}: `helixflow plan` shows why");
        }

        sleep(POLL).await;
    }
}

/// Whether every replica that was placed since is ready.
fn are_ready(status: &StatusResponse, before: &StatusResponse) -> anyhow::Result<bool> {
    let earlier = before.models.iter().flat_map(|model| &model.replicas);
    let earlier: Vec<Option<Fence>> = earlier.map(|replica| replica.fence).collect();

    let placed = status.models.iter().flat_map(|model| &model.replicas);
    let new: Vec<&PlacedReplica> = placed.filter(|replica| !earlier.contains(&replica.fence)).collect();

    Ok(count_ready(new.iter().copied())? == new.len())
}
