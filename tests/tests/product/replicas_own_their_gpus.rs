//! Models fill the GPUs of two nodes, each engine process sees exactly its own, and a GPU changes hands only after its engine exited.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TestCluster, is_alive, write_tiny_model};
use helixflow_tests::program::{stderr_of, stdout_of};
use helixflow_tests::{python, workspace_root};
use serde_json::{Value, json};

fn start(folder: &Path) -> Result<TestCluster> {
    fs::write(folder.join("own-gpus"), "")?;
    let script = workspace_root().join("tests/scripts/stand_in_engine.py");
    let engine = json!({
        "name": "stand-in",
        "dialect": "completions",
        "command": [python()?, script, "{port}", folder, "1", "vllm", "{name}", "{gpus}"],
        "share_arguments": ["--fraction", "{memory_fraction}"],
    });

    let file = folder.join("engine.toml");
    fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;
    TestCluster::start_tiny(&[
        "--coordinators=1",
        "--nodes=2",
        "--gpus=8",
        &format!("--engine={}", file.display()),
    ])
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Waits for this many ready replicas on the engine. Returns the model, the node and the GPUs of each.
fn wait_for_replicas(cluster: &TestCluster, count: usize) -> Result<Vec<String>> {
    let ready = |cluster: &TestCluster| -> Result<Vec<String>> {
        let status = cluster.status()?;
        let all = list(&status["nodes"])
            .iter()
            .flat_map(|node| list(&node["replicas"]).iter().map(move |replica| (node, replica)));
        let ready = all.filter(|(_, replica)| replica["phase"] == "ready" && replica["model"] != "tiny");
        let mut lines: Vec<String> = ready
            .map(|(node, replica)| {
                format!("{} \"node-{}\" {}", replica["model"], node["id"], replica["boards"])
            })
            .collect();
        lines.sort();
        Ok(lines)
    };
    cluster.wait_for("the replicas", |cluster| ready(cluster).is_ok_and(|ready| ready.len() == count))?;
    ready(cluster)
}

fn files(folder: &Path, prefix: &str) -> Result<Vec<String>> {
    let names = fs::read_dir(folder)?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter_map(|name| Some(name.strip_prefix(prefix)?.to_owned())).collect())
}

/// Returns the notes of the engine processes that run.
fn engines(folder: &Path) -> Result<Vec<Value>> {
    let running = files(folder, "engine-")?.into_iter().filter(|pid| pid.parse().is_ok_and(is_alive));
    running.map(|pid| Ok(serde_json::from_slice(&fs::read(folder.join(format!("engine-{pid}")))?)?)).collect()
}

#[test]
fn models_fill_sixteen_gpus_and_none_is_used_twice() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = start(folder.path())?;
    let file = write_tiny_model(folder.path())?;
    let add = |name: &str, options: &[&str]| {
        cluster.run(&[&["model", "add", &file, "--engine=stand-in", "--name", name], options].concat())
    };
    for (name, option) in [("one", "--replicas=10"), ("four", "--gpus=4"), ("two", "--gpus=2")] {
        stdout_of(add(name, &[option])?)?;
    }
    let replicas = wait_for_replicas(&cluster, 12)?;
    let notes = engines(folder.path())?;
    let mut seen: Vec<String> = notes
        .iter()
        .map(|note| format!("{} {} {}", note["arguments"][0], note["node"], note["gpus"]))
        .collect();
    seen.sort();
    assert_eq!(seen, replicas);
    let gpus =
        notes.iter().flat_map(|note| list(&note["gpus"]).iter().map(|gpu| format!("{} {gpu}", note["node"])));
    assert_eq!(gpus.collect::<BTreeSet<_>>().len(), 16);
    for note in &notes {
        assert_eq!(note["arguments"][1], list(&note["gpus"]).len().to_string(), "the tensor-parallel size");
    }
    let logs = ["node-1", "node-2"]
        .map(|node| files(&cluster.data_dir().join(node), "stand-in-one").unwrap_or_default());
    assert_eq!(logs.concat().len(), 10, "each process has its own log");
    stdout_of(cluster.run(&["generate", "abc", "--model=four", "--max-tokens=2"])?)?;

    let waiting = add("half", &["--gpus=0.5", "--replicas=4"])?;
    assert!(stderr_of(&waiting).contains("no node has a free GPU"), "{waiting:?}");
    stdout_of(cluster.run(&["model", "remove", "two"])?)?;
    wait_for_replicas(&cluster, 15)?;
    let notes = engines(folder.path())?;
    let half = notes.iter().find(|note| note["arguments"][0] == "half").context("an engine with a share")?;
    assert_eq!(half["arguments"], json!(["half", "1", "--fraction", "0.45"]));
    assert_eq!(files(folder.path(), "conflict-")?, [""; 0]);

    let rollout =
        cluster.run(&["model", "rollout", &file, "--engine=stand-in", "--name=four", "--gpus=2"])?;
    assert!(
        !rollout.status.success() && stderr_of(&rollout).contains("raise max_unavailable"),
        "{rollout:?}"
    );
    Ok(())
}
