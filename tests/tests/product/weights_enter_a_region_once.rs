//! The nodes of a region download a model once, in ranges, and an admin fetches, lists and prunes their weights.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TestCluster, write_tiny_model};
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::stand_in_hub::{HubFile, StandInHub};
use serde_json::json;

const SIZE: usize = 50 << 20;

/// Starts three nodes, each with a weights directory of its own.
fn start(hub: &StandInHub, model: &str) -> Result<TestCluster> {
    let options = ["--coordinators=1", "--nodes=3", "--model", model];
    let cluster = TestCluster::start_in(
        tempfile::tempdir()?,
        &options,
        &[("HF_ENDPOINT", &hub.endpoint), ("HF_TOKEN", "")],
    )?;
    stdout_of(cluster.run(&["model", "remove", "tiny"])?)?;

    for node in ["node-1", "node-2", "node-3"] {
        let path = cluster.data_dir().join(node).join("config.toml");
        let mut config: toml::Table = fs::read_to_string(&path)?.parse()?;
        config["weights_dir"] = path.with_file_name("own").display().to_string().into();
        fs::write(&path, config.to_string())?;
        cluster.restart(node)?;
    }

    cluster.wait_for("the nodes", |cluster| cluster.run(&["weights", "list"]).and_then(stdout_of).is_ok())?;
    Ok(cluster)
}

#[test]
fn nodes_share_a_download_and_a_damaged_copy_is_not_passed_on() -> Result<()> {
    let hub = StandInHub::start()?;
    let folder = tempfile::tempdir()?;
    let tiny = write_tiny_model(folder.path())?;
    let mut content = fs::read(&tiny)?;
    content.resize(SIZE, 7);
    let file = HubFile::from(content);
    let name = format!("own/{}.gguf", file.sha256);
    hub.publish("acme/large", [("model.gguf".to_owned(), file)]);
    let cluster = start(&hub, &tiny)?;
    let run = |line: &str| stdout_of(cluster.run(&line.split(' ').collect::<Vec<_>>())?);
    let downloaded = || hub.state().downloads.drain(..).map(|(_, range)| range.count()).collect::<Vec<_>>();
    check_refusal(&cluster.run(&["weights", "fetch", "m"])?, 1, &["deploy it first"])?;
    let file = json!({ "deployments": { "m": { "model": "acme/large", "replicas": 0 } } });
    stdout_of(cluster.run_with_input(&["apply", "-f", "-"], &file.to_string())?)?;
    downloaded();
    hub.state().requests.clear();

    assert_eq!(run("weights fetch m")?.matches("has the weights of m").count(), 3);
    let ranges = downloaded();
    assert_eq!((ranges.iter().sum::<usize>(), ranges.len()), (SIZE, 7));
    assert!(hub.state().requests.iter().filter(|line| line.contains("/resolve/")).count() <= 4);
    assert_eq!(run("weights prune")?.matches("50.0 MiB used").count(), 3);

    assert_eq!(run("weights prune m --node 2,3")?.matches("50.0 MiB deleted").count(), 2);
    fs::write(cluster.data_dir().join("node-1").join(&name), vec![1; SIZE])?;
    run("weights fetch m --node 3")?;
    assert_eq!(downloaded().iter().sum::<usize>(), SIZE);

    run("weights prune --all --node 1")?;
    hub.state().repositories.clear();
    run("weights fetch m --node 2")?;
    run("model remove m")?;
    cluster.wait_for("the removal", |_| {
        run("weights list m").is_ok_and(|table| table.matches("removed").count() == 2)
    })?;
    let pruned = cluster.json(&["weights", "prune", "--json"])?;
    assert!(pruned.as_array().context("nodes")?.iter().all(|node| node["used_bytes"] == 0), "{pruned}");
    Ok(())
}
