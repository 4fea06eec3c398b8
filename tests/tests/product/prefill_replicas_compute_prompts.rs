//! Prefill replicas compute long prompts, and no fault leads to a misused ticket in an answer.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TIMEOUT, TestCluster, write_tiny_model};
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;

const TOKENS: usize = 12;
const LONG: u32 = 40;

struct Fleet {
    cluster: TestCluster,
    folder: TempDir,
    model: String,
    engine: &'static str,
}

impl Fleet {
    fn start(engine: &'static str, nodes: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let script = workspace_root().join("tests/scripts/stand_in_roles.py");
        let command = json!([python()?, "-B", script, "{port}", folder.path(), "8", engine]);
        let config =
            json!({ "name": engine, "dialect": engine, "command": command, "allowed_flags": ["--label"] });
        let file = folder.path().join("engine.toml");
        let model = write_tiny_model(folder.path())?;
        fs::write(&file, toml::to_string(&json!({ "engines": [config] }))?)?;

        let cluster = TestCluster::start(&[
            "--coordinators=1",
            nodes,
            "--gpus=4",
            "--model",
            &model,
            &format!("--engine={}", file.display()),
        ])?;
        Ok(Self { cluster, folder, model, engine })
    }

    fn apply(&self, label: u32, replicas: u32, prefill_args: &[&str]) -> Result<Output> {
        let prefill =
            json!({ "replicas": replicas, "min_tokens": LONG, "lease_s": 12, "engine_args": prefill_args });
        let arguments = [format!("--label={label}")];
        let model = json!({ "model": self.model, "engine": self.engine, "replicas": replicas, "engine_args": arguments, "prefill": prefill });
        self.cluster.run_with_input(
            &["apply", "-f", "-", "--wait", "--prune"],
            &json!({ "deployments": { "m": model } }).to_string(),
        )
    }

    fn api(&self) -> Result<String> {
        self.cluster.process("coordinator-1")?.api.context("an API")
    }

    /// Checks the answer to a prompt that differs with its number.
    fn ask(&self, number: u32, length: u32) -> Result<()> {
        let (status, body) =
            http::post_json_within(TIMEOUT, &self.api()?, "/v1/completions", &request(number, length))?;
        let answer: Value = serde_json::from_str(&body)?;
        ensure!(
            answer["choices"][0]["text"] == "a".repeat(TOKENS) && answer["usage"]["prompt_tokens"] == length,
            "{status} {body}"
        );

        Ok(())
    }

    fn explain(&self, length: u32) -> Result<String> {
        let api = self.api()?;
        let body = request(0, length);
        let headers = format!("Host: {api}\r\nx-request-id: mine\r\nContent-Type: application/json");
        http::exchange(
            &api,
            &format!(
                "POST /v1/completions HTTP/1.0\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            ),
        )?;

        stdout_of(self.cluster.run(&["explain", "mine"])?)
    }

    /// Counts the engines' notes whose names begin with a prefix.
    fn notes(&self, prefix: &str) -> usize {
        let files = fs::read_dir(self.folder.path()).into_iter().flatten().flatten();
        files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix)).count()
    }

    fn node_of(&self, model: &str) -> Result<String> {
        self.cluster.wait_for_some("a ready replica", |cluster| {
            let status = cluster.status().ok()?;
            let is_ready = |replica: &Value| replica["model"] == model && replica["phase"] == "ready";
            let mut nodes = status["nodes"].as_array()?.iter();
            let node = nodes.find(|node| node["replicas"].as_array().into_iter().flatten().any(is_ready))?;
            Some(format!("node-{}", node["id"]))
        })
    }
}

/// Returns a request that also brings the tickets of both engines, which must be ignored.
fn request(number: u32, length: u32) -> String {
    let prompt: Vec<u32> = (0..length).map(|bit| 100 + (number.checked_shr(bit).unwrap_or(0) & 1)).collect();
    let ticket = json!({ "do_remote_prefill": true, "remote_request_id": "own" });
    json!({ "model": "m", "prompt": prompt, "max_tokens": TOKENS, "kv_transfer_params": ticket, "bootstrap_room": 1 }).to_string()
}

#[test]
fn a_long_prompt_is_separated_and_stays_right_when_its_transfer_is_late_or_lost() -> Result<()> {
    let fleet = Fleet::start("vllm", "--nodes=2")?;
    check_refusal(&fleet.apply(1, 1, &["--other"])?, 1, &["prefill.engine_args", "--other"])?;
    stdout_of(fleet.apply(1, 1, &[])?)?;
    assert!(stdout_of(fleet.apply(1, 1, &[])?)?.contains("unchanged"));
    check_refusal(&fleet.cluster.run(&["model", "remove", "m:prefill"])?, 1, &["deployment of m"])?;
    assert!(!http::get(&fleet.api()?, "/v1/models")?.1.contains("prefill"));
    assert_eq!(
        http::post_json(&fleet.api()?, "/v1/completions", r#"{"model":"m:prefill","prompt":"a"}"#)?.0,
        404
    );
    fleet.cluster.wait_for("a transfer", |_| {
        fleet.explain(LONG).is_ok_and(|text| text.contains("transferred its KV cache"))
    })?;
    assert!(fleet.explain(LONG - 1)?.contains("computes the prompt itself: only about 39"));
    assert_eq!([fleet.notes("taken-"), fleet.notes("misused-")], [1, 0]);

    fs::write(fleet.folder.path().join("hang"), "")?;
    fleet.ask(1, LONG)?;
    assert_eq!(fleet.notes("misused-"), 1, "the engine has acted on the ticket after its lease");
    fleet.ask(1, LONG)?;

    fs::write(fleet.folder.path().join("hold-transfer"), "")?;
    thread::scope(|scope| {
        let answer = scope.spawn(|| fleet.ask(2, LONG));
        fleet.cluster.wait_for("a held transfer", |_| fleet.notes("transfer-held") > 0)?;
        fleet.cluster.kill(&fleet.node_of("m:prefill")?)?;
        answer.join().unwrap()
    })
}

fn check_faults_under_load(engine: &'static str) -> Result<()> {
    let fleet = Fleet::start(engine, "--nodes=3")?;
    stdout_of(fleet.apply(1, 2, &[])?)?;

    let sent = AtomicU32::new(0);
    let is_over = AtomicBool::new(false);
    let client = || {
        let mut faults = Vec::new();
        while !is_over.load(Relaxed) {
            faults.extend(fleet.ask(sent.fetch_add(1, Relaxed), LONG).err().map(|error| error.to_string()));
        }
        faults
    };

    let settle = |label| {
        stdout_of(fleet.apply(label, 2, &[])?)?;
        let goal = fleet.notes("taken-") + 20;
        fleet.cluster.wait_for("further transfers", |_| fleet.notes("taken-") >= goal)
    };

    let disturb = || {
        for model in ["m:prefill", "m"] {
            settle(1)?;
            fleet.cluster.restart(&fleet.node_of(model)?)?;
        }

        settle(1)?;
        stdout_of(fleet.cluster.run(&["node", "drain", &fleet.node_of("m:prefill")?])?)?;
        settle(2)
    };

    fleet.cluster.wait_for("a first answer", |_| fleet.ask(0, LONG).is_ok())?;
    thread::scope(|scope| {
        let clients = [(); 4].map(|()| scope.spawn(client));
        let outcome = disturb();
        is_over.store(true, Relaxed);

        let faults: Vec<_> = clients
            .into_iter()
            .flat_map(|client| client.join().unwrap_or_else(|_| vec!["a panic".to_owned()]))
            .collect();
        ensure!(faults.is_empty() && fleet.notes("misused-") == 0, "of {sent:?} requests: {faults:?}");

        outcome
    })
}

#[test]
fn kills_a_drain_and_a_rollout_cost_vllm_no_request() -> Result<()> {
    check_faults_under_load("vllm")
}

#[test]
#[ignore = "a further fault variant: make verify-faults"]
fn kills_a_drain_and_a_rollout_cost_sglang_no_request() -> Result<()> {
    check_faults_under_load("sglang")
}
