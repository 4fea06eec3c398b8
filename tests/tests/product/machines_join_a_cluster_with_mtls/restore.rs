//! All coordinators and the admin's certificate are lost, and one command restores the cluster from a backup.

use helixflow_tests::cluster::{TINY_MODEL, write_tiny_model};

use super::*;

#[test]
fn one_command_restores_a_cluster_on_an_empty_machine() -> Result<()> {
    let mut machines = Machines::new(USUAL)?;
    let port = free_ports()?.to_string();
    let backup = machines.path("state.backup");
    let address = format!("127.0.0.1:{port}");
    let [first, second] = ["first", "second"].map(|name| machines.path(name));
    let place = ["--advertise", "127.0.0.1", "--port", &port];
    machines.run(&[&["init", "--region", "eu-1", "--dir", &first], &place[..]].concat())?;
    machines.start("first", "coordinator")?;
    machines.wait_for("a leader", |status| status["leader"].is_u64())?;
    machines.join("node", "node", &address, &["--machine-name", "gpu-1"])?;
    machines.run(&["model", "add", &write_tiny_model(machines.folder.path())?])?;
    let is_served =
        |status: &Value| count(status, "nodes", |node| node["replicas"][0]["phase"] == "ready") == 1;
    machines.wait_for("a replica", is_served)?;
    machines.run(&["cluster", "backup", &backup])?;

    drop(machines.running.remove(0));
    for lost in ["first", "ann"] {
        std::fs::remove_dir_all(machines.path(lost))?;
    }
    let restore = [&["cluster", "restore", &backup, "--dir", &second], &place[..]].concat();
    assert!(machines.run(&restore)?.contains("The nodes return by themselves"));
    check_refusal(&machines.run_as("ann", &restore, &[])?, 1, &["exists already"])?;
    machines.start("second", "coordinator")?;
    machines.wait_for("the node", |status| status["leader"] == 2 && is_served(status))?;
    machines.wait_for("an answer", |_| {
        machines.run(&["generate", "--model", TINY_MODEL, "--max-tokens", "1", "a"]).is_ok()
    })?;

    // A reinstalled machine takes its old place by its name.
    drop(machines.running.remove(0));
    machines.wait_for("the loss of the node", |status| status["nodes"][0]["health"] == "lost")?;
    let old_address = machines.status()?["nodes"][0]["grpc"].clone();
    machines.join("reinstalled", "node", &address, &["--machine-name", "gpu-1"])?;
    machines
        .wait_for("the same node", |status| status["nodes"][0]["grpc"] != old_address && is_served(status))?;
    assert_eq!(count(&machines.status()?, "nodes", |_| true), 1);
    Ok(())
}
