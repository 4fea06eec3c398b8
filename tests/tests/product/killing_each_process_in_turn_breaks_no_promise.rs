//! `helixflow chaos kill-each` kills each process of a local cluster in turn under load, and finds no violated invariant.
//!
//! `make verify-chaos` does the same on a larger cluster for many rounds.

use anyhow::{Context, Result};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::{check_refusal, run, stderr_of};
use serde_json::Value;

#[test]
fn every_promise_holds_while_each_process_is_killed_in_turn() -> Result<()> {
    let cluster = TestCluster::start(&["--nodes", "2", "--threads", "1"])?;
    let before = cluster.record()?;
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
        assert_eq!(now.grpc, process.grpc, "{} kept its address", process.id);
    }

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
