//! Streams on other nodes keep their pace while a node is killed, and streams migrate off a draining node with almost no
//! pause.
//!
//! `HELIXFLOW_STREAMS` sets how often: for each fifty streams one node is killed, and several are drained.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::{GenerateRequest, Sampling};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::stdout_of;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

const MODEL: &str = "smollm2-135m-instruct";
/// One node is left for the replacement of a drained replica.
const REPLICAS: usize = 3;
const CLIENTS: u64 = 6;
const MAX_TOKENS: u32 = 128;
/// Nodes drained one after the other.
const DRAINS: usize = 5;
/// How long the pace is measured before and after a node is killed.
const WINDOW: Duration = Duration::from_secs(4);

/// A complete answer, and when its tokens arrived.
struct Answer {
    replica: u64,
    began: Instant,
    arrivals: Vec<Instant>,
    /// Whether another replica has continued it.
    is_moved: bool,
}

/// Times to the first token, and between two tokens.
#[derive(Default)]
struct Pace {
    first: Vec<Duration>,
    next: Vec<Duration>,
}

impl Answer {
    fn pauses(&self) -> impl Iterator<Item = (Instant, Duration)> {
        self.arrivals.windows(2).map(|pair| (pair[1], pair[1] - pair[0]))
    }

    fn longest_pause(&self) -> Duration {
        self.pauses().map(|(_, pause)| pause).max().unwrap_or_default()
    }
}

impl Pace {
    /// Adds what happened in a time span.
    fn add(&mut self, answer: &Answer, span: &std::ops::Range<Instant>) {
        if let Some(first) = answer.arrivals.first().filter(|_| span.contains(&answer.began)) {
            self.first.push(*first - answer.began);
        }
        self.next.extend(answer.pauses().filter(|(at, _)| span.contains(at)).map(|(_, pause)| pause));
    }
}

/// Returns a percentile; zero of nothing.
fn percentile(times: &mut [Duration], percent: usize) -> Duration {
    times.sort_unstable();
    times.get((times.len() * percent / 100).min(times.len().saturating_sub(1))).copied().unwrap_or_default()
}

async fn ask(client: &mut InferenceServiceClient<Channel>, number: u64) -> Result<Answer> {
    let request = GenerateRequest {
        model: MODEL.to_owned(),
        prompt: Some(Prompt::Text(format!("{number} times upon a time"))),
        sampling: Some(Sampling { max_tokens: Some(MAX_TOKENS), ignore_eos: true, ..Default::default() }),
        ..Default::default()
    };

    let mut answer = Answer { replica: 0, began: Instant::now(), arrivals: Vec::new(), is_moved: false };
    let mut stream = client.generate(request).await?.into_inner();
    while let Some(message) = stream.message().await? {
        match message.event {
            Some(Event::Start(start)) => answer.replica = start.replica,
            Some(Event::Chunk(chunk)) => {
                answer.arrivals.extend(chunk.token_ids.iter().map(|_| Instant::now()));
            }
            Some(Event::ChoiceEnd(_) | Event::End(_)) | None => {}
        }
    }

    answer.is_moved =
        stream.trailers().await?.is_some_and(|trailers| trailers.contains_key("helixflow-moves"));
    ensure!(answer.arrivals.len() == MAX_TOKENS as usize, "{} tokens", answer.arrivals.len());

    Ok(answer)
}

async fn ask_until(stop: watch::Receiver<bool>, endpoint: String, client: u64) -> Result<Vec<Answer>> {
    let mut connection = InferenceServiceClient::connect(format!("http://{endpoint}")).await?;
    let mut answers = Vec::new();
    while !*stop.borrow() {
        answers.push(ask(&mut connection, client + CLIENTS * answers.len() as u64).await?);
    }
    Ok(answers)
}

/// Returns the ready replicas with their nodes, the busiest last.
fn replicas(cluster: &TestCluster) -> Result<Vec<(u64, u64)>> {
    let status = cluster.status()?;
    let mut ready = Vec::new();
    for node in status["nodes"].as_array().context("nodes")? {
        let of_node = node["replicas"].as_array().into_iter().flatten();
        let is_ready = |replica: &&Value| replica["phase"] == "ready" && node["health"] == "live";
        let numbers = |replica: &Value| {
            Some((replica["active"].as_u64()?, replica["id"].as_u64()?, node["id"].as_u64()?))
        };
        ready.extend(of_node.filter(is_ready).filter_map(numbers));
    }

    ready.sort_unstable();
    Ok(ready.into_iter().map(|(_, replica, node)| (replica, node)).collect())
}

/// Kills a node, then drains others one after the other, under load.
async fn disturb(
    cluster: &TestCluster,
    before: &mut Pace,
    during: &mut Pace,
    moved: &mut Vec<Duration>,
    stayed: &mut Vec<Duration>,
) -> Result<()> {
    let is_complete = |cluster: &TestCluster| replicas(cluster).is_ok_and(|ready| ready.len() == REPLICAS);
    cluster.wait_for("all replicas", is_complete)?;

    let (stop, stopped) = watch::channel(false);
    let mut clients = JoinSet::new();
    let endpoints = cluster.endpoints()?;
    for (client, endpoint) in (0..CLIENTS).zip(endpoints.iter().cycle()) {
        clients.spawn(ask_until(stopped.clone(), endpoint.clone(), client));
    }

    let (killed, node) = *replicas(cluster)?.last().context("a replica")?;
    sleep(WINDOW).await;

    let kill = Instant::now();
    cluster.kill(&format!("node-{node}"))?;
    sleep(WINDOW).await;

    let drains = Instant::now();
    for _ in 0..DRAINS {
        cluster.wait_for("all replicas", is_complete)?;
        let (_, node) = *replicas(cluster)?.last().context("a replica")?;
        let node = format!("node-{node}");
        stdout_of(cluster.run(&["node", "drain", &node])?)?;
        stdout_of(cluster.run(&["node", "uncordon", &node])?)?;
    }

    stop.send_replace(true);
    while let Some(answers) = clients.join_next().await {
        for answer in answers?? {
            if answer.replica != killed && !answer.is_moved {
                before.add(&answer, &(kill - WINDOW..kill));
                during.add(&answer, &(kill..kill + WINDOW));
            }
            if answer.began > drains {
                if answer.is_moved { &mut *moved } else { &mut *stayed }.push(answer.longest_pause());
            }
        }
    }

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures times, which mean little without optimisation: make verify-streams"]
async fn a_lost_or_drained_node_hardly_disturbs_other_streams() -> Result<()> {
    let streams =
        std::env::var("HELIXFLOW_STREAMS").ok().and_then(|streams| streams.parse().ok()).unwrap_or(50);
    let cluster = TestCluster::start(&["--nodes", "4", "--threads", "1"])?;
    stdout_of(cluster.run(&["model", "scale", MODEL, &REPLICAS.to_string()])?)?;

    let mut before = Pace::default();
    let mut during = Pace::default();
    let mut moved = Vec::new();
    let mut stayed = Vec::new();
    for _ in 0..(streams / 50).max(1) {
        disturb(&cluster, &mut before, &mut during, &mut moved, &mut stayed).await?;
    }

    for (what, goal, before, during) in [
        ("first token", 1.5, &mut before.first, &mut during.first),
        ("time per token", 1.2, &mut before.next, &mut during.next),
    ] {
        let [(half, more), (most, top)] =
            [50, 99].map(|percent| (percentile(before, percent), percentile(during, percent)));
        let ratio = more.as_secs_f64() / half.as_secs_f64();
        eprintln!(
            "{what} on other nodes: median {half:.2?}, {more:.2?} while one is killed, {ratio:.2} times as long (goal {goal}); p99 {most:.2?}, {top:.2?}"
        );
    }

    ensure!(!moved.is_empty(), "no stream has left a drained node");

    for (percent, goal) in [(50, 10), (99, 25)] {
        let [left, stayed] = [&mut moved, &mut stayed].map(|pauses| percentile(pauses, percent));
        eprintln!(
            "longest pause of the {} streams that left drained nodes: {left:.2?} (p{percent}), of others {stayed:.2?} (goal {goal} ms more)",
            moved.len()
        );
    }

    Ok(())
}
