//! A batch has one result and one usage record for each line, whichever process is killed, and goes with its tenant.
#![expect(clippy::print_stderr, reason = "the figures are for docs/reference/measurements.md")]
#![expect(clippy::disallowed_methods, reason = "real processes read the files")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster};
use helixflow_tests::program::{check_refusal, run_with, stdout_of};
use helixflow_tests::{python, workspace_root};
use serde_json::{Value, json};

const TENANT: &str = "acme-corp";

fn run_client(cluster: &TestCluster, coordinator: &str, arguments: &[&str]) -> Result<Value> {
    let key = stdout_of(cluster.run(&["key", "create", TENANT])?)?;
    let model = cluster.status()?["models"][0]["id"].as_str().context("a model")?.to_owned();
    let mut command = Command::new(python()?);
    command.arg(workspace_root().join("tests/scripts/batch_client.py")).arg(cluster.data_dir());
    let figures = stdout_of(command.args([coordinator, key.trim(), &model]).args(arguments).output()?)?;
    eprintln!("{arguments:?}: {figures}");
    Ok(serde_json::from_str(&figures)?)
}

/// Returns the folders with a file that contains a prompt.
fn folders_with_prompts(root: &Path) -> Result<BTreeSet<String>> {
    let files =
        String::from_utf8(Command::new("grep").args(["-rl", "Confidential"]).arg(root).output()?.stdout)?;
    Ok(files.lines().filter_map(|file| Some(file.rsplit_once('/')?.0.to_owned())).collect())
}

fn survive_kills(lines: usize) -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators=3", "--nodes=2"])?;

    // The first coordinator runs the batch, and another one has to take it over.
    stdout_of(cluster.run(&["coordinator", "transfer-leader", "1"])?)?;
    cluster.hold_restarts(true)?;

    let batch =
        run_client(&cluster, "coordinator-3", &["run", &lines.to_string(), "coordinator-1", "node-1"])?;
    cluster.hold_restarts(false)?;

    let export =
        cluster.wait_for_some("all coordinators", |_| cluster.json(&["tenant", "export", TENANT]).ok())?;
    let records =
        export["usage"].as_array().context("records")?.iter().filter(|record| record["operation"] == "chat");
    let ids: BTreeSet<_> = records.clone().map(|record| record["request_id"].as_str()).collect();
    assert_eq!([records.clone().count(), ids.len()], [lines; 2]);

    assert_eq!(
        records.map(|record| record["generated_tokens"].as_u64()).sum::<Option<u64>>(),
        batch["tokens"].as_u64()
    );
    assert_eq!(export["batches"].as_array().map(Vec::len), Some(2 + 2 * lines));

    let folders = folders_with_prompts(cluster.data_dir())?;
    assert!(folders.len() >= 2 && folders.iter().all(|folder| folder.ends_with("/batches")), "{folders:?}");

    stdout_of(cluster.run(&["tenant", "erase", TENANT, "--yes"])?)?;
    assert_eq!(folders_with_prompts(cluster.data_dir())?, [].into());

    Ok(())
}

#[test]
fn each_line_has_one_result_and_one_record_through_a_killed_leader_and_node() -> Result<()> {
    survive_kills(1500)
}

#[test]
fn the_command_runs_a_file_that_is_kept_in_the_object_store() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators=1", "--nodes=1"])?;
    let store = tempfile::tempdir()?;
    cluster
        .configure_coordinators(&format!("batches = {{ store = \"file://{}\" }}", store.path().display()))?;

    let line = |id: &str| json!({ "custom_id": id, "url": "/v1/completions", "body": { "model": TINY_MODEL, "prompt": ["Confidential", "b"], "max_tokens": 2 } });
    let run = |ids: [&str; 2]| {
        cluster.run_with_input(&["batch", "run", "-"], &format!("{}\n{}\n", line(ids[0]), line(ids[1])))
    };

    cluster.wait_for("a leader", |_| cluster.json(&["export", "--json"]).is_ok())?;
    check_refusal(&run(["a", "a"])?, 1, &["line 2: line 1 has the same custom_id"])?;
    assert_eq!(stdout_of(run(["a", "b"])?)?.matches("\"status_code\":200").count(), 2);
    assert_eq!(folders_with_prompts(cluster.data_dir())?, [].into());

    let folder = fs::read_dir(store.path().join("batches"))?.next().context("the cluster's folder")??.path();
    assert!(fs::read_dir(&folder)?.count() >= 3);

    stdout_of(cluster.run(&["tenant", "erase", "anonymous", "--yes"])?)?;
    assert_eq!(fs::read_dir(&folder)?.count(), 0);

    Ok(())
}

#[test]
fn a_waiting_batch_is_found_again_shown_to_admins_and_cancelled_by_them() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators=1", "--nodes=1"])?;
    let key = stdout_of(cluster.run(&["key", "create", TENANT])?)?;
    stdout_of(cluster.run(&["model", "scale", TINY_MODEL, "0"])?)?;
    cluster.wait_for("no replica", |_| {
        cluster.status().is_ok_and(|status| status["nodes"][0]["replicas"] == json!([]))
    })?;

    let line =
        json!({ "custom_id": "a", "url": "/v1/completions", "body": { "model": TINY_MODEL, "prompt": "a" } })
            .to_string();

    let folder = cluster.data_dir().to_string_lossy();
    let authorities = format!("{folder}/trusted.pem");
    std::fs::write(&authorities, stdout_of(cluster.run(&["certificate", "authorities"])?)?)?;

    let variables = [("HELIXFLOW_API_KEY", key.trim()), ("HELIXFLOW_AUTHORITIES", &authorities)];
    let as_tenant = |arguments: &[&str], input: &str| {
        run_with(&[arguments, &["--data-dir", &folder]].concat(), input, &variables)
    };
    let run = |input: &str| as_tenant(&["batch", "run", "-", "--timeout", "1"], input);
    check_refusal(&run(&line.replace("/v1", "v1"))?, 1, &["line 1: correct its url"])?;
    check_refusal(&run(&line)?, 1, &["the batch still runs"])?;
    check_refusal(&run(&line)?, 1, &["this file still runs as batch_"])?;

    cluster.wait_for("the reason", |_| {
        cluster
            .run(&["status"])
            .and_then(stdout_of)
            .is_ok_and(|text| text.contains("1 requests left; waiting"))
    })?;

    let listed = cluster.json(&["batch", "list", "--json"])?;
    assert!(listed[0]["tenant"] == TENANT && listed[1].is_null(), "{listed}");

    let id = listed[0]["id"].as_str().context("an id")?;
    check_refusal(&cluster.run(&["batch", "wait", id])?, 1, &[TENANT])?;
    stdout_of(cluster.run(&["batch", "cancel", id])?)?;
    check_refusal(&as_tenant(&["batch", "wait", id], "")?, 1, &["an admin has cancelled the batch"]).map(drop)
}

#[test]
#[ignore = "takes a minute: make verify-batches"]
fn five_thousand_lines_survive_the_same() -> Result<()> {
    survive_kills(5000)
}

#[test]
#[ignore = "takes minutes: make verify-batches"]
fn ten_times_the_lines_take_about_the_same_memory() -> Result<()> {
    let peak = |lines| {
        let cluster = TestCluster::start_tiny(&["--coordinators=1", "--nodes=1"])?;
        run_client(&cluster, "coordinator-1", &["run", lines])?["peak_mib"].as_f64().context("the memory")
    };
    let small = peak("5000")?;
    let large = peak("50000")?;
    assert!(large < 1.25 * small, "{small} MiB and {large} MiB");

    Ok(())
}

#[test]
#[ignore = "takes minutes: make verify-batches"]
fn the_latency_of_other_requests_is_measured_beside_a_batch() -> Result<()> {
    let cluster = TestCluster::start(&["--coordinators=1", "--nodes=1"])?;
    assert!(run_client(&cluster, "coordinator-1", &["latency", "2000"])?["answers"].as_u64() > Some(3));
    Ok(())
}
