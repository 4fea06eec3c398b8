//! Clients read the same tokens, in the same order and once each, while nodes and coordinators are killed, stop answering or
//! are cut off.
//!
//! `HELIXFLOW_STREAMS` sets how many streams are compared.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{GenerateRequest, Sampling, TokenIds};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::fault_proxy::{FaultProxy, LinkFault};
use helixflow_tests::stream::Answer;
use helixflow_tests::stream_hold::HeldStreams;
use helixflow_tests::{python, workspace_root};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The streams of a run unless `HELIXFLOW_STREAMS` is set: two for each kind of fault.
const STREAMS: u64 = 14;
/// The most streams that run at the same time.
const AT_A_TIME: u64 = 6;
/// The most different requests, whose answers without faults are known.
const MAX_REQUESTS: u64 = 12;
const MAX_TOKENS: u32 = 96;
/// Pauses count while a stream has at most this many tokens, with its prompt.
const REPLAYED: usize = 128;
/// The tokens of its answer that a lone stream has when its processes are killed.
const BEFORE_KILL: usize = 24;
/// How long a process is frozen or cut off: shorter than the lease after which a node counts as lost.
const AWAY: Duration = Duration::from_secs(4);

/// The scripts that read a stream with unmodified clients.
const OPEN_INFERENCE: &str = "open_inference_stream.py";
const OPENAI: &str = "openai_stream.py";
const RESPONSES: &str = "responses_stream.py";

/// What happens to a node, a coordinator or both.
#[derive(Clone, Copy, Debug)]
enum Fault {
    KillNode,
    FreezeNode,
    KillCoordinator,
    KillBoth,
    StopNode,
    StopCoordinator,
    CutOffNode,
}

const FAULTS: [Fault; 7] = [
    Fault::KillNode,
    Fault::FreezeNode,
    Fault::KillCoordinator,
    Fault::KillBoth,
    Fault::StopNode,
    Fault::StopCoordinator,
    Fault::CutOffNode,
];

const KILLS: [Fault; 3] = [Fault::KillNode, Fault::KillCoordinator, Fault::KillBoth];

/// Sampled requests; some have two choices, a stop string or a penalty.
fn request(number: u64) -> GenerateRequest {
    let sampling = Sampling {
        temperature: Some(0.9),
        top_p: Some(0.95),
        repetition_penalty: Some(1.1),
        presence_penalty: 0.5,
        frequency_penalty: 0.25,
        max_tokens: Some(MAX_TOKENS),
        ignore_eos: !number.is_multiple_of(3),
        stop: if number % 4 == 1 { vec![" the end".to_owned(), ".\n".to_owned()] } else { Vec::new() },
        n: Some(if number % 4 == 2 { 2 } else { 1 }),
        ..Default::default()
    };

    let prompt = format!("{}Chapter {number}. Once upon a time", "It was late. ".repeat(number as usize * 3));
    GenerateRequest {
        model: "smollm2-135m-instruct".to_owned(),
        prompt: Some(Prompt::Text(prompt)),
        sampling: Some(sampling),
        seed: Some(number),
        ..Default::default()
    }
}

/// What a client has seen of a stream.
struct Reading {
    answer: Answer,
    /// The longest one at which few tokens had to be computed again.
    pause: Duration,
    /// When its coordinator picked another replica after the first loss, at the latest.
    continued_at: Option<Instant>,
}

/// What a fault has cost the streams that ran meanwhile.
#[derive(Default)]
struct FaultCost {
    /// The longest of any stream.
    pause: Duration,
    /// The longest time until one was sent to another node.
    until_continued: Option<Duration>,
}

async fn read(endpoints: Vec<String>, number: u64) -> Result<Reading> {
    let client = Client::new(&Env::real(), &endpoints, ClientOptions::default())?;
    let mut stream = client.generate(request(number)).await?;
    let mut longest = Duration::ZERO;
    let mut last = None;

    let reading = Answer::read_from(&mut stream, |answer, _| {
        let pause = last.replace(Instant::now()).map(|last: Instant| last.elapsed()).unwrap_or_default();
        if answer.prompt_tokens + answer.token_count() <= REPLAYED {
            longest = longest.max(pause);
        }
    });
    let (answer, _) = reading.await?;
    let ended = Instant::now();

    // The coordinator may have been killed since.
    let steps = client.explain(stream.request_id()).await.unwrap_or_default().steps;
    let mut after_loss = steps.iter().skip_while(|step| !step.text.contains("is lost"));
    let picked = after_loss.find(|step| step.text.contains("is picked")).zip(steps.last());
    let before_end =
        picked.map(|(picked, last)| Duration::from_micros(last.after_micros - picked.after_micros));
    Ok(Reading { answer, pause: longest, continued_at: before_end.map(|time| ended - time) })
}

/// Returns a request whose prompt no other number has, and so no cache.
fn new_request(number: u32, prompt_tokens: usize, max_tokens: usize) -> GenerateRequest {
    let prompt = Some(Prompt::Tokens(TokenIds { ids: (1000 + number..).take(prompt_tokens).collect() }));
    let mut request = GenerateRequest { prompt, ..request(7) };
    request.sampling.get_or_insert_default().max_tokens = Some(max_tokens as u32);
    request
}

/// Measures the time for some prompts of [`REPLAYED`] tokens at once, while the machine does nothing else.
async fn prompt_time(cluster: &TestCluster, prompts: std::ops::Range<u32>) -> Result<Duration> {
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let compute = |number| Answer::read(&client, new_request(number, REPLAYED, 1), |_, _| ());
    let began = Instant::now();
    try_join_all(prompts.map(compute)).await?;
    Ok(began.elapsed())
}

/// Kills the node of a lone stream, its coordinator or both, once it has [`REPLAYED`] tokens. Returns its longest pause.
async fn pause_of_lone_stream(cluster: &TestCluster, fault: Fault, round: u32) -> Result<Duration> {
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let request = new_request(round, REPLAYED - BEFORE_KILL, MAX_TOKENS as usize);
    let held = HeldStreams::after(cluster, BEFORE_KILL)?;

    let mut stream = client.generate(request.clone()).await?;
    let coordinator =
        cluster.record()?.processes.into_iter().find(|process| process.grpc == stream.endpoint());
    let coordinator = coordinator.context("the stream's coordinator")?.id;
    let kill = || {
        if !matches!(fault, Fault::KillCoordinator) {
            cluster.kill(&held.node()?)?;
        }

        if !matches!(fault, Fault::KillNode) {
            cluster.kill(&coordinator)?;
        }

        held.release();
        anyhow::Ok(())
    };

    let mut killed = None;
    let mut longest = Duration::ZERO;
    let mut last = None;
    let reading = Answer::read_from(&mut stream, |answer, _| {
        longest =
            longest.max(last.replace(Instant::now()).map(|last: Instant| last.elapsed()).unwrap_or_default());
        if killed.is_none() && answer.token_count() >= BEFORE_KILL {
            killed = Some(kill());
        }
    });

    // In a fleet, a process that starts again does not take the cores of the node that continues.
    cluster.hold_restarts(true)?;
    let outcome = reading.await;
    cluster.hold_restarts(false)?;

    let (answer, usage) = outcome?;
    killed.context("nothing was killed")??;
    ensure!(usage.replayed_tokens > 0, "{fault:?} has missed the stream");
    assert_eq!(answer, Answer::read(&client, request, |_, _| ()).await?.0, "{fault:?}");

    Ok(longest)
}

/// Returns the answer to each request without faults.
async fn read_all(cluster: &TestCluster) -> Result<BTreeMap<u64, Answer>> {
    let endpoints = cluster.endpoints()?;
    let read_one = async |number| {
        let answer = read(endpoints.clone(), number).await?.answer;
        ensure!(!answer.tokens.is_empty(), "request {number} has no answer");
        Ok((number, answer))
    };

    Ok(try_join_all((0..(stream_count() / 2).clamp(1, MAX_REQUESTS)).map(read_one))
        .await?
        .into_iter()
        .collect())
}

/// Returns whether every node has a ready replica and some coordinator leads.
fn is_healthy(cluster: &TestCluster) -> bool {
    let ready = |node: &Value| node["health"] == "live" && node["replicas"][0]["phase"] == "ready";
    cluster.status().is_ok_and(|status| {
        status["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(ready)) && status["leader"].is_u64()
    })
}

/// Causes a fault of a node that has streams, of a coordinator or of both.
fn cause(cluster: &TestCluster, proxy: &FaultProxy, fault: Fault, which: u64, node: &str) -> Result<()> {
    let coordinator = format!("coordinator-{}", which / 3 % 3 + 1);
    match fault {
        Fault::KillNode => drop(cluster.kill(node)?),
        Fault::KillCoordinator => drop(cluster.kill(&coordinator)?),
        Fault::StopNode => cluster.terminate(node)?,
        Fault::StopCoordinator => cluster.terminate(&coordinator)?,
        Fault::KillBoth => {
            cluster.kill(node)?;
            cluster.kill(&coordinator)?;
        }
        Fault::FreezeNode => cluster.freeze(node, true)?,
        // After every other partition, the tokens that the node has sent meanwhile arrive late.
        Fault::CutOffNode => {
            proxy.isolate(node, if which.is_multiple_of(2) { LinkFault::Hold } else { LinkFault::Lose });
        }
    }

    Ok(())
}

/// Runs some streams while a fault happens.
async fn run_with(
    cluster: &TestCluster,
    proxy: &FaultProxy,
    fault: Fault,
    round: u64,
    streams: std::ops::Range<u64>,
    expected: &BTreeMap<u64, Answer>,
) -> Result<FaultCost> {
    let mut endpoints = cluster.endpoints()?;
    let held = HeldStreams::after(cluster, MAX_TOKENS as usize / 2)?;
    let mut running = JoinSet::new();
    let readers = Arc::new(());
    for stream in streams {
        endpoints.rotate_left(1);
        let endpoints = endpoints.clone();
        let number = stream % expected.len() as u64;
        let reader = Arc::clone(&readers);
        running.spawn(async move {
            let _reader = reader;
            (number, read(endpoints, number).await)
        });
    }

    // Some time during the prompts or the answers, different in each round.
    sleep(Duration::from_millis(50 + round * 337 % 1500)).await;

    // A stop string or the end of the text can end a stream before the hold.
    let node = cluster.wait_for_some("a node with streams", |_| {
        let have_ended = Arc::strong_count(&readers) == 1;
        held.nodes().pop_first().or_else(|| have_ended.then(|| "node-1".to_owned()))
    })?;

    let began = Instant::now();
    let mut cost = FaultCost::default();
    cause(cluster, proxy, fault, round * 7, &node)?;
    held.release();

    if matches!(fault, Fault::FreezeNode | Fault::CutOffNode) {
        sleep(AWAY).await;
        cluster.freeze(&node, false)?;
        proxy.heal();
    }

    while let Some(ended) = running.join_next().await {
        let (number, outcome) = ended?;
        let Reading { answer, pause, continued_at } =
            outcome.with_context(|| format!("request {number} during {fault:?}"))?;
        assert_eq!(Some(&answer), expected.get(&number), "request {number} during {fault:?}");
        cost.pause = cost.pause.max(pause);
        cost.until_continued = cost.until_continued.max(continued_at.map(|at| at - began));
    }

    Ok(cost)
}

/// Prints the median and the maximum of some times, one for each fault.
#[expect(clippy::print_stderr, reason = "the figures for the documentation")]
fn print_times(what: &str, times: impl IntoIterator<Item = Duration>) {
    let mut times = Vec::from_iter(times);
    times.sort_unstable();
    if let Some(longest) = times.last() {
        let median = times[times.len() / 2];
        let faults = times.len();
        eprintln!("{what}: median {median:.2?}, maximum {longest:.2?}, {faults} faults");
    }
}

fn stream_count() -> u64 {
    std::env::var("HELIXFLOW_STREAMS").ok().and_then(|count| count.parse().ok()).unwrap_or(STREAMS)
}

/// Reads a stream with a script. Once it has read some tokens, the node that generates them is killed if wanted.
fn read_with_client(cluster: &TestCluster, script: &str, kills: bool) -> Result<String> {
    let coordinator = cluster.process("coordinator-1")?;
    let address = if script == OPEN_INFERENCE {
        coordinator.grpc
    } else {
        coordinator.api.context("an HTTP interface")?
    };

    let held = kills.then(|| HeldStreams::after(cluster, 40)).transpose()?;
    let mut client = Command::new(python()?)
        .arg(workspace_root().join("tests/scripts").join(script))
        .args([&address, "smollm2-135m-instruct", "80"])
        .stdout(Stdio::piped())
        .spawn()?;

    let lines = BufReader::new(client.stdout.take().context("the client's output")?).lines();
    let mut text = String::new();
    for (number, line) in lines.enumerate() {
        text.push_str(&serde_json::from_str::<String>(&line?)?);
        held.as_ref().filter(|_| number == 20).map(HeldStreams::kill_node).transpose()?;
    }

    ensure!(client.wait()?.success(), "the client failed after {text:?}");

    Ok(text)
}

#[test]
fn standard_clients_do_not_notice_the_loss_of_a_node() -> Result<()> {
    let cluster =
        TestCluster::start(&["--allow-faults", "--threads", "1", "--coordinators", "1", "--nodes", "2"])?;
    for (earlier_kills, script) in [OPEN_INFERENCE, OPENAI, RESPONSES].into_iter().enumerate() {
        cluster.wait_for("two ready nodes", is_healthy)?;
        let expected = read_with_client(&cluster, script, false)?;
        assert_eq!(read_with_client(&cluster, script, true)?, expected, "{script}");
        cluster.wait_for("a restart", |cluster| {
            cluster.output().matches("ended with signal: 9").count() > earlier_kills
        })?;
    }

    Ok(())
}

#[test]
fn no_stream_is_held_unless_faults_are_allowed() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators=1", "--nodes=1"])?;
    let _hold = HeldStreams::order(&cluster, 1)?;

    let api = cluster.process("coordinator-1")?.api.context("an HTTP API")?;
    let request = r#"{ "model": "tiny", "prompt": "a", "max_tokens": 20, "ignore_eos": true }"#;
    let (status, answer) =
        helixflow_tests::http::post_json(&api, "/v1/completions", request).context("the answer was held")?;

    assert_eq!(status, 200, "{answer}");
    Ok(())
}

#[test]
fn every_stream_equals_the_one_without_faults() -> Result<()> {
    let count = stream_count();
    let at_a_time = (count / FAULTS.len() as u64).clamp(1, AT_A_TIME);
    let cluster = TestCluster::start(&["--allow-faults", "--threads", "1"])?;
    let proxy = FaultProxy::between(&cluster, |_| ())?;
    cluster.wait_for("three ready nodes", is_healthy)?;

    let runtime = tokio::runtime::Runtime::new()?;
    let expected = runtime.block_on(read_all(&cluster))?;
    let time = runtime.block_on(prompt_time(&cluster, 0..at_a_time as u32))?;
    let mut costs: BTreeMap<String, Vec<FaultCost>> = BTreeMap::new();
    for (round, first) in (0..).zip((0..count).step_by(at_a_time as usize)) {
        let fault = FAULTS[round as usize % FAULTS.len()];
        let streams = first..(first + at_a_time).min(count);
        let cost = runtime.block_on(run_with(&cluster, &proxy, fault, round, streams, &expected))?;
        costs.entry(format!("{fault:?}")).or_default().push(cost);
        cluster.wait_for("the cluster to recover", is_healthy)?;
    }

    eprintln!("{at_a_time} prompts of {REPLAYED} tokens take {time:.2?}");
    for (fault, costs) in costs {
        print_times(&format!("{fault}, longest pause"), costs.iter().map(|cost| cost.pause));
        let until_continued = costs.iter().filter_map(|cost| cost.until_continued);
        print_times(&format!("{fault}, until another node is asked"), until_continued);
    }

    eprintln!("{count} streams, all equal");
    Ok(())
}

#[test]
#[ignore = "measures the pauses of kills that the test above checks: make verify-streams"]
fn a_lone_stream_goes_on_after_its_processes_are_killed() -> Result<()> {
    let cluster = TestCluster::start(&["--allow-faults", "--threads", "1"])?;
    let runtime = tokio::runtime::Runtime::new()?;
    let rounds = stream_count().div_ceil(AT_A_TIME * FAULTS.len() as u64) as usize * KILLS.len();
    let mut pauses: BTreeMap<String, Vec<Duration>> = BTreeMap::new();
    let time = runtime.block_on(prompt_time(&cluster, 5000..5001))?;

    for (round, fault) in (0..).zip(KILLS.into_iter().cycle().take(rounds)) {
        cluster.wait_for("three ready nodes", is_healthy)?;
        let pause = runtime.block_on(pause_of_lone_stream(&cluster, fault, round))?;
        pauses.entry(format!("{fault:?}")).or_default().push(pause);
    }

    eprintln!("a lone prompt of {REPLAYED} tokens takes {time:.2?}");
    for (fault, pauses) in pauses {
        print_times(&format!("{fault}, pause of a lone stream"), pauses);
    }

    Ok(())
}
