//! `helixflow model restart`: has the leader restart replicas in turn, and follows them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use helixflow_proto::v1::{Fence, PlacedReplica, RestartModelRequest, StatusResponse, Wait};
use tokio::time::{Instant, sleep};

use crate::commands::cluster::parse_replica;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::context::replicas::status_of;
use crate::output::terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the command outlasts coordinators that do not answer, as during an election.
const MAX_SILENCE: Duration = Duration::from_secs(120);

/// Options of `model restart`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Model id, as shown by `helixflow status`
    id: String,
    /// Replicas to restart, such as replica-7 [default: all, in turn]
    #[arg(value_name = "REPLICA", value_parser = parse_replica)]
    replicas: Vec<u64>,
    /// Also delete their disk tiers, and let no other replica pull their cached blocks
    #[arg(long)]
    clear_cache: bool,
    /// Replicas that may be down at a time; with 1, the only replica stops too [default: the model's limit for rollouts]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_unavailable: Option<u32>,
    /// Return once the restarts are ordered
    #[arg(long)]
    no_wait: bool,
    /// Withdraw the model's restarts that have not begun
    #[arg(long, conflicts_with_all = ["replicas", "clear_cache", "max_unavailable"])]
    cancel: bool,
    #[command(flatten)]
    target: Target,
}

/// How far the restart of one replica has come.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// The restart has not begun. The sentence says why.
    Waiting(Option<String>),
    Restarting,
    Ready,
    /// The replica is gone, or its order was withdrawn or has expired.
    Dropped,
    Failed(String),
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let connection = args.target.open()?;
    let request = RestartModelRequest {
        model: args.id.clone(),
        replicas: args.replicas.clone(),
        clear_cache: args.clear_cache,
        max_unavailable: args.max_unavailable,
        cancel: args.cancel,
    };
    let replicas = connection.wait(connection.client.restart_model(request))?;

    if replicas.is_empty() {
        terminal::message(format_args!("no replica of {} waits for a restart", args.id));
    }

    if args.cancel || args.no_wait {
        let outcome = if args.cancel { "is not restarted" } else { "restarts in its turn" };
        return replicas
            .iter()
            .try_for_each(|fence| terminal::line(format_args!("replica-{} {outcome}", fence.replica)));
    }

    connection.wait(follow(&connection, &args.id, &replicas))
}

/// Prints each change of a replica's stage, until none is left to wait for.
async fn follow(connection: &ClusterConnection, model: &str, replicas: &[Fence]) -> anyhow::Result<()> {
    let mut shown: BTreeMap<u64, Stage> = BTreeMap::new();

    loop {
        let (pending, status) = read_cluster(connection).await?;

        for fence in replicas {
            let before = shown.get(&fence.replica);
            let stage = stage(*fence, &pending, &status)?;
            if before == Some(&stage) || matches!(before, Some(Stage::Ready | Stage::Dropped)) {
                continue;
            }

            show(model, fence.replica, &stage)?;
            shown.insert(fence.replica, stage);
        }

        let is_over = shown.values().all(|stage| matches!(stage, Stage::Ready | Stage::Dropped));
        let has_dropped = shown.values().any(|stage| *stage == Stage::Dropped);
        if is_over && (!has_dropped || are_successors_ready(model, replicas, &status)?) {
            return Ok(());
        }

        sleep(POLL_INTERVAL).await;
    }
}

/// Whether the replicas that were placed after the ordered ones are ready. A replica from before a restore restarts under a new id.
fn are_successors_ready(model: &str, ordered: &[Fence], status: &StatusResponse) -> anyhow::Result<bool> {
    let last_id = ordered.iter().map(|fence| fence.replica).max();
    let versions =
        status.models.iter().filter(|version| version.model.as_ref().is_some_and(|spec| spec.id == model));

    for replica in versions.flat_map(|version| &version.replicas) {
        let id = replica.fence.unwrap_or_default().replica;
        if Some(id) <= last_id {
            continue;
        }

        match start_stage(replica)? {
            Stage::Ready => {}
            failed @ Stage::Failed(_) => show(model, id, &failed)?,
            _ => return Ok(false),
        }
    }

    Ok(true)
}

/// Returns the pending restarts, and a status that is at least as recent.
async fn read_cluster(connection: &ClusterConnection) -> anyhow::Result<(Vec<Fence>, StatusResponse)> {
    let client = &connection.client;
    let began = Instant::now();

    loop {
        let read = async { anyhow::Ok((client.pending_restarts().await?, client.confirmed_status().await?)) };
        match read.await {
            Err(_) if began.elapsed() < MAX_SILENCE => sleep(POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

fn stage(ordered: Fence, pending: &[Fence], status: &StatusResponse) -> anyhow::Result<Stage> {
    if pending.contains(&ordered) {
        let is_own = |wait: &&Wait| wait.replica == Some(ordered.replica) && wait.node.is_none();
        return Ok(Stage::Waiting(status.waits.iter().find(is_own).map(|wait| wait.message.clone())));
    }

    let is_later = |fence: Fence| fence.replica == ordered.replica && fence != ordered;
    let mut placed = status.models.iter().flat_map(|model| &model.replicas);

    placed.find(|replica| replica.fence.is_some_and(is_later)).map_or(Ok(Stage::Dropped), start_stage)
}

/// Returns the stage of a generation that has been placed.
fn start_stage(replica: &PlacedReplica) -> anyhow::Result<Stage> {
    let status = status_of(replica)?;

    Ok(match status.obstacle() {
        Some(obstacle) if status.has_failed() || status.needs_admin => Stage::Failed(obstacle.to_owned()),
        _ if status.is_ready => Stage::Ready,
        _ => Stage::Restarting,
    })
}

fn show(model: &str, replica: u64, stage: &Stage) -> anyhow::Result<()> {
    let text = match stage {
        Stage::Waiting(Some(sentence)) => return terminal::line(terminal::escape(sentence)),
        Stage::Waiting(None) => "waits for its turn",
        Stage::Restarting => "finishes its requests, and starts again",
        Stage::Ready => "is ready",
        Stage::Dropped => "was replaced or removed, or its restart was withdrawn",
        Stage::Failed(obstacle) => bail!(
            "replica-{replica} {obstacle}\nFurther restarts wait until it is ready; withdraw them with \
             `helixflow model restart {model} --cancel`"
        ),
    };

    terminal::line(format_args!("replica-{replica} {text}"))
}
