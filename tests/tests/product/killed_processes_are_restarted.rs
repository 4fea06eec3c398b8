//! `up` restarts a killed process with its identity and data, while the cluster continues to serve requests.

use std::fs::OpenOptions;

use anyhow::{Context, Result};
use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_tests::cluster::{TestCluster, is_alive};
use helixflow_tests::program::{run, stdout_of};
use serde_json::Value;

const OPTIONS: [&str; 2] = ["--nodes", "2"];

/// Returns the ids and addresses of all processes, which must survive a crash.
fn identities(status: &Value) -> Vec<(Value, Value)> {
    let members = status["coordinators"].as_array().into_iter().flatten();
    let nodes = status["nodes"].as_array().into_iter().flatten();
    members.chain(nodes).map(|process| (process["id"].clone(), process["grpc"].clone())).collect()
}

/// Returns whether all three coordinators answer and report a leader and two live nodes with a ready replica each.
fn is_healthy(cluster: &TestCluster) -> Result<bool> {
    for endpoint in cluster.endpoints()? {
        let output = run(&["status", "--json", "--timeout", "5", "--endpoint", &endpoint])?;
        if !output.status.success() {
            return Ok(false);
        }

        let status: Value = serde_json::from_slice(&output.stdout)?;
        let nodes = status["nodes"].as_array().context("nodes")?;
        let ready =
            nodes.iter().filter(|n| n["health"] == "live" && n["replicas"][0]["phase"] == "ready").count();

        // A status is a stale read, and a restarted coordinator learns of the leader before it has applied the whole log.
        let is_placed =
            status["models"][0]["replicas"].as_array().is_some_and(|replicas| replicas.len() == 2);
        if ready != 2 || !is_placed || !status["leader"].is_u64() {
            return Ok(false);
        }
    }

    Ok(true)
}

/// Kills a process and checks that it restarts with its identity and without effect on the others.
fn check_restart(cluster: &TestCluster, id: &str) -> Result<()> {
    let record = cluster.record()?;
    let status = cluster.status()?;
    let answer = generate(cluster)?;
    let killed = cluster.kill(id)?;
    cluster.wait_for(&format!("{id} to run again"), |c| {
        c.process(id).is_ok_and(|now| now.pid != killed.pid && is_alive(now.pid))
    })?;

    cluster.wait_for("the cluster to be healthy", |c| is_healthy(c).unwrap_or(false))?;
    let now = cluster.record()?;
    assert_eq!(now.cluster, record.cluster);

    for (before, after) in record.processes.iter().zip(&now.processes) {
        assert_eq!((&before.id, &before.grpc, &before.http), (&after.id, &after.grpc, &after.http));
        assert_eq!(before.pid != after.pid, before.id == id, "only {id} was restarted: {before:?} {after:?}");
    }

    let status_now = cluster.status()?;
    assert_eq!(identities(&status_now), identities(&status));
    assert_eq!(status_now["models"], status["models"], "no replica was moved");
    assert_eq!(generate(cluster)?, answer);
    assert!(cluster.output().contains(&format!("{id} ended with signal: 9")), "{}", cluster.output());

    Ok(())
}

fn generate(cluster: &TestCluster) -> Result<String> {
    stdout_of(cluster.run(&["generate", "Hello", "--max-tokens", "8", "--temperature", "0"])?)
}

#[test]
fn a_killed_leader_restarts_with_its_identity() -> Result<()> {
    let cluster = &TestCluster::start_tiny(&OPTIONS)?;
    let leader = cluster.status()?["leader"].as_u64().context("a leader")?;
    check_restart(cluster, &format!("coordinator-{leader}"))
}

#[test]
fn a_killed_node_restarts_with_its_identity() -> Result<()> {
    let cluster = &TestCluster::start_tiny(&OPTIONS)?;
    check_restart(cluster, "node-2")
}

#[test]
fn a_process_that_cannot_be_restarted_or_recorded_does_not_end_the_cluster() -> Result<()> {
    let cluster = &TestCluster::start_tiny(&OPTIONS)?;
    let file = |name: &str| cluster.data_dir().join(name);

    // A log that has become long is rotated meanwhile.
    OpenOptions::new().append(true).open(file("logs/node-1.log"))?.set_len(17 << 20)?;
    cluster.wait_for("a shorter log", |_| file("logs/node-1.log.1").exists())?;

    // Without its folder no log can be opened, and a folder in place of the temporary file keeps the record from being
    // written, as a full disk does.
    RealDisk.rename_durably(&file("logs"), &file("logs.away"))?;
    std::fs::create_dir(file("cluster.json.tmp"))?;

    let killed = cluster.kill("node-2")?;
    cluster.wait_for("a failed restart", |cluster| cluster.output().contains("node-2 cannot be started"))?;
    RealDisk.rename_durably(&file("logs.away"), &file("logs"))?;

    cluster
        .wait_for("a failed write", |cluster| cluster.output().contains("cluster.json cannot be accessed"))?;
    std::fs::remove_dir(file("cluster.json.tmp"))?;
    cluster.wait_for("node-2 to be recorded", |cluster| {
        cluster.process("node-2").is_ok_and(|now| now.pid != killed.pid && is_alive(now.pid))
    })?;

    cluster.wait_for("the cluster to be healthy", |cluster| is_healthy(cluster).unwrap_or(false))
}

#[test]
fn the_client_skips_an_unreachable_coordinator() -> Result<()> {
    let cluster = &TestCluster::start_tiny(&OPTIONS)?;
    // Nothing listens on port 1.
    let endpoints = format!("127.0.0.1:1,{}", cluster.endpoints()?[2]);
    let status: Value =
        serde_json::from_str(&stdout_of(run(&["status", "--json", "--endpoint", &endpoints])?)?)?;
    assert_eq!(status["coordinator"], 3);

    let text = stdout_of(run(&["generate", "2 + 2 =", "--max-tokens", "2", "--endpoint", &endpoints])?)?;
    assert!(!text.trim().is_empty());

    Ok(())
}
