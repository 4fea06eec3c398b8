//! Ctrl-C or a crash of `up` ends every process of a local cluster, and `up` on the same directory restores it.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_tests::cluster::{TestCluster, is_alive};
use helixflow_tests::model_file;
use helixflow_tests::program::{check_refusal, run, stderr_of, stdout_of};
use serde_json::Value;
use tempfile::TempDir;

const OPTIONS: [&str; 4] = ["--nodes", "2", "--regions", "east,west"];

/// What a restart must preserve: cluster, ids, addresses, placements with their generations.
#[derive(Debug, PartialEq)]
struct DurableState {
    cluster: String,
    addresses: Vec<(String, String, String)>,
    nodes: Vec<(Value, Value)>,
    placed: Value,
}

fn durable_state(cluster: &TestCluster) -> Result<DurableState> {
    let record = cluster.record()?;
    let status = cluster.status()?;
    let nodes = status["nodes"].as_array().context("nodes")?;
    Ok(DurableState {
        cluster: record.cluster,
        addresses: record
            .processes
            .into_iter()
            .map(|process| (process.id, process.region, process.grpc))
            .collect(),
        nodes: nodes.iter().map(|node| (node["id"].clone(), node["grpc"].clone())).collect(),
        placed: status["models"].clone(),
    })
}

fn path(dir: &TempDir) -> Result<&str> {
    dir.path().to_str().context("the temporary path is not UTF-8")
}

#[test]
fn a_cluster_stops_completely_and_restarts_with_its_state() -> Result<()> {
    let cluster = TestCluster::start_tiny(&OPTIONS)?;
    let first = durable_state(&cluster)?;
    let record = cluster.record()?;
    let regions: Vec<&str> = record.processes.iter().map(|process| process.region.as_str()).collect();
    assert_eq!(
        regions,
        ["east", "west", "east", "east", "west"],
        "processes are assigned to the regions in turn"
    );
    a_second_up_is_refused(&cluster)?;

    let (status, dir) = cluster.stop()?;
    assert!(status.success(), "`up` exits with success after Ctrl-C: {status}");
    let alive: Vec<_> = record.processes.iter().filter(|process| is_alive(process.pid)).collect();
    assert!(alive.is_empty(), "Ctrl-C leaves no process: {alive:?}");
    check_refusal(
        &run(&["generate", "Hello", "--data-dir", path(&dir)?])?,
        1,
        &["no local cluster runs", "helixflow up"],
    )?;
    other_options_are_refused(&dir)?;
    let open = run(&["up", "--no-tls", "--data-dir", path(&dir)?])?;
    check_refusal(&open, 1, &["uses mTLS, which cannot be disabled"])?;

    let cluster = TestCluster::start_in(dir, &[], &[])?;
    assert_eq!(
        durable_state(&cluster)?,
        first,
        "the same directory restores the same cluster, without its options"
    );
    let (status, dir) = cluster.crash()?;
    assert_eq!(status.code(), None, "killed");

    // The kernel is still ending the children of the killed `up`: a restart waits for their ports.
    let cluster = TestCluster::start_in(dir, &OPTIONS, &[])?;
    assert_eq!(durable_state(&cluster)?, first, "also after a crash");
    Ok(())
}

fn a_second_up_is_refused(cluster: &TestCluster) -> Result<()> {
    let output = cluster.run(&[&["up", "--no-example"], &OPTIONS[..]].concat())?;
    check_refusal(&output, 1, &["another `helixflow up` is running in", "--data-dir"])?;
    assert!(cluster.status().is_ok(), "the first one keeps running");
    Ok(())
}

fn other_options_are_refused(dir: &TempDir) -> Result<()> {
    let output = run(&["up", "--no-example", "--nodes", "1", "--data-dir", path(dir)?])?;
    check_refusal(&output, 1, &["another layout", "--coordinators 3 --nodes 2 --regions east,west"])
}

/// Returns the default model's file with another context length.
fn model_with_context(tokens: u32) -> Result<Vec<u8>> {
    const KEY: &[u8] = b"llama.context_length";

    let mut bytes = RealDisk.read(&model_file()?)?;
    let key = bytes.windows(KEY.len()).position(|found| found == KEY).context("the model's context")?;
    // The key is followed by its type, then by its value.
    let value = key + KEY.len() + 4;
    bytes[value..value + 4].copy_from_slice(&tokens.to_le_bytes());
    Ok(bytes)
}

#[test]
fn a_model_that_does_not_fit_is_refused_at_once_and_disturbs_no_later_start() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let dir = tempfile::tempdir()?;
    // A model is known by its content, whatever its name ends with.
    let file = folder.path().join("long.bin");
    RealDisk.write_durably(&file, &model_with_context(16_000_000)?)?;
    let name = file.to_str().context("the temporary path is not UTF-8")?;
    let small = ["--coordinators", "1", "--nodes", "1", "--model", name, "--context", "16000000"];
    let refused =
        run(&[&["up", "--no-example", "--port=0", "--data-dir", path(&dir)?], &small[..]].concat())?;
    check_refusal(&refused, 1, &["long version", "lacks 1 of 1 replicas: it needs", "--context N"])?;

    let question = ["chat", "What color is the sky?", "--max-tokens", "16", "--json"];
    let answer = |cluster: &TestCluster| {
        let answer = cluster.json(&question)?;
        let text = answer["choices"][0]["text"].as_str().unwrap_or_default();
        ensure!(text.contains("blue"), "{answer}");
        Ok(answer["version"].clone())
    };
    let cluster = TestCluster::start_in(dir, &["--model", name, "--context", "2048"], &[])?;
    let short = answer(&cluster)?;
    assert!(stderr_of(&cluster.run(&["generate", &"word ".repeat(3000)])?).contains("2048"));
    let cluster = TestCluster::start_in(cluster.stop()?.1, &[], &[])?;
    assert_eq!(answer(&cluster)?, short, "the cluster starts as it was");

    RealDisk.write_durably(&file, &model_with_context(4096)?)?;
    let cluster = TestCluster::start_in(cluster.stop()?.1, &["--model", name], &[])?;
    assert_ne!(answer(&cluster)?, short, "a changed file is served anew");
    let models = &cluster.status()?["models"];
    assert_eq!(models.as_array().map(Vec::len), Some(1), "the older version makes room: {models}");
    Ok(())
}

#[test]
fn the_printed_commands_work_from_any_folder_also_with_several_models() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let other = folder.path().join("a second model.gguf");
    RealDisk.write_durably(&other, &model_with_context(4096)?)?;

    let other = other.to_str().context("the temporary path is not UTF-8")?;
    let first = model_file()?;
    let first = first.to_str().context("the model's path is not UTF-8")?;
    let options = ["--coordinators", "1", "--nodes", "1", "--model", first];
    let cluster = TestCluster::start_in(tempfile::tempdir()?, &options, &[])?;
    let cluster = TestCluster::start_in(cluster.stop()?.1, &["--model", other], &[])?;
    cluster.wait_for("the printed commands", |cluster| cluster.output().contains("Ctrl-C stops"))?;

    let output = cluster.output();
    for (command, options, expected) in [
        (" chat ", "--max-tokens 16", "blue"),
        (" generate ", "", "Paris"),
        (" status ", "", "a-second-model"),
    ] {
        let line = output.lines().find(|line| line.starts_with("  /") && line.contains(command));
        let line = line.with_context(|| format!("no{command}in {output}"))?;
        let ran = Command::new("sh")
            .args(["-c", &format!("{line} {options}")])
            .current_dir(folder.path())
            .output()?;
        let text = stdout_of(ran)?;
        assert!(text.contains(expected), "{line}: {text}");
    }

    Ok(())
}
