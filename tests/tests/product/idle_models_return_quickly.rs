//! Idle engines sleep and lend their GPUs, and a fallback answers while a model starts.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TestCluster, is_alive};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::http;
use helixflow_tests::program::stdout_of;
use serde_json::{Value, json};

fn start() -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    let engine = |name: &str| {
        anyhow::Ok(json!({
            "name": name,
            "dialect": name,
            "command": setup.stand_in("stand_in_engine.py", &["2", name, "{gpus}"])?,
            "sleep_arguments": ["--enable-sleep-mode"],
        }))
    };
    setup.set_engines(&[engine("vllm")?, engine("sglang")?])?;
    setup.order("own-gpus", "")?;

    setup.start(&["--coordinators=1", "--nodes=1", "--gpus=2"])
}

/// Deploys a model that stops after an idle second.
fn deploy(fleet: &Fleet, name: &str, mut keys: Value) -> Result<String> {
    keys["model"] = json!(fleet.model);
    keys["autoscaling"] = json!({ "min": 0, "max": 1, "scale_down_delay_s": 1 });

    stdout_of(fleet.apply(&json!({ name: keys }), &[])?)
}

/// Returns the model that answers.
fn ask(fleet: &Fleet, model: &str, prompt: &Value) -> Result<Value> {
    let (status, mut answer) =
        fleet.complete(&json!({ "model": model, "prompt": prompt, "max_tokens": 2 }))?;
    ensure!(status == 200, "{answer}");

    Ok(answer["model"].take())
}

fn wait_for_engines(fleet: &Fleet, count: usize) -> Result<()> {
    fleet.cluster.wait_for("the engines", |_| {
        fleet.notes("engine-").iter().filter(|pid| pid.parse().is_ok_and(is_alive)).count() == count
    })
}

/// Waits until this many engines of the first node have fallen asleep.
pub(crate) fn wait_for_sleepers(cluster: &TestCluster, count: usize) -> Result<()> {
    cluster.wait_for("the sleepers", |cluster| {
        let status = cluster.status().unwrap_or_default();
        status["nodes"][0]["sleepers"]
            .as_array()
            .is_some_and(|all| all.iter().filter(|sleeper| sleeper["gpu_memory"] != 0).count() == count)
    })
}

/// Scales the cluster's only model to zero, and waits until each of its engines sleeps.
pub(crate) fn put_to_sleep(cluster: &TestCluster, model: &str) -> Result<()> {
    let count = |key: &str, counts: fn(&&Value) -> bool| {
        let status = cluster.status().unwrap_or_default();
        status["nodes"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|node| node[key].as_array())
            .flatten()
            .filter(counts)
            .count()
    };

    let engines = count("replicas", |replica| replica["model"] != "tiny");
    stdout_of(cluster.run(&["model", "scale", model, "0"])?)?;
    cluster.wait_for("the sleepers", |_| count("sleepers", |sleeper| sleeper["gpu_memory"] != 0) == engines)
}

#[test]
fn an_engine_that_still_computes_a_cancelled_request_sleeps_once_that_has_ended() -> Result<()> {
    let fleet = start()?;
    let fault = fleet.folder().join("still-running");
    fs::write(&fault, "")?;

    deploy(&fleet, "m", json!({ "engine": "sglang", "gpus": 2, "sleep": true }))?;
    wait_for_sleepers(&fleet.cluster, 1)?;
    assert!(!fault.exists(), "the engine has not refused");

    assert_eq!(ask(&fleet, "m", &json!("a"))?, "m");
    assert_eq!(fleet.notes("engine-").len(), 1);
    Ok(())
}

#[test]
fn two_models_take_turns_on_the_gpus_without_a_start_and_a_failed_wake_becomes_one() -> Result<()> {
    let fleet = start()?;
    let text = json!("a");
    for (count, engine) in (1..).zip(["vllm", "sglang"]) {
        deploy(&fleet, engine, json!({ "engine": engine, "gpus": 2, "sleep": true }))?;
        wait_for_sleepers(&fleet.cluster, count)?;
    }
    assert!(stdout_of(fleet.cluster.run(&["status"])?)?.contains("node-1: vllm sleeps in "));
    for model in ["vllm", "sglang"] {
        assert_eq!(ask(&fleet, model, &text)?, model);
    }
    assert_eq!(fleet.notes("engine-").len(), 2);

    fs::write(fleet.folder().join("no-wake"), "")?;
    assert_eq!(ask(&fleet, "vllm", &text)?, "vllm");
    fs::write(fleet.folder().join("no-sleep"), "")?;
    assert_eq!(fleet.notes("engine-").len(), 3);
    wait_for_engines(&fleet, 1)?;
    stdout_of(fleet.cluster.run(&["model", "remove", "sglang"])?)?;
    wait_for_engines(&fleet, 0)?;
    assert_eq!(fleet.notes("conflict-"), [""; 0]);
    Ok(())
}

#[test]
fn gpus_that_all_fall_off_the_bus_are_quarantined_and_lose_their_sleeper() -> Result<()> {
    let fleet = start()?;
    stdout_of(fleet.cluster.run(&["model", "remove", "tiny"])?)?;
    deploy(&fleet, "m", json!({ "engine": "vllm", "sleep": true }))?;
    wait_for_sleepers(&fleet.cluster, 1)?;

    let node = fleet.cluster.process("node-1")?.http.context("an HTTP port")?;
    for gpu in 0..2 {
        assert_eq!(
            http::put_json(&node, &format!("/simulated/simulated-{gpu}"), r#"{"faults": ["bus"]}"#)?.0,
            200
        );
    }

    fleet.cluster.wait_for("the quarantine", |cluster| {
        let status = cluster.run(&["status"]).and_then(stdout_of).unwrap_or_default();
        status.lines().filter(|line| line.contains("node-1 GPU") && line.contains("quarantine")).count() == 2
    })?;

    wait_for_engines(&fleet, 0)
}

#[test]
fn a_fallback_answers_under_its_own_name_and_its_request_starts_the_model() -> Result<()> {
    let fleet = start()?;
    let keys = |fallback: &str| json!({ "engine": "vllm", "fallback": fallback });
    assert!(format!("{:#}", deploy(&fleet, "m", keys("typo")).unwrap_err()).contains("typo is not served"));

    deploy(&fleet, "m", keys("tiny"))?;
    wait_for_engines(&fleet, 0)?;
    assert_eq!(ask(&fleet, "m", &json!("a"))?, "tiny");
    assert_eq!(
        fleet
            .cluster
            .json(&["usage", "--requests", "--json"])?
            .as_array()
            .context("records")?
            .iter()
            .map(|sleeper| &sleeper["model"])
            .collect::<Vec<_>>(),
        ["tiny"]
    );

    wait_for_engines(&fleet, 1)?;
    assert_eq!(ask(&fleet, "m", &json!([5, 6]))?, "m", "token ids belong to one model");
    assert_eq!(ask(&fleet, "m", &json!("a"))?, "m");

    Ok(())
}

#[test]
fn a_request_that_the_fallback_refuses_waits_for_its_own_model() -> Result<()> {
    let fleet = start()?;
    let small = json!({ "deployments": { "small": { "model": fleet.model, "context": 64 } } });
    stdout_of(fleet.cluster.run_with_input(&["apply", "-f", "-", "--wait"], &small.to_string())?)?;
    deploy(&fleet, "m", json!({ "engine": "vllm", "fallback": "small" }))?;
    wait_for_engines(&fleet, 0)?;

    // It has far more tokens than the gateway estimates.
    assert_eq!(ask(&fleet, "m", &json!("7f3a".repeat(20)))?, "m");

    Ok(())
}
