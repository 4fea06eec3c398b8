//! An externally managed engine serves a replica only while it has the replica's model and accepts the node's key.
//!
//! The engine is a script that answers as SGLang does: whatever model a request names.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster, free_ports};
use helixflow_tests::program::TestProcess;
use helixflow_tests::{http, python, workspace_root};
use serde_json::json;

/// Returns the HTTP status of a completion.
fn complete(cluster: &TestCluster) -> Result<u16> {
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let request = json!({ "model": TINY_MODEL, "prompt": "a", "max_tokens": 2 });
    Ok(http::post_json(&address, "/v1/completions", &request.to_string())?.0)
}

fn wait_until_served(cluster: &TestCluster) -> Result<()> {
    cluster.wait_for("an answer", |cluster| complete(cluster).is_ok_and(|status| status == 200))
}

/// Waits until the replica is not ready for this reason.
fn wait_until_unready(cluster: &TestCluster, reason: &str) -> Result<()> {
    cluster.wait_for(reason, |cluster| {
        let replica = &cluster.status().unwrap_or_default()["nodes"][0]["replicas"][0];
        replica["phase"] != "ready"
            && replica["detail"].as_str().is_some_and(|detail| detail.contains(reason))
    })
}

#[test]
fn another_model_or_key_makes_the_replica_unready_until_it_is_corrected() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let port = free_ports()?;
    let file = |name: &str| folder.path().join(name);
    for (name, content) in [("no-worker", ""), ("key", "first"), ("node-key", "first\n")] {
        fs::write(file(name), content)?;
    }
    let mut command = Command::new(python()?);
    command.arg(workspace_root().join("tests/scripts/stand_in_engine.py")).arg(port.to_string());
    let _engine = TestProcess::start(command.arg(folder.path()).args(["1", "sglang"]))?;
    let engine = json!({
        "name": "external",
        "dialect": "completions",
        "address": format!("127.0.0.1:{port}"),
        "api_key_file": file("node-key"),
        "models": [TINY_MODEL],
    });
    fs::write(file("engine.toml"), toml::to_string(&json!({ "engines": [engine] }))?)?;
    let engine = format!("--engine={}", file("engine.toml").display());
    let cluster = TestCluster::start_tiny(&["--coordinators", "1", "--nodes", "1", &engine])?;
    wait_until_served(&cluster)?;

    fs::write(file("model"), "zebra-70b")?;
    let reason =
        r#"waiting for the engine external: the engine serves "zebra-70b" instead of "served" (tiny)"#;
    assert_eq!(complete(&cluster)?, 503);
    wait_until_unready(&cluster, reason)?;
    assert_eq!(complete(&cluster)?, 503);

    // The new name shows that the restarted node has asked the engine.
    cluster.freeze("node-1", true)?;
    fs::write(file("model"), "okapi-8b")?;
    cluster.kill("node-1")?;
    wait_until_unready(&cluster, &reason.replace("zebra-70b", "okapi-8b"))?;
    assert_eq!(complete(&cluster)?, 503);
    fs::remove_file(file("model"))?;
    wait_until_served(&cluster)?;

    fs::write(file("key"), "second")?;
    assert_eq!(complete(&cluster)?, 503);
    wait_until_unready(&cluster, "api_key_file")?;
    fs::write(file("node-key"), "second")?;
    wait_until_served(&cluster)
}
