//! `up` goes on restarting a killed process while its own files cannot be written. `killing_each_process_in_turn_breaks_no_promise` has
//! the ordinary restarts.

use std::fs::OpenOptions;

use anyhow::{Context, Result};
use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_tests::cluster::{TestCluster, is_alive};
use helixflow_tests::program::run;
use serde_json::Value;

const OPTIONS: [&str; 2] = ["--nodes", "2"];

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
