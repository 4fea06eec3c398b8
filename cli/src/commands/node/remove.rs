//! `helixflow node remove`: removes machines that are gone for good.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use helixflow_client::Client;
use tokio::time::{Instant, sleep};

use crate::context::endpoint::Target;
use crate::context::subject::parse_node;
use crate::output::progress::Progress;
use crate::output::terminal;

const POLL: Duration = Duration::from_millis(250);
/// How long a silent node may take to be declared lost: twice the time for a cluster in which no node reports.
const LOSS_TIMEOUT: Duration = Duration::from_secs(60);
/// How much younger a report must be than the command to prove that the node runs: more than the delay of a digest.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// Options of `node remove`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Drain and stop a working node first. A removed machine can join again with a new token, as a new node."
)]
pub(crate) struct Args {
    /// Nodes, as shown by `helixflow status`: node-3, or 3
    #[arg(value_name = "NODE", required = true, value_parser = parse_node)]
    nodes: Vec<u64>,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    for node in &args.nodes {
        connection.wait(wait_until_lost(&connection.client, *node))?;
        connection.wait(connection.client.remove_node(*node))?;
        terminal::line(format_args!("node-{node} is removed"))?;
    }

    Ok(ExitCode::SUCCESS)
}

/// Waits for the lease of a node that has just been stopped, and refuses a node that still reports.
async fn wait_until_lost(client: &Client, id: u64) -> anyhow::Result<()> {
    let _progress =
        Progress::new(&format!("waiting until node-{id} is declared lost"), "{spinner} {prefix} {elapsed}");
    let began = Instant::now();
    loop {
        let node = client.confirmed_status().await?.nodes.into_iter().find(|node| node.node == id);
        let node =
            node.with_context(|| format!("there is no node-{id}: `helixflow status` lists the nodes"))?;
        let silence = node.report_age_ms.map_or(Duration::MAX, Duration::from_millis);
        if node.health == "lost" {
            return Ok(());
        }

        ensure!(
            silence.saturating_add(REPORT_DELAY) >= began.elapsed(),
            "node-{id} still runs: run `helixflow node drain node-{id}`, stop the node, and repeat this command"
        );
        ensure!(
            began.elapsed() < LOSS_TIMEOUT,
            "node-{id} is not declared lost yet: repeat this command later"
        );

        sleep(POLL).await;
    }
}
