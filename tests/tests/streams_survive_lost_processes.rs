//! Clients read the same tokens, in the same order and once each, while nodes and coordinators are killed, stop answering or
//! are cut off.
//!
//! `HELIXFLOW_STREAMS` sets how many streams are compared.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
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
use helixflow_tests::{python, workspace_root};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The streams of a run unless `HELIXFLOW_STREAMS` is set.
const STREAMS: u64 = 42;
/// Streams that run at the same time.
const AT_A_TIME: u64 = 6;
/// Different requests, whose answers without faults are known.
const REQUESTS: u64 = 12;
const MAX_TOKENS: u32 = 96;
/// Pauses count while a stream has at most this many tokens, with its prompt.
const REPLAYED: usize = 128;
/// How long a process is frozen or cut off: shorter than the lease after which a node counts as lost.
const AWAY: Duration = Duration::from_secs(4);

/// The scripts that read a stream with unmodified clients.
const OPEN_INFERENCE: &str = "open_inference_stream.py";
const OPENAI: &str = "openai_stream.py";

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

/// Sampled requests; some have two choices, a stop string or a penalty.
fn request(number: u64) -> GenerateRequest {
    let sampling = Sampling {
        temperature: Some(0.9),
        top_p: Some(0.95),
        repetition_penalty: Some(1.1),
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
    /// When that pause ended, and what the stream had to compute, for whoever looks for the pause's cause.
    circumstances: (Instant, String),
    /// When its coordinator picked another replica after the first loss, at the latest.
    continued_at: Option<Instant>,
    /// The tokens of prompt and answer that no cache had when it was continued; 0 if it was not.
    computed_again: u32,
}

/// What a fault has cost the streams that ran meanwhile.
#[derive(Default)]
struct FaultCost {
    /// The longest of any stream.
    pause: Duration,
    circumstances: String,
    /// The longest time until one was sent to another node.
    until_continued: Option<Duration>,
    /// The sum of all streams, since the nodes share the machine.
    computed_again: u32,
}

async fn read(endpoints: Vec<String>, number: u64) -> Result<Reading> {
    let client = Client::new(&Env::real(), &endpoints, ClientOptions::default())?;
    let (mut stream, mut last) = (client.generate(request(number)).await?, None);
    let mut longest = (Duration::ZERO, Instant::now(), 0);
    let reading = Answer::read_from(&mut stream, |answer, _| {
        let pause = last.replace(Instant::now()).map(|last: Instant| last.elapsed()).unwrap_or_default();
        if answer.prompt_tokens + answer.token_count() <= REPLAYED {
            longest = longest.max((pause, Instant::now(), answer.token_count()));
        }
    });
    let ((answer, usage), ended) = (reading.await?, Instant::now());
    let computed_again = match usage.replayed_tokens {
        0 => 0,
        replayed => replayed + usage.prompt_tokens - usage.cached_tokens,
    };
    // The coordinator may have been killed since.
    let steps = client.explain(stream.request_id()).await.unwrap_or_default().steps;
    let mut after_loss = steps.iter().skip_while(|step| !step.text.contains("is lost"));
    let picked = after_loss.find(|step| step.text.contains("is picked")).zip(steps.last());
    let before_end =
        picked.map(|(picked, last)| Duration::from_micros(last.after_micros - picked.after_micros));
    let (pause, pause_end, tokens) = longest;
    let circumstances = (pause_end, format!("request {number}, at token {tokens}, {usage:?}"));
    Ok(Reading {
        answer,
        pause,
        circumstances,
        continued_at: before_end.map(|time| ended - time),
        computed_again,
    })
}

/// Measures how many tokens of new prompts all nodes together compute in a second while they do nothing else.
async fn prompt_rate(cluster: &TestCluster) -> Result<f64> {
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let compute = async |number: u32| {
        let ids = (1000 + number..).take(REPLAYED).collect();
        let sampling = Some(Sampling { max_tokens: Some(1), ..Default::default() });
        let request =
            GenerateRequest { prompt: Some(Prompt::Tokens(TokenIds { ids })), sampling, ..request(0) };
        Answer::read(&client, request, |_, _| ()).await
    };
    let began = Instant::now();
    let answers = try_join_all((0..AT_A_TIME as u32).map(compute)).await?;
    Ok((answers.len() * REPLAYED) as f64 / began.elapsed().as_secs_f64())
}

/// Returns the answer to each request without faults.
async fn read_all(cluster: &TestCluster) -> Result<BTreeMap<u64, Answer>> {
    let endpoints = cluster.endpoints()?;
    let read_one = async |number| {
        let answer = read(endpoints.clone(), number).await?.answer;
        ensure!(!answer.tokens.is_empty(), "request {number} has no answer");
        Ok((number, answer))
    };
    Ok(try_join_all((0..REQUESTS).map(read_one)).await?.into_iter().collect())
}

/// Returns whether every node has a ready replica and some coordinator leads.
fn is_healthy(cluster: &TestCluster) -> bool {
    let ready = |node: &Value| node["health"] == "live" && node["replicas"][0]["phase"] == "ready";
    cluster.status().is_ok_and(|status| {
        status["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(ready)) && status["leader"].is_u64()
    })
}

/// Causes a fault and waits until its process may recover.
async fn cause(cluster: &TestCluster, proxy: &FaultProxy, fault: Fault, which: u64) -> Result<()> {
    let (node, coordinator) =
        (format!("node-{}", which % 3 + 1), format!("coordinator-{}", which / 3 % 3 + 1));
    match fault {
        Fault::KillNode => drop(cluster.kill(&node)?),
        Fault::KillCoordinator => drop(cluster.kill(&coordinator)?),
        Fault::StopNode => cluster.terminate(&node)?,
        Fault::StopCoordinator => cluster.terminate(&coordinator)?,
        Fault::KillBoth => {
            cluster.kill(&node)?;
            cluster.kill(&coordinator)?;
        }
        Fault::FreezeNode => {
            cluster.freeze(&node, true)?;
            sleep(AWAY).await;
            cluster.freeze(&node, false)?;
        }
        Fault::CutOffNode => {
            // After every other partition, the tokens that the node has sent meanwhile arrive late.
            proxy.isolate(&node, if which.is_multiple_of(2) { LinkFault::Hold } else { LinkFault::Lose });
            sleep(AWAY).await;
            proxy.heal();
        }
    }
    Ok(())
}

/// Runs some streams while a fault happens.
async fn run_with(
    (cluster, proxy): (&TestCluster, &FaultProxy),
    (fault, round): (Fault, u64),
    streams: std::ops::Range<u64>,
    expected: &BTreeMap<u64, Answer>,
) -> Result<FaultCost> {
    let mut endpoints = cluster.endpoints()?;
    let mut running = JoinSet::new();
    for stream in streams {
        endpoints.rotate_left(1);
        let (endpoints, number) = (endpoints.clone(), stream % REQUESTS);
        running.spawn(async move { (number, read(endpoints, number).await) });
    }
    // Some time during the prompts or the answers, different in each round.
    sleep(Duration::from_millis(50 + round * 337 % 1500)).await;
    let (began, mut cost) = (Instant::now(), FaultCost::default());
    cause(cluster, proxy, fault, round * 7).await?;
    while let Some(ended) = running.join_next().await {
        let (number, outcome) = ended?;
        let Reading { answer, pause, circumstances: (pause_end, stream), continued_at, computed_again } =
            outcome.with_context(|| format!("request {number} during {fault:?}"))?;
        assert_eq!(Some(&answer), expected.get(&number), "request {number} during {fault:?}");
        if pause > cost.pause {
            let circumstances = format!("until {:.2?} after the fault; {stream}", pause_end - began);
            (cost.pause, cost.circumstances) = (pause, circumstances);
        }
        cost.until_continued = cost.until_continued.max(continued_at.map(|at| at - began));
        cost.computed_again += computed_again;
    }
    Ok(cost)
}

/// Prints the median and the maximum of the faults of one kind, each pause with what the machine needs for the tokens of that fault.
#[expect(clippy::print_stderr, reason = "the figures for the documentation")]
fn print_costs(fault: &str, mut costs: Vec<FaultCost>, prompt_rate: f64) {
    costs.sort_unstable_by_key(|cost| cost.pause);
    let [median, longest] = [costs.len() / 2, costs.len() - 1].map(|index| {
        let FaultCost { pause, computed_again, .. } = costs[index];
        let needed = f64::from(computed_again) / prompt_rate;
        format!("{pause:.2?} ({computed_again} tokens computed again, which take {needed:.2}s)")
    });
    eprintln!("{fault}, longest pause: median {median}, maximum {longest}, {} faults", costs.len());
    for FaultCost { pause, circumstances, .. } in costs.iter().rev().take(3) {
        eprintln!("    {pause:.2?} {circumstances}");
    }
    let mut times: Vec<Duration> = costs.iter().filter_map(|cost| cost.until_continued).collect();
    times.sort_unstable();
    if let Some(longest) = times.last() {
        let (median, faults) = (times[times.len() / 2], times.len());
        eprintln!(
            "{fault}, until another node is asked: median {median:.2?}, maximum {longest:.2?}, {faults} faults"
        );
    }
}

/// Returns the id of a node that generates an answer, as far as it has reported that.
fn busy_node(cluster: &TestCluster) -> Option<u64> {
    let status = cluster.status().ok()?;
    let is_busy = |node: &&Value| node["replicas"][0]["active"].as_u64() > Some(0);
    status["nodes"].as_array()?.iter().find(is_busy)?["id"].as_u64()
}

/// Reads a stream with a script. Once it has read some tokens, the node that generates them is killed if wanted.
fn read_with_client(cluster: &TestCluster, script: &str, kills: bool) -> Result<String> {
    let coordinator = cluster.process("coordinator-1")?;
    let address =
        if script == OPENAI { coordinator.api.context("an HTTP interface")? } else { coordinator.grpc };
    let mut client = Command::new(python()?)
        .arg(workspace_root().join("tests/scripts").join(script))
        .args([&address, "smollm2-135m-instruct", "500"])
        .stdout(Stdio::piped())
        .spawn()?;
    let lines = BufReader::new(client.stdout.take().context("the client's output")?).lines();
    let mut text = String::new();
    for (number, line) in lines.enumerate() {
        text.push_str(&serde_json::from_str::<String>(&line?)?);
        if kills && number == 20 {
            cluster.wait_for("a busy node", |cluster| busy_node(cluster).is_some())?;
            cluster.kill(&format!("node-{}", busy_node(cluster).context("the answer ended too soon")?))?;
        }
    }
    ensure!(client.wait()?.success(), "the client failed after {text:?}");
    Ok(text)
}

#[test]
fn standard_clients_do_not_notice_the_loss_of_a_node() -> Result<()> {
    let cluster = TestCluster::start(&["--threads", "1", "--coordinators", "1", "--nodes", "2"])?;
    for script in [OPEN_INFERENCE, OPENAI] {
        cluster.wait_for("two ready nodes", is_healthy)?;
        let expected = read_with_client(&cluster, script, false)?;
        assert_eq!(read_with_client(&cluster, script, true)?, expected, "{script}");
        cluster.wait_for("a restart", |cluster| cluster.output().contains("ended with signal: 9"))?;
    }
    Ok(())
}

#[test]
fn every_stream_equals_the_one_without_faults() -> Result<()> {
    let count =
        std::env::var("HELIXFLOW_STREAMS").ok().and_then(|count| count.parse().ok()).unwrap_or(STREAMS);
    let cluster = TestCluster::start(&["--threads", "1"])?;
    let proxy = FaultProxy::between(&cluster, |_| ())?;
    cluster.wait_for("three ready nodes", is_healthy)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let expected = runtime.block_on(read_all(&cluster))?;
    let prompt_rate = runtime.block_on(prompt_rate(&cluster))?;
    let mut costs: BTreeMap<String, Vec<FaultCost>> = BTreeMap::new();
    for (round, first) in (0..).zip((0..count).step_by(AT_A_TIME as usize)) {
        let fault = FAULTS[round as usize % FAULTS.len()];
        let streams = first..(first + AT_A_TIME).min(count);
        let cost = runtime.block_on(run_with((&cluster, &proxy), (fault, round), streams, &expected))?;
        costs.entry(format!("{fault:?}")).or_default().push(cost);
        cluster.wait_for("the cluster to recover", is_healthy)?;
    }
    eprintln!("the nodes together compute {prompt_rate:.0} tokens of prompts a second");
    for (fault, costs) in costs {
        print_costs(&fault, costs, prompt_rate);
    }
    eprintln!("{count} streams, all equal");
    Ok(())
}
