//! When an attached engine fails in any way, clients still get complete answers, `status` names the cause, and the node
//! restarts the engine.
//!
//! The engine is a script that answers as vLLM or SGLang does, and has faults on request.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_gguf_reference::byte_model;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{GenerateRequest, ModelSpec, Sampling};
use helixflow_tests::cluster::{TestCluster, is_alive, new_data_dir};
use helixflow_tests::nvml_stub::nvml_stub;
use helixflow_tests::program::stdout_of;
use helixflow_tests::stream::Answer;
use helixflow_tests::stream_hold::HeldStreams;
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{Instant, timeout};

const TOKENS: u32 = 200;
/// The longest answer: with a wedged engine, which is tried out before it is given up.
const ANSWER_LIMIT: Duration = Duration::from_secs(120);

/// Nodes with the stand-in, and the folder that its faults are ordered in.
struct Fleet {
    cluster: TestCluster,
    faults: TempDir,
    model: String,
}

impl Fleet {
    async fn start() -> Result<Self> {
        Self::start_with("vllm", &[]).await
    }

    async fn start_with(imitated: &str, variables: &[(&str, &str)]) -> Result<Self> {
        Self::of_size("1", "2", imitated, variables).await
    }

    async fn of_size(
        coordinators: &str,
        nodes: &str,
        imitated: &str,
        variables: &[(&str, &str)],
    ) -> Result<Self> {
        let data_dir = new_data_dir()?;
        let faults = tempfile::tempdir()?;
        let model = data_dir.path().join("bytes.gguf");
        std::fs::write(&model, byte_model::gguf_file())?;
        let engine = data_dir.path().join("engine.toml");

        // These tests compare whole answers.
        std::fs::write(faults.path().join("deterministic"), "")?;
        std::fs::write(&engine, configuration(faults.path(), imitated)?)?;

        let [model, engine] = [&model, &engine].map(|path| path.to_string_lossy().into_owned());
        let options =
            ["--coordinators", coordinators, "--nodes", nodes, "--model", &model, "--engine", &engine];
        let cluster = TestCluster::start_in(data_dir, &options, variables)?;
        let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
        let model = client.status().await?.models.pop().and_then(|placed| placed.model).context("a model")?;
        Ok(Self { cluster, faults, model: model.id })
    }

    /// Reads one answer, the same each time.
    async fn read(&self) -> Result<Answer> {
        let client = self.client()?;
        Ok(timeout(ANSWER_LIMIT, Answer::read(&client, self.request(), |_, _| ())).await??.0)
    }

    fn client(&self) -> Result<Client> {
        Ok(Client::new(&Env::real(), &self.cluster.endpoints()?, ClientOptions::default())?)
    }

    fn request(&self) -> GenerateRequest {
        let sampling = Sampling { temperature: Some(1.0), max_tokens: Some(TOKENS), ..Default::default() };
        GenerateRequest {
            model: self.model.clone(),
            prompt: Some(Prompt::Text("a".to_owned())),
            sampling: Some(sampling),
            seed: Some(7),
            ..Default::default()
        }
    }

    /// Sends a completion request with these further fields. Returns the HTTP status and the answer.
    fn complete(&self, mut request: Value) -> Result<(u16, Value)> {
        let address = self.cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
        request["model"] = json!(self.model);
        request["prompt"] = request.get("prompt").cloned().unwrap_or_else(|| json!("a"));
        let (status, answer) = http::post_json(&address, "/v1/completions", &request.to_string())?;
        Ok((status, serde_json::from_str(&answer)?))
    }

    fn order(&self, fault: &str) -> Result<PathBuf> {
        let file = self.faults.path().join(fault);
        std::fs::write(&file, "")?;
        Ok(file)
    }

    /// Returns what the nodes say about their replicas.
    fn details(&self) -> String {
        let status = self.cluster.status().unwrap_or_default();
        let nodes = status["nodes"].as_array().into_iter().flatten();
        nodes.map(|node| node["replicas"][0]["detail"].to_string()).collect()
    }

    fn is_complete(&self) -> bool {
        let ready =
            |node: &serde_json::Value| node["health"] == "live" && node["replicas"][0]["phase"] == "ready";
        let status = self.cluster.status();
        status.is_ok_and(|status| status["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(ready)))
    }

    /// Waits for a text in the replicas' details, then for both replicas.
    #[expect(clippy::print_stderr, reason = "the time is told, not asserted")]
    fn recover(&self, reason: &str) -> Result<()> {
        let what = format!("the reason {reason:?}");
        let began = Instant::now();
        self.cluster.wait_for(&what, |_| self.details().contains(reason))?;
        self.cluster.wait_for("both replicas", |_| self.is_complete())?;
        eprintln!("after {reason:?}, the engine served again within {:.1?}", began.elapsed());
        Ok(())
    }

    /// Returns the processes that engines have started beside their group.
    fn workers(&self) -> Result<Vec<u32>> {
        Ok(self.noted("worker-")?.iter().filter_map(|pid| pid.parse().ok()).collect())
    }

    /// Returns what engines have noted in the names of files with this prefix.
    fn noted(&self, prefix: &str) -> Result<Vec<String>> {
        let names = std::fs::read_dir(self.faults.path())?.map(|entry| Ok(entry?.file_name()));
        let names: Vec<_> = names.collect::<Result<_>>()?;
        let note = |name: &std::ffi::OsString| Some(name.to_str()?.strip_prefix(prefix)?.to_owned());
        Ok(names.iter().filter_map(note).collect())
    }
}

fn configuration(faults: &Path, imitated: &str) -> Result<String> {
    let program = [python()?, workspace_root().join("tests/scripts/stand_in_engine.py")];
    let program = program.map(|path| path.to_string_lossy().into_owned());
    let faults = faults.to_string_lossy();
    let arguments = ["{port}", &*faults, "{sequences}", imitated].map(str::to_owned);
    let command = [&program[..], &arguments[..]].concat();
    let engine = serde_json::json!({
        "name": "stand-in",
        "dialect": "completions",
        "command": command,
        "models": ["bytes"],
        "start_limit_s": 5,
        "stall_limit_s": 20,
    });
    Ok(toml::to_string(&serde_json::json!({ "engines": [engine] }))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_answer_is_whole_whatever_its_engine_does() -> Result<()> {
    let fleet = Fleet::start().await?;
    let expected = fleet.read().await?;
    assert_eq!(expected.token_count(), TOKENS as usize);

    // None of these is the client's fault, or a reason to start the engine anew.
    for fault in ["too-many-requests", "unavailable", "error", "unauthorized", "not-found"] {
        let order = fleet.order(fault)?;
        assert_eq!(fleet.read().await?, expected, "{fault}");
        ensure!(!order.exists(), "no engine had the fault {fault}");
    }

    let held = HeldStreams::after(&fleet.cluster, 10)?;
    let mut stopped = None;
    let (answer, _) = Answer::read(&fleet.client()?, fleet.request(), |_, _| {
        stopped
            .get_or_insert_with(|| fleet.cluster.terminate("node-1").and(fleet.cluster.terminate("node-2")));
        held.release();
    })
    .await?;
    stopped.context("no node was stopped")??;
    assert_eq!(answer, expected, "both nodes were stopped, and drained");
    fleet.cluster.wait_for("both replicas", |_| fleet.is_complete())?;

    fleet.order("die-while-loading")?;
    fleet.order("exit")?;
    assert_eq!(fleet.read().await?, expected, "an engine ended");
    fleet.recover("CUDA out of memory")?;

    fleet.order("never-ready")?;
    fleet.order("exit")?;
    assert_eq!(fleet.read().await?, expected, "an engine ended again");
    fleet.recover("generated no token within 5s")?;

    let began = Instant::now();
    fleet.order("wedge")?;
    assert_eq!(fleet.read().await?, expected, "an engine is wedged and calls itself healthy");
    eprintln!("the answer of the wedged engine was complete after {:.0?}", began.elapsed());
    fleet.cluster.wait_for("both replicas", |_| fleet.is_complete())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_crashes_engines_takes_neither_the_model_nor_other_streams() -> Result<()> {
    let fleet = Fleet::of_size("3", "3", "vllm", &[]).await?;
    // No engine returns in time to help, as with a large model.
    std::fs::write(fleet.faults.path().join("start-s"), "600")?;

    let complete = |coordinator: usize, prompt: String| {
        let address = fleet
            .cluster
            .process(&format!("coordinator-{}", 1 + coordinator % 3))?
            .api
            .context("an HTTP interface")?;

        let request =
            json!({ "model": fleet.model, "prompt": prompt, "max_tokens": 100, "stream": prompt != "fatal" });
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
    let crashes = fleet.noted("crashed-")?.len();
    eprintln!("{crashes} crashes; {} of {} other streams failed", failed.len(), answers.len());

    assert!(
        refusals.iter().all(|(status, text)| *status == 400 && text.contains("REQUEST_CRASHES_ENGINE")),
        "{refusals:?}"
    );
    assert_eq!((crashes, failed), (2, Vec::new()));
    assert!(stdout_of(fleet.cluster.run(&["events"])?)?.contains("RequestBlocked"));

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_stay_within_what_vllm_and_sglang_accept() -> Result<()> {
    for (imitated, limited) in [("vllm", "temperature"), ("sglang", "repetition_penalty")] {
        let fleet = Fleet::start_with(imitated, &[]).await?;
        // More tokens than the KV cache of the stand-in for SGLang holds.
        let (status, answer) =
            fleet.complete(json!({ "max_tokens": 70, "ignore_eos": true, "logprobs": 3 }))?;
        assert_eq!(status, 200, "{imitated}: {answer}");
        let alternatives = answer["choices"][0]["logprobs"]["top_logprobs"][0].as_object();
        assert_eq!(alternatives.map(serde_json::Map::len), Some(3), "{imitated}: {answer}");

        // Its longest prompt has 64 tokens.
        for length in [64, 65] {
            let (_, answer) = fleet.complete(json!({ "prompt": vec![7; length] }))?;
            let expected = (imitated == "sglang" && length > 64).then_some("PROMPT_TOO_LONG");
            assert_eq!(answer["error"]["code"].as_str(), expected, "{answer}");
        }
        let (_, answer) = fleet.complete(json!({ "temperature": 0.5, "logprobs": 1 }))?;
        assert_eq!(answer["choices"][0]["logprobs"]["token_logprobs"][0], -1.0, "{answer}");

        let sampling = json!({
            "presence_penalty": 1.5, "frequency_penalty": -0.5, "logit_bias": { "7": 2.0 }, "stop_token_ids": [9], "ignore_eos": true,
        });
        assert_eq!(fleet.complete(sampling.clone())?.0, 200);
        let received: Value =
            serde_json::from_slice(&std::fs::read(fleet.faults.path().join("last-request"))?)?;
        assert!(
            sampling.as_object().into_iter().flatten().all(|(key, value)| received[key] == *value),
            "{received}"
        );

        let (_, answer) = fleet.complete(json!({ "echo": true, "logprobs": 2, "max_tokens": 1 }))?;
        let scores =
            answer["choices"][0]["logprobs"]["token_logprobs"].as_array().context("log-probabilities")?;
        assert_eq!(answer["usage"]["total_tokens"], scores.len());
        assert!(scores[0].is_null() && scores[1..].iter().all(|score| *score == -1.0), "{answer}");

        let (status, answer) = fleet.complete(json!({ limited: 3 }))?;
        assert_eq!((status, answer["error"]["param"].as_str()), (400, Some(limited)), "{answer}");
    }

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_tenant_has_its_own_cache_salt() -> Result<()> {
    let fleet = Fleet::start().await?;
    let mut salts = Vec::new();

    // The length tells the requests apart at the engine. Each request has its own API key.
    for (tenant, length) in [("acme", 11), ("globex", 12), ("acme", 13)] {
        let key = stdout_of(fleet.cluster.run(&["key", "create", tenant])?)?;
        let sampling = Some(Sampling { max_tokens: Some(length), ..Default::default() });
        let client = fleet.client()?.with_key(key.trim())?;
        Answer::read(&client, GenerateRequest { sampling, ..fleet.request() }, |_, _| ()).await?;
        salts.push(fleet.noted(&format!("salt-{length}-"))?);
    }

    assert!(salts.iter().all(|salts| salts.len() == 1 && salts[0].len() == 32), "{salts:?}");
    assert!(salts[0] == salts[2] && salts[0] != salts[1], "{salts:?}");

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_engine_gets_its_own_random_key_in_place_of_an_inherited_one() -> Result<()> {
    let fleet = Fleet::start_with("vllm", &[("VLLM_API_KEY", "inherited")]).await?;
    fleet.read().await?;
    let keys = fleet.noted("key-")?;
    let is_generated = |key: &String| key.strip_prefix("hfe_").is_some_and(|digits| digits.len() == 64);
    assert!(keys.len() >= 2 && keys.iter().all(is_generated), "{keys:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_with_a_small_state_cache_is_started_with_fewer_sequences() -> Result<()> {
    let fleet = Fleet::start().await?;
    fleet.order("small-state-cache")?;
    fleet.order("exit")?;
    fleet.read().await?;

    let has_restarted = |_: &TestCluster| fleet.faults.path().join("sequences-3").exists();
    fleet.cluster.wait_for("an engine with three sequences", has_restarted)?;
    fleet.cluster.wait_for("both replicas", |_| fleet.is_complete())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_process_of_an_engine_outlives_it_or_its_node() -> Result<()> {
    let fleet = Fleet::start().await?;
    let expected = fleet.read().await?;
    let before = fleet.workers()?;
    assert!(before.iter().all(|pid| is_alive(*pid)) && before.len() == 2, "{before:?}");

    fleet.order("port-taken")?;
    let node = fleet.cluster.kill("node-1")?;
    let is_replaced = |cluster: &TestCluster| cluster.process("node-1").is_ok_and(|new| new.pid != node.pid);
    fleet.cluster.wait_for("the node's restart", is_replaced)?;
    fleet.recover("Address already in use")?;
    assert_eq!(fleet.read().await?, expected);

    let left = |_: &TestCluster| before.iter().filter(|pid| is_alive(**pid)).count() == 1;
    fleet.cluster.wait_for("the end of the old engine's worker", left)?;

    let all = fleet.workers()?;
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
        Fleet::start_with("vllm", &[("HELIXFLOW_NVML_LIBRARY", &library), ("HELIXFLOW_NVML_STUB", &script)])
            .await?;
    let client = fleet.client()?;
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
    let fleet = Fleet::start().await?;
    let of_length = |tokens| GenerateRequest {
        sampling: Some(Sampling { max_tokens: Some(tokens), ..Default::default() }),
        ..fleet.request()
    };
    fleet.order("slow")?;

    let mut replicas = Vec::new();
    let mut streams = tokio::task::JoinSet::new();
    for measured_after in [80, 400] {
        let client = fleet.client()?;
        let request = of_length(8000);
        let (progress, mut seen) = tokio::sync::watch::channel((0, 0));
        let tell = move |answer: &Answer, replica| {
            progress.send_modify(|latest| *latest = (answer.token_count(), replica));
        };
        streams.spawn(async move { Answer::read(&client, request, tell).await });
        replicas.push(seen.wait_for(|(tokens, _)| *tokens >= measured_after).await?.1);
    }

    assert_ne!(replicas[0], replicas[1]);

    let client = fleet.client()?;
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
