//! A full fleet can be drained, a dead machine can be removed, and a clone does not displace its original.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs::{self, File};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TestCluster, free_ports};
use helixflow_tests::program::{TestProcess, check_refusal, stdout_of};
use helixflow_tests::{binary, http};
use serde_json::{Value, json};

fn node(cluster: &TestCluster, index: usize) -> Value {
    cluster.status().unwrap_or_default()["nodes"][index].clone()
}

#[test]
fn a_node_of_a_full_fleet_is_drained_and_removed() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators", "1", "--nodes", "2"])?;
    let address = cluster.process("node-2")?.grpc;
    let kept = usize::from(node(&cluster, 0)["grpc"] == json!(address));
    let name = format!("node-{}", 2 - kept);
    check_refusal(
        &cluster.run(&["node", "cordon", &name, "node-7"])?,
        1,
        &["no node-7", "nothing was changed"],
    )?;
    assert!(stdout_of(cluster.run(&["node", "uncordon", &name])?)?.contains("nothing changed"));
    check_refusal(&cluster.run(&["node", "remove", &name])?, 1, &["still runs"])?;

    stdout_of(cluster.run(&["node", "drain", &name, "--force"])?)?;
    assert_eq!(node(&cluster, kept)["replicas"][0]["phase"], "ready");
    cluster.hold_restarts(true)?;
    cluster.kill("node-2")?;
    let awaited = cluster.run(&["node", "uncordon", "--wait", "--timeout=6", &name]);
    let removed = cluster.run(&["node", "remove", &name]);
    cluster.hold_restarts(false)?;

    // Only a drained node may be off without a notification, so the drain lasts until the node is back.
    check_refusal(&awaited?, 1, &["--timeout has passed", "nothing was changed"])?;
    stdout_of(removed?)?;
    check_refusal(&cluster.run(&["node", "remove", &name])?, 1, &["there is no node-"])?;
    let events = cluster.json(&["events", &name, "--json"])?;
    let reasons: Vec<_> = events.as_array().context("a list")?.iter().map(|event| &event["reason"]).collect();
    assert!(
        reasons.ends_with(&[
            &json!("NodeDraining"),
            &json!("ReplicaRemoved"),
            &json!("NodeLost"),
            &json!("NodeRemoved")
        ]),
        "{events}"
    );

    // `up` starts the machine again, with its revoked certificate.
    let log = || fs::read_to_string(cluster.data_dir().join("logs/node-2.log")).unwrap_or_default();
    cluster.wait_for("the refusal", |_| log().matches("cannot watch the desired state").count() > 2)?;
    assert_eq!(node(&cluster, 1), Value::Null);
    Ok(())
}

#[test]
fn a_clone_is_reported_and_the_original_returns_after_it() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators", "1", "--nodes", "1"])?;
    let original = cluster.process("node-1")?;
    let root = cluster.data_dir();
    let port = free_ports()?;
    let address = format!("127.0.0.1:{port}");
    let probes = format!("127.0.0.1:{}", port + 100);
    let original_probes = original.http.context("an HTTP port")?;
    ensure!(Command::new("cp").current_dir(root).args(["-r", "node-1", "clone"]).status()?.success());
    let file = root.join("clone/config.toml");
    let config = fs::read_to_string(&file)?.replace("/node-1", "/clone");
    fs::write(&file, config.replace(&original.grpc, &address).replace(&original_probes, &probes))?;
    let mut command = Command::new(binary()?);
    let clone = TestProcess::start(
        command.args(["node", "run", "--config"]).arg(&file).stderr(File::create(root.join("clone.log"))?),
    )?;
    let wait_for_refusal = |accepted: &str, refused: &str, probes: &str| {
        let warning = format!("the one at {accepted} serves, and the one at {refused} is refused");
        cluster.wait_for(&warning, |cluster| {
            cluster.status().is_ok_and(|status| status["warnings"].to_string().contains(&warning))
                && http::get(probes, "/readyz")
                    .is_ok_and(|(code, text)| code == 503 && text.contains(&warning))
        })
    };
    wait_for_refusal(&original.grpc, &address, &probes)?;
    assert_eq!(node(&cluster, 0)["grpc"], original.grpc);

    cluster.freeze("node-1", true)?;
    // Until the clone has reported, the original would get its place back at once.
    let generate = ["generate", "--max-tokens", "1", "--timeout", "2", "a"];
    let displaced = cluster.wait_for("the clone", |cluster| {
        node(cluster, 0)["grpc"] == address && cluster.run(&generate).and_then(stdout_of).is_ok()
    });
    cluster.freeze("node-1", false)?;
    displaced?;
    wait_for_refusal(&address, &original.grpc, &original_probes)?;

    drop(clone);
    cluster.wait_for("the original", |cluster| {
        node(cluster, 0)["grpc"] == original.grpc
            && cluster.run(&["generate", "--max-tokens", "1", "a"]).and_then(stdout_of).is_ok()
    })?;
    assert_eq!(http::get(&original_probes, "/readyz")?.0, 200);
    Ok(())
}
