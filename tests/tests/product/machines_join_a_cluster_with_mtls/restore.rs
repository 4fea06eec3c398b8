//! Coordinators and the admin's certificate are lost, and the cluster is restored from a backup or from its coordinator's machine.

use helixflow_coordinator::raft::Backup;
use helixflow_env::certificates::{AuthorityFiles, CertificateAuthority, Subject};
use helixflow_model::Identity;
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

fn problem(status: &Value, name: &str) -> Option<String> {
    let problem = status["problems"].as_array()?.iter().find(|problem| problem["name"] == name)?;
    Some(problem["cause"].as_str()?.to_owned())
}

/// Starts a cluster of one coordinator in the folder `first`, and returns its port.
fn found(machines: &mut Machines) -> Result<String> {
    let port = free_ports()?.to_string();
    let dir = machines.path("first");

    machines.run(&[
        "init",
        "--region",
        "eu-1",
        "--dir",
        &dir,
        "--advertise",
        "127.0.0.1",
        "--port",
        &port,
    ])?;
    machines.start("first", "coordinator")?;
    machines.wait_for("a leader", |status| status["leader"].is_u64())?;
    Ok(port)
}

#[test]
fn a_rehearsal_takes_nothing_and_a_restore_adopts_the_running_engine() -> Result<()> {
    let mut machines = Machines::new(USUAL)?;
    let port = found(&mut machines)?;

    // Nobody has asked for this backup, which knows neither the node nor the model.
    let backups = machines.path("first/coordinator/backups");
    machines.wait_for("a backup", |_| {
        std::fs::read_dir(&backups).is_ok_and(|mut files| files.next().is_some())
    })?;
    assert_eq!(std::fs::metadata(&backups)?.permissions().mode() & 0o777, 0o700);
    assert!(problem(&machines.status()?, "BackupsOnOneMachine").is_some());

    machines.join("node", "node", &format!("127.0.0.1:{port}"), &[])?;
    let model = write_tiny_model(machines.folder.path())?;
    let generate = ["generate", "--model", TINY_MODEL, "--max-tokens", "1", "a"];
    machines.run(&["model", "add", &model])?;
    machines.wait_for("an answer", |_| machines.run(&generate).is_ok())?;

    let restore = |machines: &Machines, user: &str, dir: &str, port: &str| {
        let dir = machines.path(dir);
        machines.run_as(
            user,
            &["cluster", "restore", &backups, "--dir", &dir, "--advertise", "127.0.0.1", "--port", port],
            &[],
        )
    };

    let events = machines.run(&["events", "--json"])?;
    stdout_of(restore(&machines, "bob", "rehearsal", &free_ports()?.to_string())?)?;
    machines.start("rehearsal", "coordinator")?;
    machines.wait_for("the rehearsal to know what it is", |_| {
        let status = machines.run_as("bob", &["status"], &[]).and_then(stdout_of);
        status.is_ok_and(|status| status.contains("restored while the original was running"))
    })?;
    machines.run(&generate)?;
    assert_eq!(machines.run(&["events", "--json"])?, events, "the living cluster has noticed nothing");

    drop(machines.running.remove(0));
    let warning = stderr_of(&restore(&machines, "ann", "second", &port)?);
    assert!(warning.contains("revoked after"), "{warning}");
    machines.start("second", "coordinator")?;

    machines.wait_for("the unknown engine", |status| problem(status, "UnknownEngine").is_some())?;
    assert!(machines.run(&generate).is_err(), "an unknown engine gets no requests");
    check_refusal(
        &machines.run_as("ann", &["cluster", "stop-unknown", "replica-2"], &[])?,
        1,
        &["no unknown engine"],
    )?;

    machines.run(&["model", "add", &model])?;
    machines.wait_for("an answer", |_| machines.run(&generate).is_ok())?;
    assert_eq!(problem(&machines.status()?, "UnknownEngine"), None);

    let log = std::fs::read_to_string(machines.path("node.log"))?;
    assert_eq!(log.matches("shard assigned").count(), 1, "the engine has started once: {log}");
    Ok(())
}

#[test]
fn an_admin_who_has_been_away_for_a_month_gets_in_on_the_coordinators_machine() -> Result<()> {
    let mut machines = Machines::new(USUAL)?;
    found(&mut machines)?;
    let file = machines.path("state.backup");
    machines.run(&["cluster", "backup", &file])?;

    // The certificate that the admin would have after a month.
    let backup = Backup::from_bytes(&std::fs::read(&file)?)?;
    let cluster = backup.identity().context("a cluster")?.0;
    let authority = &backup.state.trust().authorities()[0];
    let files = AuthorityFiles { key: authority.key.0.clone(), certificate: authority.certificate.clone() };

    let identity = Identity::operator("first")?;
    let subject = Subject {
        cluster,
        identity: &identity,
        hosts: &[],
        issued_at: 1,
        life: Duration::from_hours(7 * 24),
    };
    let expired = CertificateAuthority::open(&files)?.issue_with_key(
        &subject,
        backup.taken_unix_ms - 30 * 86_400_000,
        1,
    )?;
    let path = machines.path(&format!("ann/.config/helixflow/identity-{cluster}.pem"));
    std::fs::write(&path, format!("{expired}{}", files.certificate))?;

    let elsewhere =
        machines.run_as("bob", &["status", "--endpoint", "127.0.0.1:1", "--identity", &path], &[])?;
    check_refusal(&elsewhere, 1, &["has expired", "helixflow certificate recover"])?;
    machines.run(&["key", "create", "acme"])?;

    machines.run(&["certificate", "revoke", "operator", "first"]).ok();
    assert!(machines.status().is_err(), "a revoked certificate stays refused");

    machines.run(&["certificate", "recover", "--config", &machines.path("first/coordinator.toml")])?;
    let audit = machines.run(&["audit", "--json"])?;
    assert_eq!(audit.matches("RecoverAdmin").count(), 2, "{audit}");
    Ok(())
}
