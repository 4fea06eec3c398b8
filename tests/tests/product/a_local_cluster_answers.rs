//! `helixflow up` starts a cluster that generates real text through any coordinator.

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::disk::RealDisk;
use helixflow_env::{Disk, Env};
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{GenerateRequest, Sampling};
use helixflow_tests::cluster::is_alive;
use helixflow_tests::http;
use helixflow_tests::program::{check_refusal, run, run_with, stderr_of, stdout_of};
use helixflow_tests::shared_cluster::SharedCluster;
use serde_json::{Value, json};

const MODEL: &str = "smollm2-135m-instruct";

static CLUSTER: SharedCluster = SharedCluster::new("default", &[]);

#[test]
fn generate_prints_fluent_text() -> Result<()> {
    let text =
        stdout_of(CLUSTER.get()?.run(&["generate", "The capital of France is", "--max-tokens", "24"])?)?;
    assert!(text.contains("Paris"), "{text}");
    assert!(text.split_whitespace().count() > 8 && text.ends_with('\n'), "{text}");
    Ok(())
}

#[tokio::test]
async fn tokens_are_streamed_with_their_positions() -> Result<()> {
    let client = Client::new(&Env::real(), &CLUSTER.get()?.endpoints()?, ClientOptions::default())?;
    let sampling = Sampling { max_tokens: Some(12), ignore_eos: true, ..Default::default() };
    let request = GenerateRequest {
        model: MODEL.to_owned(),
        prompt: Some(Prompt::Text("Once upon a time".to_owned())),
        sampling: Some(sampling),
        ..Default::default()
    };

    let mut stream = client.generate(request).await?;
    let Some(Event::Start(start)) = stream.next().await? else { panic!("the first event is not the start") };
    assert_eq!((start.model.as_str(), start.model_version.as_str()), (MODEL, "1"));
    assert!(!start.stream_id.is_empty() && !start.request_id.is_empty() && start.prompt_hash.len() == 32);

    let mut tokens = 0;
    let mut bytes = 0;
    let mut chunks = 0;
    while let Some(event) = stream.next().await? {
        let Event::Chunk(chunk) = event else { continue };
        assert_eq!((chunk.index, chunk.text_offset), (tokens, bytes));
        tokens += u32::try_from(chunk.token_ids.len())?;
        bytes += chunk.text.len() as u64;
        chunks += 1;
    }

    assert_eq!(tokens, 12);
    assert!(chunks > 6, "{tokens} tokens came in {chunks} messages");

    Ok(())
}

fn generated(endpoint: &str, seed: &str) -> Result<Value> {
    let arguments =
        ["generate", "My favourite animal is", "--json", "--max-tokens", "16", "--temperature", "0.9"];
    let target = ["--seed", seed, "--endpoint", endpoint, "--model", MODEL];
    Ok(serde_json::from_str(&stdout_of(run(&[&arguments[..], &target].concat())?)?)?)
}

#[test]
fn a_request_can_be_explained_at_any_coordinator() -> Result<()> {
    let endpoints = CLUSTER.get()?.endpoints()?;
    let answer = generated(&endpoints[0], "1")?;
    let id = answer["request_id"].as_str().context("the id of the request")?;
    for endpoint in &endpoints {
        let steps = stdout_of(run(&["explain", id, "--endpoint", endpoint])?)?;
        assert!(steps.contains(" is picked, version 1; expected times: replica-"), "{steps}");
        assert!(steps.contains("the answer is complete after ") && !steps.contains("animal"), "{steps}");
    }

    check_refusal(
        &run(&["explain", "r-0", "--endpoint", &endpoints[0]])?,
        1,
        &["no coordinator remembers r-0"],
    )
}

#[test]
fn the_same_seed_gives_the_same_tokens_through_every_coordinator() -> Result<()> {
    let endpoints = CLUSTER.get()?.endpoints()?;
    ensure!(endpoints.len() == 3, "three coordinators answer: {endpoints:?}");

    let answers = endpoints.iter().map(|endpoint| generated(endpoint, "7")).collect::<Result<Vec<_>>>()?;
    let first = &answers[0];
    for answer in &answers {
        assert_eq!(answer["choices"], first["choices"]);
        assert_eq!(
            (&answer["seed"], &answer["model"], &answer["version"]),
            (&json!(7), &json!(MODEL), &json!("1"))
        );

        let tokens = answer["choices"][0]["tokens"].as_array().map_or(0, Vec::len);
        let reason = if tokens == 16 { "length" } else { "end_of_sequence" };
        assert_eq!(answer["choices"][0]["finish_reason"], reason, "after {tokens} tokens");
        assert_eq!(answer["usage"]["generated_tokens"], tokens);
        assert!(answer["usage"]["prompt_tokens"].as_u64() > Some(0) && answer["replica"].as_u64() > Some(0));
    }

    let other = generated(&endpoints[0], "8")?;
    assert_ne!(
        other["choices"][0]["tokens"], first["choices"][0]["tokens"],
        "another seed gives other tokens"
    );

    Ok(())
}

#[test]
fn chat_answers_one_question_and_generate_says_that_it_does_not() -> Result<()> {
    let cluster = CLUSTER.get()?;
    let question = "What color is the sky?";
    let text = stdout_of(cluster.run(&["chat", question, "--max-tokens", "24"])?)?;
    assert!(text.contains("blue"), "{text}");

    let piped =
        cluster.run_with_input(&["chat", "-", "--json", "--max-tokens", "24"], &format!("{question}\n"))?;
    let answer: Value = serde_json::from_str(&stdout_of(piped)?)?;
    assert!(
        answer["choices"][0]["text"].as_str().is_some_and(|piped| piped.trim() == text.trim()),
        "{answer}"
    );

    // The model ends the text right after a question.
    let continued = cluster.run(&["generate", "What is the capital of France?"])?;
    assert!(stderr_of(&continued).contains("helixflow chat"), "{continued:?}");
    assert_eq!(stdout_of(continued)?.trim(), "");

    Ok(())
}

#[test]
fn the_environment_or_a_file_names_the_cluster_for_commands_without_options() -> Result<()> {
    let endpoints = CLUSTER.get()?.endpoints()?.join(",");
    let folder = tempfile::tempdir()?;
    let text =
        |path: &std::path::Path| path.to_str().context("the temporary path is not UTF-8").map(str::to_owned);
    let config = folder.path().join("helixflow/config.toml");
    RealDisk.create_dir_all(&folder.path().join("helixflow"))?;
    RealDisk.write_durably(&config, format!("endpoint = {endpoints:?}\r\n").as_bytes())?;

    let home = text(folder.path())?;
    for variable in [("HELIXFLOW_ENDPOINT", endpoints.as_str()), ("XDG_CONFIG_HOME", home.as_str())] {
        stdout_of(run_with(&["status"], "", &[variable])?).with_context(|| variable.0)?;
        // An option has the last word.
        let elsewhere = run_with(&["status", "--data-dir", &home], "", &[variable])?;
        check_refusal(&elsewhere, 1, &["no local cluster runs"])?;
    }

    RealDisk.write_durably(&config, b"endpoint = \"http://host:1\"")?;
    let refused = run_with(&["status"], "", &[("XDG_CONFIG_HOME", home.as_str())])?;
    check_refusal(&refused, 1, &[&text(&config)?, "remove the scheme"])
}

#[test]
fn chat_answers_each_line_of_a_pipe() -> Result<()> {
    let questions = "What color is the sky?\n\nWhat did I ask you about?\n";
    let text = stdout_of(CLUSTER.get()?.run_with_input(&["chat", "--max-tokens", "24"], questions)?)?;
    let answers: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
    assert!(answers.len() >= 2 && answers[0].contains("blue"), "{text}");
    Ok(())
}

#[test]
fn a_prompt_may_come_through_a_pipe() -> Result<()> {
    let text = stdout_of(
        CLUSTER.get()?.run_with_input(&["generate", "--max-tokens", "8"], "The capital of France is")?,
    )?;
    assert!(text.contains("Paris"), "{text}");
    Ok(())
}

#[test]
fn status_lists_all_processes_and_the_kind_of_their_gpus() -> Result<()> {
    let status = CLUSTER.get()?.status()?;
    let list = |key: &str| status[key].as_array().cloned().with_context(|| format!("{key}: {status}"));
    let coordinators = list("coordinators")?;
    let nodes = list("nodes")?;
    let models = list("models")?;
    assert_eq!((coordinators.len(), nodes.len(), models.len()), (3, 3, 1));
    assert_eq!(coordinators.iter().filter(|c| c["role"] == "leader").count(), 1);
    assert!(status["leader"].as_u64() > Some(0));

    for node in &nodes {
        assert_eq!(node["health"], "live");
        let gpu = &node["boards"][0];
        assert_eq!(gpu["kind"], if has_gpu() { "nvidia" } else { "simulated" }, "{node}");
        let replica = &node["replicas"][0];
        assert_eq!((&replica["model"], &replica["phase"]), (&json!(MODEL), &json!("ready")), "{node}");
    }

    assert_eq!(models[0]["replicas"].as_array().map(Vec::len), Some(3));

    let reasons = models[0]["replicas"].as_array().into_iter().flatten().map(|replica| &replica["reason"]);
    assert!(
        reasons.into_iter().all(|reason| reason.as_str().is_some_and(|text| !text.is_empty())),
        "{models:?}"
    );
    assert_eq!((&status["violations"], &status["shortfalls"]), (&json!([]), &json!([])));

    Ok(())
}

/// Returns whether NVIDIA's driver is loaded: it lists its GPUs in this directory.
fn has_gpu() -> bool {
    std::path::Path::new("/proc/driver/nvidia/gpus").exists()
}

#[test]
fn the_tables_of_status_name_every_process() -> Result<()> {
    let text = stdout_of(CLUSTER.get()?.run(&["status"])?)?;
    for process in CLUSTER.get()?.record()?.processes {
        assert!(text.contains(&process.id), "{} is missing:\n{text}", process.id);
    }
    assert!(text.contains(MODEL) && text.contains(" 3/3 "), "{text}");
    Ok(())
}

#[test]
fn the_record_of_the_cluster_names_processes_that_run() -> Result<()> {
    let record = CLUSTER.get()?.record()?;
    let ids: Vec<&str> = record.processes.iter().map(|process| process.id.as_str()).collect();
    assert_eq!(ids, ["coordinator-1", "coordinator-2", "coordinator-3", "node-1", "node-2", "node-3"]);

    for process in &record.processes {
        assert_eq!(process.id.split_once('-').map(|(role, _)| role), Some(process.role.as_str()));
        assert_eq!(process.region, "local");
        assert!(is_alive(process.pid), "{} runs", process.id);
    }

    assert_eq!(CLUSTER.get()?.status()?["cluster"], json!(record.cluster));
    Ok(())
}

#[test]
fn node_inspect_shows_every_actor_and_its_activity() -> Result<()> {
    let cluster = CLUSTER.get()?;
    let inspected = cluster.json(&["node", "inspect", "--json"])?;
    let nodes = inspected["nodes"].as_array().context("a list of nodes")?;
    assert_eq!(nodes.iter().map(|node| &node["name"]).collect::<Vec<_>>(), ["node-1", "node-2", "node-3"]);

    for node in nodes {
        let children = node["actors"]["children"].as_array().context("a list of actors")?;
        for kind in ["board", "telemetry", "link", "membership", "shard"] {
            let mut actors = children.iter().filter(|actor| actor["kind"] == kind).peekable();
            assert!(actors.peek().is_some(), "no {kind}: {node}");
            assert!(
                actors.all(|actor| actor["state"] == "running" && actor["doing"] != ""),
                "{kind}: {node}"
            );
        }
    }

    let table = stdout_of(cluster.run(&["node", "inspect"])?)?;
    assert!(table.contains("├─ board") && table.contains("└─ shard"), "{table}");

    Ok(())
}

#[test]
fn every_process_serves_probes_and_metrics() -> Result<()> {
    for process in CLUSTER.get()?.record()?.processes {
        let address = process.http.with_context(|| format!("{} has an HTTP port", process.id))?;
        assert_eq!(http::get(&address, "/healthz")?, (200, "ok\n".to_owned()), "{}", process.id);
        assert_eq!(http::get(&address, "/readyz")?, (200, "ok\n".to_owned()), "{}", process.id);

        let (code, metrics) = http::get(&address, "/metrics")?;
        assert_eq!(code, 200);

        let prefix = if process.role == "coordinator" { "helixflow_raft_term" } else { "helixflow_" };
        assert!(metrics.lines().any(|line| line.starts_with(prefix)), "{}:\n{metrics}", process.id);
        assert_eq!(http::get(&address, "/nowhere")?.0, 404);
    }

    Ok(())
}

#[test]
fn a_benchmark_counts_every_request_and_finds_what_has_become_worse() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [before, after] =
        ["before.json", "after.json"].map(|name| dir.path().join(name).to_string_lossy().into_owned());
    let load = ["--rate", "5", "--duration", "4", "--warm-up", "0", "--prompt-words", "5", "--tokens", "4"];
    let saved = ["bench", "--json", "--output", &before];
    let mut report: Value =
        serde_json::from_str(&stdout_of(CLUSTER.get()?.run(&[&saved[..], &load].concat())?)?)?;
    let requests = report["requests"].as_u64().context("a number of requests")?;
    assert!(requests > 5 && report["failed"] == json!({}), "{report}");
    assert_eq!(report["answer_tokens"], requests * 4);
    assert!(report["figures"]["energy_per_token"]["value"].as_f64() > Some(0.0), "{report}");
    // Other tests may keep the cluster busy.
    report["figures"]["tokens"] = json!({ "value": 20, "low": 15, "high": 25 });
    RealDisk.write_durably(before.as_ref(), report.to_string().as_bytes())?;
    let same = stdout_of(run(&["bench", "compare", &before, &before])?)?;
    assert!(same.contains("tokens per second") && !same.contains("worse"), "{same}");

    report["figures"]["tokens"] = json!({ "value": 0.1, "low": 0.1, "high": 0.1 });
    report["figures"]["first_token_p50"] = json!({ "value": 99_000, "low": 98_000, "high": null });
    RealDisk.write_durably(after.as_ref(), report.to_string().as_bytes())?;
    let worse = run(&["bench", "compare", &before, &after])?;
    assert_eq!(worse.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&worse.stdout).matches("worse").count(), 2, "{worse:?}");
    check_refusal(&run(&["bench", "compare", &before, "Cargo.toml"])?, 1, &["Cargo.toml", "--output"])?;
    check_refusal(&CLUSTER.get()?.run(&["bench", "--rate", "0.1"])?, 1, &["--duration"])?;
    check_refusal(&CLUSTER.get()?.run(&["bench", "--output", "no/folder.json"])?, 1, &["no/folder.json"])?;
    check_refusal(&CLUSTER.get()?.run(&["bench", "--model", "none"])?, 1, &["not served"])
}
