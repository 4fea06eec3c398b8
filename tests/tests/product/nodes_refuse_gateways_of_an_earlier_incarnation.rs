//! After a cluster was restored from a backup, its nodes refuse requests of coordinators that still run with the old state.

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::fault_proxy::{FaultProxy, LinkFault};
use helixflow_tests::program::{check_refusal, run, stderr_of, stdout_of};
use serde_json::Value;

const REQUEST: [&str; 4] = ["generate", "Once upon a time", "--max-tokens", "4"];

/// Makes the first coordinator the only one of a cluster that is restored from this backup.
#[expect(clippy::disallowed_methods, reason = "an operator changes the configuration")]
fn restore(cluster: &TestCluster, backup: &str) -> Result<()> {
    let config = cluster.data_dir().join("coordinator-1/config.toml");
    let text = std::fs::read_to_string(&config)?;
    let changed = text.replace("coordinator-1\"", "coordinator-1/restored\"");
    ensure!(changed != text, "the configuration names no data_dir: {text}");

    std::fs::write(&config, changed)?;
    stdout_of(run(&["cluster", "restore", backup, "--config", config.to_str().context("a path")?])?)?;
    cluster.kill("coordinator-1").map(drop)
}

#[test]
fn an_old_coordinator_gets_no_answer_from_the_nodes_of_the_restored_cluster() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--nodes", "1", "--threads", "1"])?;
    let proxy = FaultProxy::between(&cluster, |_| ())?;
    let [restored, old] =
        ["coordinator-1", "coordinator-3"].map(|id| cluster.process(id).map(|process| process.grpc));
    let restored = restored?;
    let old = old?;
    let ask = |endpoint: &str| run(&[&REQUEST[..], &["--endpoint", endpoint]].concat());
    let answer = cluster.wait_for_some("a first answer", |_| ask(&old).and_then(stdout_of).ok())?;
    let backup = cluster.data_dir().join("state.backup");
    let backup = backup.to_str().context("the temporary path is not UTF-8")?;
    stdout_of(cluster.run(&["cluster", "backup", backup])?)?;

    // The old coordinators would stop as soon as they met the new one.
    cluster.freeze("coordinator-2", true)?;
    proxy.set_faults(|from, to| match (from, to) {
        ("coordinator-1", "coordinator-3") | ("coordinator-3", "coordinator-1") => LinkFault::Lose,
        _ => LinkFault::None,
    });
    restore(&cluster, backup)?;
    cluster.wait_for("the node to follow the restored cluster", |cluster| {
        let actors = cluster.json(&["node", "inspect", "--json"]).map(|actors| actors.to_string());
        actors
            .is_ok_and(|actors| actors.contains("of incarnation ") && !actors.contains("of incarnation 1\""))
    })?;
    // A coordinator that has just started learns only from a report that the replica is ready.
    let again = cluster.wait_for_some("a ready replica", |_| {
        ask(&restored).ok().filter(|output| !stderr_of(output).contains("is still loading"))
    })?;
    assert_eq!(stdout_of(again)?, answer);
    let status: Value = serde_json::from_str(&stdout_of(run(&["status", "--json", "--endpoint", &old])?)?)?;
    assert_eq!(status["nodes"][0]["replicas"][0]["phase"], "ready", "the old coordinator knows the replica");
    check_refusal(&ask(&old)?, 1, &["send the request again"])
}
