//! `queue_length` bounds the requests that wait at a replica, and `queue_timeout_s` how long they wait. The replica reports them.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TestCluster, new_data_dir, write_tiny_model};
use helixflow_tests::{http, python, workspace_root};
use serde_json::json;
use tempfile::TempDir;

/// Starts a cluster whose engine computes one sequence at a time. Also returns the folder that orders its faults.
fn start() -> Result<(TestCluster, TempDir)> {
    let folder = new_data_dir()?;
    let faults = tempfile::tempdir()?;
    let model = write_tiny_model(folder.path())?;
    let file = folder.path().join("engine.toml").display().to_string();

    let command = json!([
        python()?,
        workspace_root().join("tests/scripts/stand_in_engine.py"),
        "{port}",
        faults.path()
    ]);
    let engine = json!({ "name": "stand-in", "dialect": "completions", "command": command, "sequences": 1, "models": ["tiny"] });
    fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;

    let options = ["--coordinators", "1", "--nodes", "1", "--model", &model, "--engine", &file];
    Ok((TestCluster::start_in(folder, &options, &[])?, faults))
}

#[test]
fn a_request_is_in_the_prefill_backlog_of_an_attached_engine_until_its_first_token() -> Result<()> {
    let (cluster, faults) = start()?;
    let api = cluster.process("coordinator-1")?.api.context("an HTTP API")?;
    let request = json!({ "model": "tiny", "prompt": "stuck", "max_tokens": 2 }).to_string();
    let ask = || http::post_json(&api, "/v1/completions", &request).unwrap_or_default().0;
    fs::write(faults.path().join("script"), r#"{"stuck": "never"}"#)?;
    cluster.wait_for("an answer", |_| ask() == 200)?;

    std::thread::scope(|scope| {
        // The first request stops before its first token, and the second one after it.
        let result = [(0, 0), (1, 1)].into_iter().try_for_each(|(position, queued)| {
            let hold = faults.path().join(format!("hold-{position}"));
            fs::write(&hold, "")?;
            scope.spawn(ask);
            cluster.wait_for("the backlog", |cluster| {
                let replica = &cluster.status().unwrap_or_default()["nodes"][0]["replicas"][0];
                !hold.exists() && replica["queued"] == queued && replica["prefill_backlog_tokens"] == 1
            })
        });

        // This ends the waiting requests.
        cluster.kill("coordinator-1").and(result)
    })
}

#[test]
fn requests_beyond_the_length_or_the_timeout_of_a_queue_get_429() -> Result<()> {
    let (cluster, faults) = start()?;
    cluster.configure("node-1", "queue_length = 1")?;
    let api = cluster.process("coordinator-1")?.api.context("an HTTP API")?;
    let ask = |prompt: &str| {
        let request = json!({ "model": "tiny", "prompt": prompt, "max_tokens": 2 });
        http::post_json(&api, "/v1/completions", &request.to_string()).unwrap_or_default()
    };
    cluster.wait_for("an answer", |_| ask("a").0 == 200)?;

    // The engine accepts these requests, and sends no token.
    fs::write(faults.path().join("script"), r#"{"stuck": "never"}"#)?;
    let holds = || fs::write(faults.path().join("hold-0"), "");
    let refused = std::thread::scope(|scope| {
        for _ in 0..2 {
            holds()?;
            scope.spawn(|| ask("stuck"));
            cluster.wait_for("a waiting request", |_| !faults.path().join("hold-0").exists())?;
        }

        let refused = ask("a");
        // The restart ends the waiting requests.
        cluster.configure("coordinator-1", "queue_timeout_s = 2").map(|()| refused)
    })?;
    assert!(refused.0 == 429 && refused.1.contains("2 of 2 sequences"), "{refused:?}");

    cluster.wait_for("an empty queue", |_| ask("a").0 == 200)?;
    holds()?;
    let late = ask("stuck");
    assert!(late.0 == 429 && late.1.contains("queue timeout of 2s"), "{late:?}");
    Ok(())
}
