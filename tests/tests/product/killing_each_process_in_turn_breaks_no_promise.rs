//! `helixflow chaos kill-each` kills each process of a local cluster in turn under load, and finds no violated invariant.
//!
//! `make verify-chaos` does the same on a larger cluster for many rounds.

use anyhow::{Context, Result};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::{check_refusal, run, stderr_of, stdout_of};
use serde_json::Value;

/// Returns the id and the address of each process.
fn identities(status: &Value) -> Vec<(&Value, &Value)> {
    let processes =
        ["coordinators", "nodes"].into_iter().filter_map(|kind| status[kind].as_array()).flatten();
    processes.map(|process| (&process["id"], &process["grpc"])).collect()
}

/// Asks the last coordinator, after an address at which nothing listens.
fn answer(cluster: &TestCluster) -> Result<String> {
    let endpoints = format!("127.0.0.1:1,{}", cluster.endpoints()?[2]);
    stdout_of(run(&["generate", "Hello", "--max-tokens=8", "--temperature=0", "--endpoint", &endpoints])?)
}

#[test]
fn every_promise_holds_while_each_process_is_killed_in_turn() -> Result<()> {
    let cluster = TestCluster::start(&["--nodes", "2", "--threads", "1"])?;
    let before = cluster.record()?;
    let status_before = cluster.status()?;
    let answer_before = answer(&cluster)?;

    let output = cluster.run(&["chaos", "kill-each", "--clients", "2", "--json"])?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{stdout}{}", stderr_of(&output));

    let report: Value = serde_json::from_str(&stdout).context("the report is not JSON")?;
    let steps = report["steps"].as_array().context("the report has no list of steps")?;
    assert_eq!(steps.len(), before.processes.len(), "each process was killed: {report}");
    assert_eq!(report["broken"], Value::Array(Vec::new()));

    for process in before.processes {
        let now = cluster.process(&process.id)?;
        assert_ne!(now.pid, process.pid, "{} was killed and runs again", process.id);
        assert_eq!((now.grpc, now.http), (process.grpc, process.http), "{} kept its addresses", process.id);
        assert_eq!(
            cluster.output().matches(&format!("{} ended with", process.id)).count(),
            1,
            "{}",
            cluster.output()
        );
    }

    // Wait for the status, since a restarted coordinator may still be applying its log.
    let has_same_replicas = |status: &Value| status["models"] == status_before["models"];
    let status = cluster
        .wait_for_some("the same replicas", |cluster| cluster.status().ok().filter(has_same_replicas))?;

    assert_eq!(identities(&status), identities(&status_before));
    assert_eq!(answer(&cluster)?, answer_before);

    Ok(())
}

#[test]
fn an_experiment_without_a_local_cluster_is_refused() -> Result<()> {
    check_refusal(&run(&["chaos", "kill-each"])?, 2, &["--data-dir"])?;
    let empty = tempfile::tempdir()?;
    let folder = empty.path().to_string_lossy().into_owned();
    check_refusal(
        &run(&["chaos", "kill-each", "--data-dir", &folder])?,
        1,
        &["no local cluster", "helixflow up"],
    )
}
