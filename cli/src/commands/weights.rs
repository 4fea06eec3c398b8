//! `helixflow weights`: lists, prefetches and deletes the model files on the disks of nodes.

use std::process::ExitCode;
use std::time::Duration;

use helixflow_model::Bytes;
use helixflow_proto::v1::{NodeWeights, PrefetchPhase, StoredWeights, WeightsRequest};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::context::endpoint::Target;
use crate::context::subject::parse_node;
use crate::output::{progress, terminal};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Without a terminal, the progress is printed once in this many polls.
const POLLS_PER_LINE: u64 = 120;
/// A node that misses this many polls in a row has failed.
const MAX_MISSED_POLLS: u32 = 5;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the weights of each node, in the order of their eviction
    List {
        /// Only this model
        model: Option<String>,
        #[command(flatten)]
        scope: Scope,
    },
    /// Download a model's weights to the nodes that could run it, without taking any GPU
    Fetch {
        /// Deployed model, which may have 0 replicas
        model: String,
        /// Return once the downloads have started
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        scope: Scope,
    },
    /// Delete the weights of removed models; those of a node's own replicas always stay
    Prune {
        /// Delete the weights of this model instead, even if it is deployed
        model: Option<String>,
        /// Also delete the weights of deployed and unknown models
        #[arg(long, conflicts_with = "model")]
        all: bool,
        #[command(flatten)]
        scope: Scope,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Scope {
    /// Only these nodes, separated by commas
    #[arg(long = "node", value_name = "NODE", value_delimiter = ',', value_parser = parse_node)]
    nodes: Vec<u64>,
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

impl Scope {
    fn request(&self, model: Option<String>) -> WeightsRequest {
        WeightsRequest { model: model.unwrap_or_default(), nodes: self.nodes.clone(), all: false }
    }

    /// Prints the errors, and a line for each other node.
    fn print(
        &self,
        nodes: &[NodeWeights],
        line: impl Fn(&NodeWeights) -> String,
    ) -> anyhow::Result<ExitCode> {
        let mut code = ExitCode::SUCCESS;
        if self.json {
            terminal::line(serde_json::to_string_pretty(&nodes.iter().map(to_json).collect::<Vec<_>>())?)?;
        }

        for node in nodes {
            if !node.error.is_empty() {
                terminal::message(format_args!(
                    "helixflow: node-{}: {}",
                    node.node,
                    terminal::escape(&node.error)
                ));
                code = ExitCode::FAILURE;
            } else if !self.json {
                terminal::line(format_args!("node-{}: {}", node.node, line(node)))?;
            }
        }

        Ok(code)
    }
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    let space =
        |node: &NodeWeights| format!("{} used, {} free", Bytes(node.used_bytes), Bytes(node.free_bytes));
    match command {
        Command::List { model, scope } => {
            let connection = scope.target.open()?;
            let nodes = connection.wait(connection.client.list_weights(scope.request(model)))?;

            if !scope.json {
                let rows =
                    nodes.iter().flat_map(|node| node.models.iter().map(|stored| cells(node.node, stored)));
                terminal::line(
                    terminal::table(&["node", "model", "version", "size", "state"]).add_rows(rows).trim_fmt()
                        + "\n",
                )?;
            }

            scope.print(&nodes, space)
        }
        Command::Fetch { model, no_wait, scope } => {
            let verb = if no_wait { "downloads" } else { "has" };
            scope.print(&fetch(&scope, &model, !no_wait)?, |_| format!("{verb} the weights of {model}"))
        }
        Command::Prune { model, all, scope } => {
            let connection = scope.target.open()?;
            let request = WeightsRequest { all, ..scope.request(model) };
            let nodes = connection.wait(connection.client.prune_weights(request))?;
            scope.print(&nodes, |node| format!("{} deleted, {}", Bytes(node.freed_bytes), space(node)))
        }
    }
}

/// Starts the downloads, and returns the last answer of each node.
fn fetch(scope: &Scope, model: &str, waits: bool) -> anyhow::Result<Vec<NodeWeights>> {
    let connection = scope.target.open()?;
    let request = scope.request(Some(model.to_owned()));
    let started = connection.wait(connection.client.fetch_weights(request))?;
    let weights = started.iter().find_map(|node| node.prefetches.first()).map(|prefetch| prefetch.weights);
    let (running, mut ended): (Vec<_>, Vec<_>) =
        started.into_iter().partition(|node| waits && node.error.is_empty());
    let mut missed: std::collections::BTreeMap<u64, u32> =
        running.iter().map(|node| (node.node, 0)).collect();

    let bar = progress::bar("{msg}");
    let mut polls = 0;
    while !missed.is_empty() {
        let request = WeightsRequest { nodes: missed.keys().copied().collect(), ..WeightsRequest::default() };
        let mut lines = Vec::new();
        for mut node in connection.wait(async {
            sleep(POLL_INTERVAL).await;
            connection.client.list_weights(request).await
        })? {
            let count = missed.entry(node.node).or_default();
            *count = if node.error.is_empty() { 0 } else { *count + 1 };
            let prefetch = node.prefetches.iter().find(|prefetch| Some(prefetch.weights) == weights);
            match prefetch.map(|prefetch| (prefetch.phase(), prefetch.detail.clone())) {
                Some((PrefetchPhase::Running, detail)) => {
                    lines.push(format!("node-{}: {}", node.node, terminal::escape(&detail)));
                    continue;
                }
                Some((PrefetchPhase::Done, _)) => {}
                Some((_, error)) => node.error = error,
                None if *count == 0 => {
                    node.error = "the node has restarted, or the model was removed: fetch it again to resume"
                        .to_owned();
                }
                None if *count < MAX_MISSED_POLLS => continue,
                None => {}
            }

            missed.remove(&node.node);
            ended.push(node);
        }

        polls += 1;
        if bar.is_hidden() && polls % POLLS_PER_LINE == 0 {
            lines.iter().for_each(terminal::message);
        }

        bar.set_message(lines.join("\n"));
    }

    bar.finish_and_clear();
    ended.sort_by_key(|node| node.node);
    Ok(ended)
}

fn cells(node: u64, StoredWeights { model, version, bytes, state, complete }: &StoredWeights) -> [String; 5] {
    let name = |text: &str| if text.is_empty() { "–".to_owned() } else { terminal::escape(text) };
    let part = if *complete || model.is_empty() { "" } else { ", partial" };
    [format!("node-{node}"), name(model), name(version), Bytes(*bytes).to_string(), name(state) + part]
}

fn to_json(node: &NodeWeights) -> Value {
    let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let model = |StoredWeights { model, version, bytes, state, complete }: &StoredWeights| json!({ "model": given(model), "version": given(version), "bytes": bytes, "state": state, "complete": complete });
    json!({
        "node": node.node,
        "error": given(&node.error),
        "models": node.models.iter().map(model).collect::<Vec<_>>(),
        "used_bytes": node.used_bytes,
        "free_bytes": node.free_bytes,
        "freed_bytes": node.freed_bytes,
    })
}
