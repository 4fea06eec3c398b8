//! A GPU that becomes critical gets no more requests while another GPU is available, and gets requests again once it
//! is cool.
//!
//! `make verify-reaction` heats one GPU after another of a larger cluster and prints the reaction time: from the rise
//! in temperature to the last request that was still sent to the GPU.
#![expect(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a test measures real processes in real time and prints the result"
)]

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{GenerateRequest, Sampling};
use helixflow_tests::cluster::{TIMEOUT, TestCluster};
use helixflow_tests::http::put_json;
use serde_json::Value;

/// The default number of nodes: one to heat, and one that takes over its requests.
const MIN_NODES: usize = 2;
/// The number of consecutive requests to other GPUs, per remaining node, after which a GPU counts as avoided. By
/// chance this happens once in a million times.
const CONSECUTIVE_REQUESTS: usize = 20;

/// The number of concurrent requests per remaining node: enough for every node to get some, even if all are equal.
const CLIENTS_PER_NODE: usize = 2;

/// Returns the number of nodes of the cluster.
fn nodes() -> usize {
    let requested = std::env::var("HELIXFLOW_REACTION_NODES").ok().and_then(|nodes| nodes.parse().ok());
    requested.unwrap_or(MIN_NODES).max(MIN_NODES)
}

/// Requests one token and returns the replica that generated it.
async fn generate_one(client: &Client) -> Result<u64> {
    let request = GenerateRequest {
        model: "smollm2-135m-instruct".to_owned(),
        prompt: Some(Prompt::Text("Warm".to_owned())),
        sampling: Some(Sampling { max_tokens: Some(1), ..Default::default() }),
        ..Default::default()
    };
    let mut stream = client.generate(request).await?;
    let Some(Event::Start(start)) = stream.next().await? else { bail!("the first event is not the start") };
    while stream.next().await?.is_some() {}

    Ok(start.replica)
}

/// Returns the replica of the node with this id.
fn replica_of(status: &Value, node: usize) -> Result<u64> {
    let placed = status["models"][0]["replicas"].as_array().context("replicas")?;
    let found =
        placed.iter().find(|replica| replica["nodes"][0] == node).context("no replica on the node")?;
    found["id"].as_u64().context("an id")
}

/// Returns the HTTP address of the node with this id. The ids in `cluster.json` are assigned by `up` and may differ, so
/// the node is found by its gRPC address.
fn http_of(cluster: &TestCluster, status: &Value, node: usize) -> Result<String> {
    let known = status["nodes"].as_array().context("nodes")?;
    let grpc = known.iter().find(|listed| listed["id"] == node).context("the node")?["grpc"].clone();
    let process = cluster.record()?.processes.into_iter().find(|process| process.grpc == grpc);
    process.and_then(|process| process.http).context("a node has an HTTP port")
}

/// Sets the simulated faults of a node's GPU.
fn set_faults(http: &str, faults: &str) -> Result<()> {
    let (code, body) = put_json(http, "/simulated/simulated-0", &format!("{{\"faults\": [{faults}]}}"))?;
    ensure!(code == 200, "{code}: {body}");
    Ok(())
}

/// Sends requests, `concurrency` at a time, and counts those whose replica `matches`, until `is_enough`. Returns the start
/// of the latest request whose replica did not match.
async fn send_until(
    client: &Client,
    concurrency: usize,
    matches: impl Fn(u64) -> bool,
    is_enough: impl Fn(MatchCount) -> bool,
) -> Result<Option<Instant>> {
    let sending = async {
        let send = || async { (Instant::now(), generate_one(client).await) };
        let mut running: FuturesUnordered<_> = (0..concurrency).map(|_| send()).collect();
        let mut count = MatchCount::default();
        let mut last_mismatch = None;
        while let Some((began, replica)) = running.next().await {
            if matches(replica?) {
                count = MatchCount { total: count.total + 1, consecutive: count.consecutive + 1 };
            } else {
                count.consecutive = 0;
                last_mismatch = last_mismatch.max(Some(began));
            }

            if is_enough(count) {
                break;
            }

            running.push(send());
        }

        Ok(last_mismatch)
    };
    tokio::time::timeout(TIMEOUT, sending).await.context("the routing of requests did not change in time")?
}

/// The number of requests whose replica matched.
#[derive(Clone, Copy, Default)]
struct MatchCount {
    total: usize,
    consecutive: usize,
}

fn print_reactions(reactions: &[Duration]) {
    let mut sorted = reactions.to_vec();
    sorted.sort_unstable();
    let median = sorted.get(sorted.len() / 2);
    let longest = sorted.last();
    println!("the last request to a heated GPU began after {median:?} (median), {longest:?} (longest)");
    println!("all {} in order: {reactions:?}", reactions.len());
}

#[tokio::test]
async fn a_critical_gpu_gets_no_request_until_it_is_cool_again() -> Result<()> {
    let nodes = nodes();
    let cluster =
        TestCluster::start(&["--nodes", &nodes.to_string(), "--coordinators", "1", "--threads", "1"])?;
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let status = cluster.status()?;
    let mut reactions = Vec::new();

    for node in 1..nodes {
        let heated = replica_of(&status, node)?;
        let remaining = nodes + 1 - node;
        let concurrency = CLIENTS_PER_NODE * remaining;
        let is_used = |count: MatchCount| count.total >= CONSECUTIVE_REQUESTS;
        send_until(&client, concurrency, |replica| replica == heated, is_used).await?;

        let heated_at = Instant::now();
        set_faults(&http_of(&cluster, &status, node)?, "\"lying:80\"")?;

        let is_avoided = |count: MatchCount| count.consecutive >= CONSECUTIVE_REQUESTS * remaining;
        let last = send_until(&client, concurrency, |replica| replica != heated, is_avoided).await?;
        reactions.push(last.map_or(Duration::ZERO, |last| last.saturating_duration_since(heated_at)));
        cluster.wait_for("the GPU to be reported as critical", |cluster| {
            cluster.status().is_ok_and(|status| status["nodes"][node - 1]["boards"][0]["band"] == "critical")
        })?;
    }

    print_reactions(&reactions);
    let heated = replica_of(&status, 1)?;
    set_faults(&http_of(&cluster, &status, 1)?, "")?;
    send_until(&client, CLIENTS_PER_NODE * 2, |replica| replica == heated, |count| count.total > 0).await?;
    Ok(())
}
