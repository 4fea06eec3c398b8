//! Popular libraries work in their default way with real models: for text, structured output, a tool loop and reasoning.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::stdout_of;
use helixflow_tests::{python, workspace_root};
use serde_json::json;

use crate::a_real_model_calls_tools::{MODEL, can_download};

const REASONING_MODEL: &str = "HuggingFaceTB/SmolLM3-3B";

/// Runs scripts, which check their own results, against a cluster with one model.
fn run(model: &str, scripts: &[(&Path, &str)], prepare: fn(&TestCluster) -> Result<()>) -> Result<()> {
    if !can_download(model)? {
        return Ok(());
    }

    let cluster = TestCluster::start_tiny(&["--coordinators=1", "--nodes=1"])?;
    cluster.add_model(&[model, "--context=2048"])?;
    prepare(&cluster)?;

    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let mut failed = Vec::new();
    for (program, script) in scripts {
        let mut command = Command::new(program);
        command.arg(workspace_root().join("tests/scripts").join(script)).args([&address, model]);
        let status = command.current_dir(workspace_root().join("target/tools/node-clients")).status();
        if !status.with_context(|| format!("starting {script}: use make verify-clients"))?.success() {
            failed.push(script);
        }
    }

    ensure!(failed.is_empty(), "{failed:?} failed; see above");
    Ok(())
}

/// Replaces the model by a copy whose default temperature is 0. The libraries send none, and sampled answers would make the test flaky.
fn make_greedy(cluster: &TestCluster) -> Result<()> {
    let prefix = format!("{}@", MODEL.replace('/', "--"));
    let copy = cluster.data_dir().join("greedy");
    let mut cached = std::fs::read_dir(cluster.data_dir().join("models"))?.flatten();
    let folder = cached.find(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
    std::fs::create_dir(&copy)?;

    for file in std::fs::read_dir(folder.context("the model's folder")?.path())?.flatten() {
        std::fs::write(copy.join(file.file_name()), std::fs::read(file.path())?)?;
    }

    std::fs::write(copy.join("generation_config.json"), r#"{"temperature": 0}"#)?;
    let file = cluster.data_dir().join("greedy.json");
    std::fs::write(
        &file,
        json!({ "deployments": { MODEL: { "model": copy, "context": 2048 } } }).to_string(),
    )?;
    stdout_of(cluster.run(&["apply", "--wait", "-f", &file.to_string_lossy()])?).map(drop)
}

#[test]
#[ignore = "needs the libraries: make verify-clients"]
fn each_library_works_unmodified() -> Result<()> {
    let python = workspace_root().join("target/tools/clients/bin/python");
    run(MODEL, &[(&python, "client_libraries.py"), (Path::new("node"), "client_libraries.mjs")], make_greedy)
}

#[test]
#[ignore = "downloads six gigabytes: make verify-clients"]
fn each_api_separates_the_reasoning_of_a_real_model() -> Result<()> {
    run(REASONING_MODEL, &[(&python()?, "real_reasoning.py")], |_| Ok(()))
}
