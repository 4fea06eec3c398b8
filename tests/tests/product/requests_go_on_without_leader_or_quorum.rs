//! Requests are served during leader elections and after the loss of quorum.
//!
//! `HELIXFLOW_FULL_COUNTS=1` kills more leaders and keeps the majority away for a minute.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_chaos::load::{
    CompleteAnswer, LoadGenerator, LoadSpec, RequestOutcome, RequestRecord, prompts,
};
use helixflow_env::Env;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::full_counts;
use helixflow_tests::program::{check_refusal, run, stdout_of};
use serde_json::Value;
use tokio::time::{Instant, sleep};

const MODEL: &str = "smollm2-135m-instruct";
const CLIENTS: u16 = 4;
const OPTIONS: [&str; 4] = ["--nodes", "2", "--threads", "1"];

fn start_load(endpoints: &[String], origin: Instant) -> Result<LoadGenerator> {
    let spec = LoadSpec {
        clients: CLIENTS,
        model: MODEL.to_owned(),
        prompts: prompts(1, 8, 16),
        deadline: Duration::from_secs(30),
        ..LoadSpec::default()
    };
    Ok(LoadGenerator::start(&Env::real(), endpoints, &spec, origin)?)
}

/// Checks that every request was answered, and each prompt always with the same tokens. Returns a summary.
fn check_answers(requests: &[RequestRecord]) -> Result<String> {
    let mut answers: BTreeMap<usize, &CompleteAnswer> = BTreeMap::new();
    for request in requests {
        let RequestOutcome::Answered(answer) = &request.outcome else {
            anyhow::bail!(
                "a request from {:?} to {:?} failed: {:?}",
                request.start,
                request.end,
                request.outcome
            )
        };
        ensure!(*answers.entry(request.prompt).or_insert(answer) == answer, "two answers to one prompt");
    }

    let slowest = requests.iter().map(|request| request.end - request.start).max().context("no request")?;
    Ok(format!("{} requests, none failed, the slowest took {slowest:.2?}", requests.len()))
}

/// Returns the leader that one coordinator knows.
fn leader(endpoint: &str) -> Option<u64> {
    let status = run(&["status", "--json", "--timeout", "5", "--endpoint", endpoint]).ok()?;
    serde_json::from_str::<Value>(&stdout_of(status).ok()?).ok()?["leader"].as_u64()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_while_leaders_are_killed() -> Result<()> {
    let cluster = TestCluster::start(&OPTIONS)?;
    let origin = Instant::now();
    let load = start_load(&cluster.endpoints()?, origin)?;
    let kills = if full_counts() { 50 } else { 3 };
    for _ in 0..kills {
        let leads = cluster.status()?["leader"].as_u64().context("a leader")?;
        let killed = cluster.kill(&format!("coordinator-{leads}"))?;
        cluster.wait_for("the killed coordinator to follow another leader", |cluster| {
            let is_new = cluster.process(&killed.id).is_ok_and(|process| process.pid != killed.pid);
            is_new && leader(&killed.grpc).is_some()
        })?;

        let recovered = origin.elapsed();
        cluster.wait_for("each client to get an answer", |_| load.all_completed_since(recovered))?;
    }

    let summary = check_answers(&load.stop().await)?;
    eprintln!("{kills} leaders killed: {summary}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_requests_are_answered_and_writes_refused() -> Result<()> {
    let cluster = TestCluster::start(&OPTIONS)?;
    let away = Duration::from_secs(if full_counts() { 60 } else { 3 });
    let leads = cluster.status()?["leader"].as_u64().context("a leader")?;
    let left = cluster.process(&format!("coordinator-{}", leads % 3 + 1))?;
    let frozen = [leads, (leads + 1) % 3 + 1].map(|id| format!("coordinator-{id}"));
    let scale = |replicas| run(&["model", "scale", MODEL, replicas, "--endpoint", &left.grpc]);

    let origin = Instant::now();
    let load = start_load(std::slice::from_ref(&left.grpc), origin)?;
    frozen.iter().try_for_each(|id| cluster.freeze(id, true))?;
    let lost = origin.elapsed();
    let refused = scale("1")?;
    eprintln!("a write without a quorum is refused after {:.1?}", origin.elapsed() - lost);
    sleep((lost + away).saturating_sub(origin.elapsed())).await;
    cluster.wait_for("each client to get an answer without a quorum", |_| load.all_completed_since(lost))?;
    let returned = origin.elapsed();
    frozen.iter().try_for_each(|id| cluster.freeze(id, false))?;

    check_refusal(&refused, 1, &["no majority of coordinators", "start the missing coordinators"])?;
    cluster.wait_for("a write to succeed", |_| scale("1").is_ok_and(|output| output.status.success()))?;
    eprintln!("writes succeed {:.1?} after the others are back", origin.elapsed() - returned);
    eprintln!("{}", check_answers(&load.stop().await)?);
    Ok(())
}
