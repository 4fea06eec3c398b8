//! `helixflow node inspect`: fetches the supervision trees of nodes from their HTTP ports.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use helixflow_env::Env;
use helixflow_env::cluster_file::ProcessRole;
use helixflow_node::ActorReport;
use serde::Serialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::tree;
use crate::context::data_dir::DataDirOption;
use crate::context::endpoint::{parse_host_port, runtime};
use crate::output::terminal;

/// Timeout of a request. A node answers from memory, so a slower one is overloaded or unreachable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response. An actor takes some hundred bytes, and a node has a few dozen of them.
const MAX_RESPONSE: u64 = 4 << 20;

/// Options of `node inspect`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// HTTP addresses of nodes, separated by commas [default: the nodes of the local cluster in --data-dir]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse_host_port)]
    endpoint: Vec<String>,
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    data_dir: DataDirOption,
}

/// One node that answered. JSON keys are added, never renamed.
#[derive(Debug, Serialize)]
struct Node {
    /// Its name in the local cluster, or else its address.
    name: String,
    http: String,
    actors: ActorReport,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let targets = targets(args, &env)?;
    let runtime = runtime()?;
    let mut nodes = Vec::new();
    let mut last_error = None;
    for (name, http) in targets {
        match runtime.block_on(fetch_actors(&env, &http)) {
            Ok(actors) => nodes.push(Node { name, http, actors }),
            // The other nodes are shown even if one does not answer.
            Err(error) => {
                if let Some(earlier) = last_error.replace(error) {
                    eprintln!("helixflow: {earlier:#}");
                }
            }
        }
    }

    print(&nodes, args.json)?;
    last_error.map_or(Ok(ExitCode::SUCCESS), Err)
}

fn print(nodes: &[Node], json: bool) -> anyhow::Result<()> {
    if json {
        let trees = serde_json::to_string_pretty(&json!({ "nodes": nodes })).context("encoding the trees")?;
        return terminal::line(trees);
    }

    for Node { name, http, actors } in nodes {
        let address = if name == http { String::new() } else { format!("   {http}") };
        terminal::write(format_args!("{name}{address}\n\n{}\n\n", tree::render(actors)))?;
    }

    Ok(())
}

/// The names and HTTP addresses of the nodes to inspect.
fn targets(args: &Args, env: &Env) -> anyhow::Result<Vec<(String, String)>> {
    if !args.endpoint.is_empty() {
        return Ok(args.endpoint.iter().map(|address| (address.clone(), address.clone())).collect());
    }

    let cluster = args.data_dir.resolve()?.running_cluster(env.disk.as_ref())?;
    let nodes = cluster.processes.into_iter().filter(|process| process.role == ProcessRole::Node);
    let nodes: Vec<_> = nodes.filter_map(|node| Some((node.id, node.http?))).collect();
    if nodes.is_empty() {
        bail!("the local cluster has no node with an HTTP port: name one with --endpoint HOST:PORT");
    }

    Ok(nodes)
}

/// Fetches the supervision tree of a node.
async fn fetch_actors(env: &Env, address: &str) -> anyhow::Result<ActorReport> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, http_get(env, address))
        .await
        .map_err(|_| anyhow!("no answer within {REQUEST_TIMEOUT:?}"))
        .flatten()
        .with_context(|| {
            format!("no node answers at {address}: check that it runs, and give its HTTP port (http.listen in its configuration)")
        })?;
    parse(&response).with_context(|| {
        format!("{address} did not return a supervision tree: give the HTTP port of a node with this version")
    })
}

/// Returns the whole response to a request for `/actors`.
async fn http_get(env: &Env, address: &str) -> anyhow::Result<String> {
    let mut connection = env.network.connect(address.to_owned()).await?;

    // With HTTP/1.0 the body is not chunked, and the server closes the connection after it.
    let request = format!("GET /actors HTTP/1.0\r\nHost: {address}\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;

    let mut response = String::new();
    connection.take(MAX_RESPONSE).read_to_string(&mut response).await?;
    Ok(response)
}

/// Parses the supervision tree in an HTTP response.
fn parse(response: &str) -> anyhow::Result<ActorReport> {
    let (head, body) = response.split_once("\r\n\r\n").context("the response is not HTTP")?;
    let status = head.lines().next().unwrap_or_default();
    if status.split(' ').nth(1) != Some("200") {
        bail!("the response is {status:?}");
    }
    serde_json::from_str(body).context("the response is not a supervision tree")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_without_a_supervision_tree_is_refused_with_the_reason() {
        for (response, reason) in [
            ("", "not HTTP"),
            ("HTTP/1.0 404 Not Found\r\n\r\n", "404 Not Found"),
            ("HTTP/1.0 200 OK\r\n\r\n<html>", "not a supervision tree"),
        ] {
            let error = parse(response).map_err(|error| error.to_string()).expect_err(response);
            assert!(error.contains(reason), "{error}");
        }
    }
}
