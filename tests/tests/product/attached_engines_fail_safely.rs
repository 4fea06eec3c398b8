//! When an attached engine fails in any way, clients still get complete answers, `status` names the cause, and the node
//! restarts the engine.
//!
//! The engine is a script that answers as vLLM or SGLang does, and has faults on request.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{GenerateRequest, ModelSpec, Sampling};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster, is_alive};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::http;
use helixflow_tests::nvml_stub::nvml_stub;
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::stream::Answer;
use helixflow_tests::stream_hold::HeldStreams;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

const TOKENS: u32 = 200;
/// The longest answer: with a wedged engine, which is tried out before it is given up.
const ANSWER_LIMIT: Duration = Duration::from_secs(120);

fn start() -> Result<Fleet> {
    start_with("vllm", &[])
}

fn start_with(imitated: &str, variables: &[(&str, &str)]) -> Result<Fleet> {
    start_sized("1", "2", imitated, variables)
}

fn start_sized(coordinators: &str, nodes: &str, imitated: &str, variables: &[(&str, &str)]) -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    setup.set_engines(&[json!({
        "name": "stand-in",
        "dialect": "completions",
        "command": setup.stand_in("stand_in_engine.py", &["{sequences}", imitated])?,
        "models": [TINY_MODEL],
        "start_limit_s": 5,
        "stall_limit_s": 20,
    })])?;

    // These tests compare whole answers.
    setup.order("deterministic", "")?;

    setup.start_with_variables(
        &["--coordinators", coordinators, "--nodes", nodes, "--allow-faults"],
        variables,
    )
}

/// Reads one answer, the same each time.
async fn read_answer(fleet: &Fleet) -> Result<Answer> {
    let client = connect(fleet)?;
    Ok(timeout(ANSWER_LIMIT, Answer::read(&client, usual_request(), |_, _| ())).await??.0)
}

fn connect(fleet: &Fleet) -> Result<Client> {
    Ok(Client::new(&Env::real(), &fleet.cluster.endpoints()?, ClientOptions::default())?)
}

fn usual_request() -> GenerateRequest {
    let sampling = Sampling { temperature: Some(1.0), max_tokens: Some(TOKENS), ..Default::default() };

    GenerateRequest {
        model: TINY_MODEL.to_owned(),
        prompt: Some(Prompt::Text("a".to_owned())),
        sampling: Some(sampling),
        seed: Some(7),
        ..Default::default()
    }
}

/// Sends a completion request with these further fields. Returns the HTTP status and the answer.
fn complete(fleet: &Fleet, mut request: Value) -> Result<(u16, Value)> {
    request["model"] = json!(TINY_MODEL);
    request["prompt"] = request.get("prompt").cloned().unwrap_or_else(|| json!("a"));

    fleet.post("/v1/completions", &request)
}

/// Returns what the nodes say about their replicas.
fn details(fleet: &Fleet) -> String {
    let status = fleet.cluster.status().unwrap_or_default();
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.map(|node| node["replicas"][0]["detail"].to_string()).collect()
}

fn is_complete(fleet: &Fleet) -> bool {
    let ready =
        |node: &serde_json::Value| node["health"] == "live" && node["replicas"][0]["phase"] == "ready";
    let status = fleet.cluster.status();
    status.is_ok_and(|status| status["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(ready)))
}

/// Waits for a text in the replicas' details, then for both replicas.
#[expect(clippy::print_stderr, reason = "the time is told, not asserted")]
fn recover(fleet: &Fleet, reason: &str) -> Result<()> {
    let what = format!("the reason {reason:?}");
    let began = Instant::now();
    fleet.cluster.wait_for(&what, |_| details(fleet).contains(reason))?;
    fleet.cluster.wait_for("both replicas", |_| is_complete(fleet))?;
    eprintln!("after {reason:?}, the engine served again within {:.1?}", began.elapsed());
    Ok(())
}

/// Returns the processes that engines have started beside their group.
fn worker_pids(fleet: &Fleet) -> Vec<u32> {
    fleet.notes("worker-").iter().filter_map(|pid| pid.parse().ok()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_answer_is_whole_whatever_its_engine_does() -> Result<()> {
    let fleet = start()?;
    let expected = read_answer(&fleet).await?;
    assert_eq!(expected.token_count(), TOKENS as usize);

    // None of these is the client's fault, or a reason to start the engine anew.
    for fault in ["too-many-requests", "unavailable", "error", "unauthorized", "not-found"] {
        let order = fleet.order(fault, "")?;
        assert_eq!(read_answer(&fleet).await?, expected, "{fault}");
        ensure!(!order.exists(), "no engine had the fault {fault}");
    }

    let held = HeldStreams::after(&fleet.cluster, 10)?;
    let mut stopped = None;
    let (answer, _) = Answer::read(&connect(&fleet)?, usual_request(), |_, _| {
        stopped
            .get_or_insert_with(|| fleet.cluster.terminate("node-1").and(fleet.cluster.terminate("node-2")));
        held.release();
    })
    .await?;
    stopped.context("no node was stopped")??;
    assert_eq!(answer, expected, "both nodes were stopped, and drained");
    fleet.cluster.wait_for("both replicas", |_| is_complete(&fleet))?;

    fleet.order("die-while-loading", "")?;
    fleet.order("exit", "")?;
    assert_eq!(read_answer(&fleet).await?, expected, "an engine ended");
    recover(&fleet, "CUDA out of memory")?;

    fleet.order("never-ready", "")?;
    fleet.order("exit", "")?;
    assert_eq!(read_answer(&fleet).await?, expected, "an engine ended again");
    recover(&fleet, "generated no token within 5s")?;

    let began = Instant::now();
    fleet.order("wedge", "")?;
    assert_eq!(read_answer(&fleet).await?, expected, "an engine is wedged and calls itself healthy");
    eprintln!("the answer of the wedged engine was complete after {:.0?}", began.elapsed());
    fleet.cluster.wait_for("both replicas", |_| is_complete(&fleet))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_crashes_engines_takes_neither_the_model_nor_other_streams() -> Result<()> {
    let fleet = start_sized("3", "3", "vllm", &[])?;
    // No engine returns in time to help, as with a large model.
    fleet.order("start-s", "600")?;

    let complete = |coordinator: usize, prompt: String| {
        let address = fleet
            .cluster
            .process(&format!("coordinator-{}", 1 + coordinator % 3))?
            .api
            .context("an HTTP interface")?;

        let request =
            json!({ "model": TINY_MODEL, "prompt": prompt, "max_tokens": 100, "stream": prompt != "fatal" });
        http::post_json(&address, "/v1/completions", &request.to_string())
    };

    let is_over = AtomicBool::new(false);
    let load = |user: usize| {
        let turns = (0..).take_while(|_| !is_over.load(Relaxed));
        turns.map(|turn| complete(user, format!("{user} {turn}"))).collect::<Result<Vec<_>>>()
    };
    let (refusals, answers) = std::thread::scope(|scope| {
        let users = [0, 1, 2, 3, 4, 5].map(|user| scope.spawn(move || load(user)));
        let send = |turn| complete(turn, "fatal".to_owned());
        let refusals =
            complete(0, "first".to_owned()).and_then(|_| (0..10).map(send).collect::<Result<Vec<_>>>());
        let after = complete(0, "last".to_owned());
        is_over.store(true, Relaxed);

        let answers = users
            .into_iter()
            .map(|user| user.join().expect("no panic"))
            .chain([after.map(|answer| vec![answer])]);
        Ok::<_, anyhow::Error>((refusals?, answers.collect::<Result<Vec<_>>>()?.concat()))
    })?;

    let failed: Vec<_> =
        answers.iter().filter(|(status, text)| *status != 200 || !text.contains("\"length\"")).collect();
    let crashes = fleet.notes("crashed-").len();
    eprintln!("{crashes} crashes; {} of {} other streams failed", failed.len(), answers.len());

    assert!(
        refusals.iter().all(|(status, text)| *status == 400 && text.contains("REQUEST_CRASHES_ENGINE")),
        "{refusals:?}"
    );
    assert_eq!((crashes, failed), (2, Vec::new()));
    assert!(stdout_of(fleet.cluster.run(&["events"])?)?.contains("RequestBlocked"));

    let blocks = fleet.cluster.json(&["model", "blocks", "--json"])?;
    let id = blocks[0]["id"].as_str().context("a block")?;
    assert!(refusals[0].1.contains(&format!("helixflow model unblock {id}")), "{refusals:?}");
    check_refusal(&fleet.cluster.run(&["model", "unblock", "mistyped"])?, 1, &["helixflow model blocks"])?;

    // The coordinator that has blocked the request admits it again too.
    stdout_of(fleet.cluster.run(&["model", "unblock", id])?)?;
    fleet.cluster.wait_for("the third crash", |_| {
        complete(0, "fatal".to_owned()).is_ok() && fleet.count_notes("crashed-") == 3
    })?;

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_stay_within_what_vllm_and_sglang_accept() -> Result<()> {
    for (imitated, limited) in [("vllm", "temperature"), ("sglang", "repetition_penalty")] {
        let fleet = start_with(imitated, &[])?;
        // More tokens than the KV cache of the stand-in for SGLang holds.
        let (status, answer) =
            complete(&fleet, json!({ "max_tokens": 70, "ignore_eos": true, "logprobs": 3 }))?;
        assert_eq!(status, 200, "{imitated}: {answer}");
        let alternatives = answer["choices"][0]["logprobs"]["top_logprobs"][0].as_object();
        assert_eq!(alternatives.map(serde_json::Map::len), Some(3), "{imitated}: {answer}");

        // Its longest prompt has 64 tokens.
        for length in [64, 65] {
            let (_, answer) = complete(&fleet, json!({ "prompt": vec![7; length] }))?;
            let expected = (imitated == "sglang" && length > 64).then_some("PROMPT_TOO_LONG");
            assert_eq!(answer["error"]["code"].as_str(), expected, "{answer}");
        }
        let (_, answer) = complete(&fleet, json!({ "temperature": 0.5, "logprobs": 1 }))?;
        assert_eq!(answer["choices"][0]["logprobs"]["token_logprobs"][0], -1.0, "{answer}");

        let sampling = json!({
            "presence_penalty": 1.5, "frequency_penalty": -0.5, "logit_bias": { "7": 2.0 }, "stop_token_ids": [9], "ignore_eos": true,
        });
        assert_eq!(complete(&fleet, sampling.clone())?.0, 200);
        let received = fleet.read_note("last-request")?;
        assert!(
            sampling.as_object().into_iter().flatten().all(|(key, value)| received[key] == *value),
            "{received}"
        );

        let (_, answer) = complete(&fleet, json!({ "echo": true, "logprobs": 2, "max_tokens": 1 }))?;
        let scores =
            answer["choices"][0]["logprobs"]["token_logprobs"].as_array().context("log-probabilities")?;
        assert_eq!(answer["usage"]["total_tokens"], scores.len());
        assert!(scores[0].is_null() && scores[1..].iter().all(|score| *score == -1.0), "{answer}");

        let (status, answer) = complete(&fleet, json!({ limited: 3 }))?;
        assert_eq!((status, answer["error"]["param"].as_str()), (400, Some(limited)), "{answer}");
    }

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_tenant_has_its_own_cache_salt() -> Result<()> {
    let fleet = start()?;
    let mut salts = Vec::new();

    // The length tells the requests apart at the engine. Each request has its own API key.
    for (tenant, length) in [("acme", 11), ("globex", 12), ("acme", 13)] {
        let key = stdout_of(fleet.cluster.run(&["key", "create", tenant])?)?;
        let sampling = Some(Sampling { max_tokens: Some(length), ..Default::default() });
        let client = connect(&fleet)?.with_key(key.trim())?;
        Answer::read(&client, GenerateRequest { sampling, ..usual_request() }, |_, _| ()).await?;
        salts.push(fleet.notes(&format!("salt-{length}-")));
    }

    assert!(salts.iter().all(|salts| salts.len() == 1 && salts[0].len() == 32), "{salts:?}");
    assert!(salts[0] == salts[2] && salts[0] != salts[1], "{salts:?}");

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_engine_gets_its_own_random_key_in_place_of_an_inherited_one() -> Result<()> {
    let fleet = start_with("vllm", &[("VLLM_API_KEY", "inherited")])?;
    read_answer(&fleet).await?;
    let keys = fleet.notes("key-");
    let is_generated = |key: &String| key.strip_prefix("hfe_").is_some_and(|digits| digits.len() == 64);
    assert!(keys.len() >= 2 && keys.iter().all(is_generated), "{keys:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_with_a_small_state_cache_is_started_with_fewer_sequences() -> Result<()> {
    let fleet = start()?;
    fleet.order("small-state-cache", "")?;
    fleet.order("exit", "")?;
    read_answer(&fleet).await?;

    let has_restarted = |_: &TestCluster| fleet.folder().join("sequences-3").exists();
    fleet.cluster.wait_for("an engine with three sequences", has_restarted)?;
    fleet.cluster.wait_for("both replicas", |_| is_complete(&fleet))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_process_of_an_engine_outlives_it_or_its_cluster() -> Result<()> {
    let fleet = start()?;
    let expected = read_answer(&fleet).await?;
    let before = worker_pids(&fleet);
    assert!(before.iter().all(|pid| is_alive(*pid)) && before.len() == 2, "{before:?}");

    fleet.order("port-taken", "")?;
    let node = fleet.cluster.kill_with_engines("node-1")?;
    let is_replaced = |cluster: &TestCluster| cluster.process("node-1").is_ok_and(|new| new.pid != node.pid);
    fleet.cluster.wait_for("the node's restart", is_replaced)?;
    recover(&fleet, "Address already in use")?;
    assert_eq!(read_answer(&fleet).await?, expected);

    let left = |_: &TestCluster| before.iter().filter(|pid| is_alive(**pid)).count() == 1;
    fleet.cluster.wait_for("the end of the old engine's worker", left)?;

    let all = worker_pids(&fleet);
    drop(fleet.cluster);
    let began = Instant::now();
    while all.iter().any(|pid| is_alive(*pid)) {
        ensure!(began.elapsed() < ANSWER_LIMIT, "an engine's worker outlives the cluster");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_an_engine_offers_the_memory_of_its_gpus() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let script = folder.path().join("nvml.json");
    let gpu = |uuid| serde_json::json!({ "uuid": uuid, "total": 1_u64 << 42 });
    std::fs::write(&script, serde_json::json!({ "gpus": [gpu("GPU-0"), gpu("GPU-1")] }).to_string())?;

    let [library, script] = [nvml_stub()?, script].map(|path| path.to_string_lossy().into_owned());
    let fleet =
        start_with("vllm", &[("HELIXFLOW_NVML_LIBRARY", &library), ("HELIXFLOW_NVML_STUB", &script)])?;
    let client = connect(&fleet)?;
    let small = client.status().await?.models.pop().and_then(|placed| placed.model).context("a model")?;

    // More than one GPU has, and more than any test machine.
    client.add_model(ModelSpec { id: "large".to_owned(), memory_bytes: 7 << 40, ..small }).await?;

    let is_placed = |cluster: &TestCluster| {
        let status = cluster.status().unwrap_or_default();
        let mut models = status["models"].as_array().into_iter().flatten();
        models.any(|model| model["id"] == "large" && !model["replicas"][1].is_null())
    };
    fleet.cluster.wait_for("both replicas of the large model", is_placed)
}

/// Each engine has one long answer under way, so only their speeds differ.
#[tokio::test(flavor = "multi_thread")]
async fn requests_prefer_the_engine_that_is_measured_to_be_faster() -> Result<()> {
    let fleet = start()?;
    let of_length = |tokens| GenerateRequest {
        sampling: Some(Sampling { max_tokens: Some(tokens), ..Default::default() }),
        ..usual_request()
    };
    fleet.order("slow", "")?;

    let mut replicas = Vec::new();
    let mut streams = tokio::task::JoinSet::new();
    for measured_after in [80, 400] {
        let client = connect(&fleet)?;
        let request = of_length(8000);
        let (progress, mut seen) = tokio::sync::watch::channel((0, 0));
        let tell = move |answer: &Answer, replica| {
            progress.send_modify(|latest| *latest = (answer.token_count(), replica));
        };
        streams.spawn(async move { Answer::read(&client, request, tell).await });
        replicas.push(seen.wait_for(|(tokens, _)| *tokens >= measured_after).await?.1);
    }

    assert_ne!(replicas[0], replicas[1]);

    let client = connect(&fleet)?;
    let mut at_the_faster = 0;
    for _ in 0..40 {
        let mut picked = 0;
        Answer::read(&client, of_length(1), |_, replica| picked = replica).await?;
        at_the_faster += usize::from(picked == replicas[1]);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    assert!(at_the_faster >= 30, "{at_the_faster} of 40");
    Ok(())
}
