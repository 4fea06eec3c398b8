//! CPU saturation causes no leader election, and no node is declared lost.
//!
//! Closed-loop clients keep all engines and gateways busy, with more engine threads than cores. Heartbeats and leases
//! continue because Raft has its own runtime and port, and engine threads run at a lower priority.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_chaos::load::{LoadGenerator, LoadSpec, RequestOutcome, prompts};
use helixflow_chaos::target::{LocalCluster as Target, Snapshot};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::scrape::{metrics, total};
use helixflow_tests::usage::{ProcessUsage, window};
use tokio::time::{Instant, sleep};

/// The number of clients that request long answers: a full batch for each engine.
const LONG: u16 = 24;
/// The number of clients that request one token: these load the gateway as much as the engine.
const SHORT: u16 = 16;
/// The time limit of a call, which is longer than the test: how fast a saturated machine answers depends on what else it runs.
const DEADLINE: Duration = Duration::from_hours(1);
/// The interval between two status requests to every coordinator.
const POLL: Duration = Duration::from_millis(250);
/// The maximum average number of idle cores of a saturated machine.
const IDLE_CORES: f64 = 0.25;

/// The vote and pre-vote requests that a coordinator has received.
const VOTE_METRICS: [&str; 2] = ["helixflow_raft_votes_received", "helixflow_raft_pre_votes_received"];
/// The longest time without a message from the leader, in seconds.
const SILENCE_METRIC: &str = "helixflow_raft_longest_leader_silence_seconds";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saturated_cluster_holds_no_election_and_loses_no_node() -> Result<()> {
    let threads = std::thread::available_parallelism()?.to_string();
    let cluster = TestCluster::start(&["--threads", &threads])?;
    let target = Target::open(&Env::real(), cluster.data_dir())?;
    let before = statuses(&target).await?;
    let votes_before = vote_requests(&cluster)?;
    let (term, model) = term_and_model(&before)?;

    let usage = ProcessUsage::begin(&cluster.record()?)?;
    let origin = Instant::now();
    let loads = [(LONG, if helixflow_tests::full_counts() { 64 } else { 16 }), (SHORT, 1)].map(
        |(clients, tokens)| {
            let prompts = prompts(u64::from(tokens), 16, tokens);
            let spec = LoadSpec {
                clients,
                model: model.clone(),
                prompts,
                deadline: DEADLINE,
                ..LoadSpec::default()
            };
            LoadGenerator::start(target.env(), &target.endpoints()?, &spec, origin)
                .context("starting the clients")
        },
    );
    let mut oldest_quorum = Duration::ZERO;
    while origin.elapsed() < window() {
        for (endpoint, view) in statuses(&target).await? {
            ensure!(view.term == term, "{endpoint} is in term {}, was in {term}", view.term);
            let lost: Vec<u64> = view.nodes.values().filter(|node| node.lost).map(|node| node.id).collect();
            ensure!(lost.is_empty(), "{endpoint} reports nodes {lost:?} as lost");
            oldest_quorum = oldest_quorum.max(view.quorum_age.unwrap_or_default());
        }
        sleep(POLL).await;
    }
    let idle = usage.idle_cores()?;
    let mut answered = 0;
    for load in loads {
        let requests = load?.cancel();
        let failed = requests.iter().find(|request| !matches!(request.outcome, RequestOutcome::Answered(_)));
        ensure!(failed.is_none(), "a request failed: {failed:?}");
        answered += requests.len();
    }
    let votes_after = vote_requests(&cluster)?;
    let silence = longest_silence(&cluster)?;
    println!("{answered} requests in {:?}, {idle:.2} cores idle, term {term} throughout", window());
    println!("longest silence of the leader {silence:.3} s; oldest view of a quorum {oldest_quorum:?}");
    println!("vote and pre-vote requests: {votes_before:?} before, {votes_after:?} after");
    assert!(idle < IDLE_CORES, "{idle:.2} cores were idle: the machine was not saturated");
    assert_eq!(votes_after, votes_before, "a coordinator requested votes");
    Ok(())
}

/// Returns the status of every coordinator, by address.
async fn statuses(target: &Target) -> Result<BTreeMap<String, Snapshot>> {
    let mut views = BTreeMap::new();
    for endpoint in target.endpoints()? {
        let options = ClientOptions { timeout: Some(DEADLINE) };
        let client = Client::new(target.env(), std::slice::from_ref(&endpoint), options)?;

        let status = client.status().await.with_context(|| format!("requesting the status of {endpoint}"))?;
        views.insert(endpoint, status.into());
    }

    Ok(views)
}

/// Returns the term, which must be the same on all coordinators, and the model.
fn term_and_model(views: &BTreeMap<String, Snapshot>) -> Result<(u64, String)> {
    let first = views.values().next().context("a cluster has a coordinator")?;
    ensure!(views.values().all(|view| view.term == first.term), "the coordinators are in different terms");
    let (model, _) = first.models.keys().next().context("a cluster serves a model")?;
    Ok((first.term, model.clone()))
}

/// Returns the vote and pre-vote requests that each coordinator has received.
fn vote_requests(cluster: &TestCluster) -> Result<Vec<[f64; 2]>> {
    each_coordinator(cluster, |metrics| VOTE_METRICS.map(|name| total(metrics, name)))
}

fn longest_silence(cluster: &TestCluster) -> Result<f64> {
    let silences = each_coordinator(cluster, |metrics| total(metrics, SILENCE_METRIC))?;
    Ok(silences.into_iter().fold(0.0, f64::max))
}

fn each_coordinator<T>(cluster: &TestCluster, read: impl Fn(&str) -> T) -> Result<Vec<T>> {
    let processes = cluster.record()?.processes.into_iter();
    let ports = processes.filter(|process| process.role == "coordinator").filter_map(|process| process.http);
    ports.map(|port| Ok(read(&metrics(&port)?))).collect()
}
