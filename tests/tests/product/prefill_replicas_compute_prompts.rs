//! Prefill replicas compute long prompts, and no fault leads to a misused ticket in an answer.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::{fs, thread};

use anyhow::{Result, ensure};
use helixflow_tests::cluster::TIMEOUT;
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::http;
use helixflow_tests::program::{check_refusal, stdout_of};
use serde_json::{Value, json};

const TOKENS: usize = 12;
const LONG: u32 = 40;

fn start(engine: &str, nodes: &str) -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    setup.set_engines(&[json!({
        "name": engine,
        "dialect": engine,
        "command": setup.stand_in("stand_in_roles.py", &["8", engine])?,
        "allowed_flags": ["--label"],
    })])?;

    setup.start(&["--coordinators=1", nodes, "--gpus=4"])
}

fn deploy(fleet: &Fleet, engine: &str, label: u32, replicas: u32, prefill_args: &[&str]) -> Result<Output> {
    let deployment = json!({
        "model": fleet.model,
        "engine": engine,
        "replicas": replicas,
        "engine_args": [format!("--label={label}")],
        "prefill": { "replicas": replicas, "min_tokens": LONG, "lease_s": 12, "engine_args": prefill_args },
    });

    fleet.apply(&json!({ "m": deployment }), &["--prune"])
}

/// Checks the answer to a prompt that differs with its number.
fn ask(fleet: &Fleet, number: u32, length: u32) -> Result<()> {
    let (status, body) =
        http::post_json_within(TIMEOUT, &fleet.api()?, "/v1/completions", &request(number, length))?;
    let answer: Value = serde_json::from_str(&body)?;
    ensure!(
        answer["choices"][0]["text"] == "a".repeat(TOKENS) && answer["usage"]["prompt_tokens"] == length,
        "{status} {body}"
    );

    Ok(())
}

fn explain(fleet: &Fleet, length: u32) -> Result<String> {
    let api = fleet.api()?;
    let body = request(0, length);
    let headers = format!("Host: {api}\r\nx-request-id: mine\r\nContent-Type: application/json");
    http::exchange(
        &api,
        &format!(
            "POST /v1/completions HTTP/1.0\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        ),
    )?;

    stdout_of(fleet.cluster.run(&["explain", "mine"])?)
}

fn node_of(fleet: &Fleet, model: &str) -> Result<String> {
    fleet.cluster.wait_for_some("a ready replica", |cluster| {
        let status = cluster.status().ok()?;
        let is_ready = |replica: &Value| replica["model"] == model && replica["phase"] == "ready";
        let mut nodes = status["nodes"].as_array()?.iter();
        let node = nodes.find(|node| node["replicas"].as_array().into_iter().flatten().any(is_ready))?;
        Some(format!("node-{}", node["id"]))
    })
}

/// Returns a request that also brings the tickets of both engines, which must be ignored.
fn request(number: u32, length: u32) -> String {
    let prompt: Vec<u32> = (0..length).map(|bit| 100 + (number.checked_shr(bit).unwrap_or(0) & 1)).collect();
    let ticket = json!({ "do_remote_prefill": true, "remote_request_id": "own" });
    json!({ "model": "m", "prompt": prompt, "max_tokens": TOKENS, "kv_transfer_params": ticket, "bootstrap_room": 1 }).to_string()
}

#[test]
fn a_long_prompt_is_separated_and_stays_right_when_its_transfer_is_late_or_lost() -> Result<()> {
    let fleet = start("vllm", "--nodes=2")?;
    check_refusal(&deploy(&fleet, "vllm", 1, 1, &["--other"])?, 1, &["prefill.engine_args", "--other"])?;
    stdout_of(deploy(&fleet, "vllm", 1, 1, &[])?)?;
    assert!(stdout_of(deploy(&fleet, "vllm", 1, 1, &[])?)?.contains("unchanged"));
    check_refusal(&fleet.cluster.run(&["model", "remove", "m:prefill"])?, 1, &["deployment of m"])?;
    assert!(!http::get(&fleet.api()?, "/v1/models")?.1.contains("prefill"));
    assert_eq!(
        http::post_json(&fleet.api()?, "/v1/completions", r#"{"model":"m:prefill","prompt":"a"}"#)?.0,
        404
    );
    fleet.cluster.wait_for("a transfer", |_| {
        explain(&fleet, LONG).is_ok_and(|text| text.contains("transferred its KV cache"))
    })?;
    assert!(explain(&fleet, LONG - 1)?.contains("computes the prompt itself: only about 39"));
    assert_eq!([fleet.count_notes("taken-"), fleet.count_notes("misused-")], [1, 0]);

    fs::write(fleet.folder().join("hang"), "")?;
    ask(&fleet, 1, LONG)?;
    assert_eq!(fleet.count_notes("misused-"), 1, "the engine has acted on the ticket after its lease");
    ask(&fleet, 1, LONG)?;

    fs::write(fleet.folder().join("hold-transfer"), "")?;
    thread::scope(|scope| {
        let answer = scope.spawn(|| ask(&fleet, 2, LONG));
        fleet.cluster.wait_for("a held transfer", |_| fleet.count_notes("transfer-held") > 0)?;
        fleet.cluster.kill_with_engines(&node_of(&fleet, "m:prefill")?)?;
        answer.join().unwrap()
    })
}

#[test]
fn adopted_engines_go_on_transferring_their_caches() -> Result<()> {
    let fleet = start("vllm", "--nodes=1")?;
    stdout_of(deploy(&fleet, "vllm", 1, 1, &[])?)?;
    let starts = fleet.count_notes("worker-");

    fleet.cluster.restart("node-1")?;
    fleet.cluster.wait_for("a transfer", |_| {
        explain(&fleet, LONG).is_ok_and(|text| text.contains("transferred its KV cache"))
    })?;
    assert_eq!([fleet.count_notes("worker-"), fleet.count_notes("misused-")], [starts, 0]);

    Ok(())
}

fn check_faults_under_load(engine: &str) -> Result<()> {
    let fleet = start(engine, "--nodes=3")?;
    stdout_of(deploy(&fleet, engine, 1, 2, &[])?)?;

    let sent = AtomicU32::new(0);
    let is_over = AtomicBool::new(false);
    let client = || {
        let mut faults = Vec::new();
        while !is_over.load(Relaxed) {
            faults.extend(ask(&fleet, sent.fetch_add(1, Relaxed), LONG).err().map(|error| error.to_string()));
        }
        faults
    };

    let settle = |label| {
        stdout_of(deploy(&fleet, engine, label, 2, &[])?)?;
        let goal = fleet.count_notes("taken-") + 20;
        fleet.cluster.wait_for("further transfers", |_| fleet.count_notes("taken-") >= goal)
    };

    let disturb = || {
        for model in ["m:prefill", "m"] {
            settle(1)?;
            fleet.cluster.reboot(&node_of(&fleet, model)?)?;
        }

        settle(1)?;
        stdout_of(fleet.cluster.run(&["node", "drain", &node_of(&fleet, "m:prefill")?])?)?;
        settle(2)
    };

    fleet.cluster.wait_for("a first answer", |_| ask(&fleet, 0, LONG).is_ok())?;
    thread::scope(|scope| {
        let clients = [(); 4].map(|()| scope.spawn(client));
        let outcome = disturb();
        is_over.store(true, Relaxed);

        let faults: Vec<_> = clients
            .into_iter()
            .flat_map(|client| client.join().unwrap_or_else(|_| vec!["a panic".to_owned()]))
            .collect();
        ensure!(faults.is_empty() && fleet.count_notes("misused-") == 0, "of {sent:?} requests: {faults:?}");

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
