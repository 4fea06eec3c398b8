//! Clients get the context that an engine has fitted to its memory, in place of the estimate.

use anyhow::{Context, Result};
use helixflow_tests::fleet::Fleet;
use helixflow_tests::http;
use helixflow_tests::program::{check_refusal, stdout_of};
use serde_json::{Value, json};

use crate::models_are_edited_safely::{run, start};
use crate::vllm_computes_for_nodes::{REPOSITORY, post, start_with};

fn listed(fleet: &Fleet) -> Result<Value> {
    Ok(serde_json::from_str(&http::get(&fleet.api()?, "/v1/models/m")?.1)?)
}

fn apply(fleet: &Fleet, replicas: u32) -> Result<()> {
    let deployment =
        json!({ "model": "owner/harbour", "engine": "vllm", "sleep": true, "replicas": replicas });
    stdout_of(fleet.apply(&json!({ "m": deployment }), &[])?).map(drop)
}

#[test]
fn the_measured_context_replaces_the_estimate_and_outlasts_its_replicas() -> Result<()> {
    let fleet = start("1", "1")?;
    fleet.order("fitted", "3000")?;

    apply(&fleet, 0)?;
    let estimated = listed(&fleet)?;
    assert_eq!(
        (&estimated["max_model_len"], &estimated["context_is_estimate"]),
        (&json!(16_384), &json!(true))
    );
    assert!(run(&fleet, &["model", "list", "--served"])?.contains("16384 (estimate)"));

    apply(&fleet, 1)?;
    let warning = "hold a context of only 3000 tokens in place of 16384";
    fleet
        .cluster
        .wait_for("the warning", |_| run(&fleet, &["status"]).is_ok_and(|status| status.contains(warning)))?;

    let dry_run = || run(&fleet, &["model", "add", "m", "--dry-run"]);
    fleet
        .cluster
        .wait_for("the leader's record", |_| dry_run().is_ok_and(|table| table.contains(" 3000 ")))?;

    apply(&fleet, 0)?;
    fleet.cluster.restart("coordinator-1")?;
    let measured = fleet
        .cluster
        .wait_for_some("the model", |_| listed(&fleet).ok().filter(|model| model["id"] == "m"))?;
    assert_eq!((&measured["max_model_len"], &measured["context_is_estimate"]), (&json!(3000), &Value::Null));
    Ok(())
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_fits_the_context_into_too_little_memory_with_and_without_sleep() -> Result<()> {
    // A token takes 46 kB, so this holds about a quarter of the model's 8,192.
    let small_cache = |file: String| {
        file.replace(r#"VLLM_CPU_KVCACHE_SPACE = "1", "#, "")
            .replace(r#""--enforce-eager""#, r#""--enforce-eager", "--kv-cache-memory-bytes=100000000""#)
    };
    let cluster = start_with("1", &[REPOSITORY], small_cache)?;
    let api = cluster.process("coordinator-1")?.api.context("the HTTP API")?;

    let apply = |name: &str, mut keys: Value| {
        keys["model"] = json!(REPOSITORY);
        keys["engine"] = json!("vllm-cpu");

        let file = json!({ "deployments": { name: keys } }).to_string();
        cluster.run_with_input(&["apply", "-f", "-", "--prune", "--wait"], &file)
    };

    let mut context = 0;
    for (name, sleeps) in [("plain", false), ("sleeper", true)] {
        stdout_of(apply(name, json!({ "sleep": sleeps }))?)?;

        let model: Value = serde_json::from_str(&http::get(&api, &format!("/v1/models/{name}"))?.1)?;
        context = model["max_model_len"].as_u64().context("a context")?;
        let log = stdout_of(cluster.run(&["logs", name, "--tail=5000"])?)?;
        let has_reduced =
            |line: &str| line.contains("reduced") && line.contains(&format!("from 8192 to {context} "));
        assert!(log.lines().any(has_reduced), "{context}: {log}");

        let answer = post(
            &cluster,
            "/v1/completions",
            &json!({ "model": name, "prompt": "The tide", "max_tokens": 4, "ignore_eos": true }),
        )?;
        assert_eq!(answer["usage"]["completion_tokens"], 4, "{answer}");
    }

    check_refusal(
        &apply("chosen", json!({ "context": 8192 }))?,
        1,
        &[&format!("a context of {context} tokens fits")],
    )
}
