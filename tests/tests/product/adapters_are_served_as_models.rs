//! LoRA adapters are checked when they are added, loaded on demand, and never mixed up.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TIMEOUT, TestCluster, new_data_dir, write_tiny_model};
use helixflow_tests::program::{stderr_of, stdout_of};
use helixflow_tests::stand_in_hub::StandInHub;
use helixflow_tests::tiny_repository::tiny_adapter;
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;

const ADAPTERS: u32 = 100;

struct Fleet {
    cluster: TestCluster,
    folder: TempDir,
    hub: StandInHub,
    model: String,
}

impl Fleet {
    fn start(nodes: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let python = python()?;
        let hub = StandInHub::start()?;
        let script = workspace_root().join("tests/scripts/stand_in_engine.py");
        let engines = ["vllm", "sglang", "llama-server"].map(|name| {
            let command = json!([python, script, "{port}", folder.path(), "8", name]);
            json!({ "name": name, "dialect": name, "command": command, "models": if name == "llama-server" { vec!["gguf"] } else { Vec::new() } })
        });

        let file = folder.path().join("engine.toml");
        let model = write_tiny_model(folder.path())?;
        fs::write(&file, toml::to_string(&json!({ "engines": engines }))?)?;
        fs::write(folder.path().join("own-gpus"), "")?;

        let options = [
            "--coordinators=1",
            nodes,
            "--gpus=2",
            "--model",
            &model,
            &format!("--engine={}", file.display()),
        ];

        let variables = [("HF_ENDPOINT", &*hub.endpoint), ("HF_HOME", &folder.path().to_string_lossy())];
        let cluster = TestCluster::start_in(new_data_dir()?, &options, &variables)?;
        Ok(Self { cluster, folder, hub, model })
    }

    fn apply(&self, deployments: &Value) -> Result<Output> {
        self.cluster.run_with_input(
            &["apply", "-f", "-", "--wait"],
            &json!({ "deployments": deployments }).to_string(),
        )
    }

    fn add(&self, name: &str, base: &str, keys: &Value) -> Result<Output> {
        self.hub.publish(name, tiny_adapter(256, 0, keys));
        self.cluster.run(&["model", "add", name, "--base", base])
    }

    fn ask(&self, model: &str) -> Result<String> {
        let api = self.cluster.process("coordinator-1")?.api.context("an API")?;
        let request = json!({ "model": model, "prompt": "?", "max_tokens": 30 }).to_string();
        let (status, body) = http::post_json_within(TIMEOUT, &api, "/v1/completions", &request)?;
        let answer: Value = serde_json::from_str(&body)?;
        ensure!(status == 200 && answer["model"] == model, "{model}: {status} {body}");
        Ok(answer["choices"][0]["text"].as_str().context("a text")?.to_owned())
    }

    /// Counts the engines' notes whose names begin with a prefix.
    fn notes(&self, prefix: &str) -> usize {
        let files = fs::read_dir(self.folder.path()).into_iter().flatten().flatten();
        files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix)).count()
    }
}

/// Writes an adapter, and returns the path of its folder.
pub(crate) fn write_adapter(folder: &Path, hidden: usize, seed: u32, keys: &Value) -> Result<String> {
    fs::create_dir_all(folder)?;
    tiny_adapter(hidden, seed, keys)
        .iter()
        .try_for_each(|(name, content)| fs::write(folder.join(name), content))?;
    Ok(folder.display().to_string())
}

#[track_caller]
fn assert_refused(output: &Output, advice: &str) {
    assert!(!output.status.success() && stderr_of(output).contains(advice), "{advice}: {output:?}");
}

#[test]
fn an_adapter_is_checked_first_loaded_on_demand_and_fails_alone() -> Result<()> {
    let fleet = Fleet::start("--nodes=1")?;
    let base = |engine: &str| json!({ "model": fleet.model, "engine": engine, "lora": { "max_loaded": 1 } });
    stdout_of(fleet.apply(&json!({ "vllm": base("vllm"), "sglang": base("sglang") }))?)?;
    assert_refused(&fleet.apply(&json!({ "gguf": base("llama-server") }))?, "vLLM or SGLang");
    assert_refused(&fleet.add("o/a", "tiny", &json!({}))?, "vLLM or SGLang");
    assert_refused(&fleet.add("o/a", "vllm", &json!({ "r": 64 }))?, "max_rank to 64");
    assert_refused(
        &fleet.add("o/a", "vllm", &json!({ "base_model_name_or_path": "o/other" }))?,
        "trained on o/other",
    );
    assert_refused(&fleet.cluster.run(&["model", "add", "o/a"])?, "--base");
    assert!(fleet.hub.state().downloads.iter().all(|(_, range)| range.end < 1000), "only headers are read");

    for base in ["vllm", "sglang"] {
        let broken = format!("broken/{base}");
        let own = format!("own-{base}");
        stdout_of(fleet.add(&broken, base, &json!({}))?)?;
        for _ in 0..8 {
            let error = fleet.ask(&broken).unwrap_err().to_string();
            assert!(error.contains(" 400 ") && error.contains("unexpected target modules"), "{error}");
            assert!(!error.contains("loaded_adapters") && !error.contains("node-1/"), "{error}");
        }

        for answer in ["old", "new"] {
            let keys = json!({ "answer": answer, "target_modules": ["o_proj"] });
            let path = write_adapter(&fleet.folder.path().join(&own), 256, 0, &keys)?;
            stdout_of(fleet.cluster.run(&["model", "add", &path, "--name", &own, "--base", base])?)?;
            assert_eq!(fleet.ask(&own)?, answer);
        }

        assert_eq!(fleet.ask(base)?.len(), 30);
    }
    fleet.cluster.wait_for("the old weights to be unloaded", |_| fleet.notes("lora-") == 2)?;
    assert_eq!(fleet.notes("engine-"), 2, "no replica has restarted");
    assert_eq!(fleet.notes("salt-30-"), 3, "the base and both weights have their own cache salt");

    assert!(stdout_of(fleet.cluster.run(&["model", "list"])?)?.contains("is an adapter of sglang"));
    assert_refused(
        &fleet.apply(&json!({ "vllm": { "model": fleet.model, "engine": "vllm" } }))?,
        "would stop working",
    );
    assert_refused(&fleet.cluster.run(&["model", "remove", "vllm"])?, "remove the adapter first");
    let merged = fleet.cluster.run(&["model", "add", &fleet.model, "--name", "own-vllm"])?;
    assert_refused(&merged, "an adapter of vllm, and cannot become a whole model");
    assert_refused(&fleet.apply(&json!({ "own-vllm": { "model": fleet.model } }))?, "model remove own-vllm");
    for name in ["own-vllm", "broken/vllm", "vllm"] {
        stdout_of(fleet.cluster.run(&["model", "remove", name])?)?;
    }
    Ok(())
}

#[test]
fn a_replica_that_cannot_load_an_adapter_or_loses_it_costs_no_request() -> Result<()> {
    let fleet = Fleet::start("--nodes=1")?;
    stdout_of(
        fleet
            .apply(&json!({ "m": { "model": fleet.model, "engine": "vllm", "replicas": 2, "lora": {} } }))?,
    )?;

    for (name, fault) in [("o/lost", "forget-adapters"), ("o/failed", "no-adapter")] {
        stdout_of(fleet.add(name, "m", &json!({ "answer": name }))?)?;
        fs::write(fleet.folder.path().join(fault), "")?;
        assert_eq!([fleet.ask(name)?, fleet.ask(name)?], [name; 2]);
        assert_eq!(fleet.notes(fault), 0);
    }

    for command in ["status", "events"] {
        let shows_it = |line: &str| line.contains("o/failed") && line.contains("unexpected target modules");
        fleet.cluster.wait_for(command, |cluster| {
            cluster.run(&[command]).and_then(stdout_of).is_ok_and(|text| text.lines().any(shows_it))
        })?;
    }

    assert_eq!(fleet.notes("engine-"), 2, "no replica has restarted");
    Ok(())
}

#[test]
fn no_command_leaves_a_cluster_whose_export_is_refused() -> Result<()> {
    let fleet = Fleet::start("--nodes=1")?;
    let adapter = write_adapter(&fleet.folder.path().join("adapter"), 256, 0, &json!({}))?;
    let base = |keys: Value| json!({ "model": fleet.model, "engine": "vllm", "replicas": 0, "fallback": "tiny", "lora": keys });
    stdout_of(fleet.apply(&json!({ "m": base(Value::Null) }))?)?;
    let mut file = json!({ "m": base(json!({})) });
    (0..300).for_each(|number| file[format!("a{number}")] = json!({ "model": adapter, "base": "m" }));
    stdout_of(fleet.apply(&file)?)?;
    for dry_run in [&[][..], &["--dry-run"]] {
        assert_refused(
            &fleet.cluster.run(&[&["model", "remove", "tiny"], dry_run].concat())?,
            "the fallback of m",
        );
    }
    assert_refused(&fleet.cluster.run(&["model", "remove", "m"])?, "remove the adapter first");

    let export = stdout_of(fleet.cluster.run(&["export"])?)?;
    let report = stdout_of(fleet.cluster.run_with_input(&["apply", "-f", "-", "--prune"], &export)?)?;
    assert_eq!(report.lines().filter(|line| line.ends_with(" unchanged")).count(), 302, "{report}");
    Ok(())
}

#[test]
#[ignore = "a further fault variant: make verify-faults"]
fn a_hundred_adapters_survive_a_killed_node_and_a_rollout_of_their_base() -> Result<()> {
    let fleet = Fleet::start("--nodes=2")?;
    let base = |rank: u32| json!({ "m": { "model": fleet.model, "engine": "vllm", "replicas": 2, "lora": { "max_rank": rank } } });
    let name = |number: u32| format!("o/a{number}");
    let answer = |number: u32| format!("<{number}-and-{number}>");
    let mut file = base(8);

    for number in 0..ADAPTERS {
        fleet.hub.publish(&name(number), tiny_adapter(32, number, &json!({ "answer": answer(number) })));
        file[name(number)] = json!({ "base": "m" });
    }

    stdout_of(fleet.apply(&file)?)?;
    let sent = AtomicU32::new(0);
    let is_over = AtomicBool::new(false);
    let client = || {
        let mut faults = Vec::new();
        while !is_over.load(Relaxed) {
            let number = sent.fetch_add(1, Relaxed) % ADAPTERS;
            let text = fleet.ask(&name(number)).unwrap_or_else(|error| error.to_string());
            faults.extend((text != answer(number)).then_some((number, text)));
        }

        faults
    };

    let round = || {
        let goal = sent.load(Relaxed) + ADAPTERS;
        fleet.cluster.wait_for("a request for each adapter", |_| sent.load(Relaxed) >= goal)
    };
    let disturb = || {
        round()?;
        fleet.cluster.restart("node-1")?;
        round()?;
        stdout_of(fleet.apply(&base(16))?)?;
        round()
    };

    thread::scope(|scope| {
        let clients = [(); 6].map(|()| scope.spawn(client));
        let outcome = disturb();
        is_over.store(true, Relaxed);
        assert_eq!(clients.map(|client| client.join().unwrap()).concat(), []);
        println!("{sent:?} requests, {} engine starts", fleet.notes("engine-"));
        outcome
    })
}
