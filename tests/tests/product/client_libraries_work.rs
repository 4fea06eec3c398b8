//! Popular libraries work in their default way with real models: for text, structured output, a tool loop and reasoning.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::{python, workspace_root};

use crate::a_real_model_calls_tools::{MODEL, can_download};

const REASONING_MODEL: &str = "HuggingFaceTB/SmolLM3-3B";

/// Runs scripts, which check their own results, against a cluster with one model.
fn run(model: &str, scripts: &[(&Path, &str)]) -> Result<()> {
    if !can_download(model)? {
        return Ok(());
    }
    let cluster = TestCluster::start_tiny(&["--coordinators=1", "--nodes=1"])?;
    cluster.add_model(&[model, "--context=2048"])?;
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

#[test]
#[ignore = "needs the libraries: make verify-clients"]
fn each_library_works_unmodified() -> Result<()> {
    let python = workspace_root().join("target/tools/clients/bin/python");
    run(MODEL, &[(&python, "client_libraries.py"), (Path::new("node"), "client_libraries.mjs")])
}

#[test]
#[ignore = "downloads six gigabytes: make verify-clients"]
fn each_api_separates_the_reasoning_of_a_real_model() -> Result<()> {
    run(REASONING_MODEL, &[(&python()?, "real_reasoning.py")])
}
