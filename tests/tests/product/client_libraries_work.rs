//! Popular libraries work in their default way: for text and structured output with the default model, and for a tool loop with
//! a scripted engine, because the default model has not been trained to call tools. The scripts check the results.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::cluster::{TestCluster, free_ports};
use helixflow_tests::program::{TestProcess, stdout_of};
use helixflow_tests::{python, workspace_root};
use serde_json::json;

const MODEL: &str = "smollm2-135m-instruct";
const AGENT: &str = "agent";
const TEMPLATE: &str = "{{ tools | tojson }}{% for message in messages %}{{ message | tojson }}{% endfor %}";

/// Starts the engine of [`AGENT`], and returns it with the option that attaches it.
fn start_agent(folder: &Path) -> Result<(TestProcess, String)> {
    let call = r#"Let me look. <tool_call>{"name": "weather", "arguments": {"city": "Oslo"}}</tool_call>"#;
    fs::write(
        folder.join("script"),
        json!({ "rain in Oslo": "There is rain in Oslo.", "weather": call }).to_string(),
    )?;
    fs::write(folder.join("no-worker"), "")?;
    let (port, file) = (free_ports()?, folder.join("engine.toml"));
    let engine = json!({ "name": "scripted", "dialect": "completions", "address": format!("127.0.0.1:{port}"), "models": [AGENT] });
    fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;
    let mut command = Command::new(python()?);
    command.arg(workspace_root().join("tests/scripts/stand_in_engine.py")).arg(port.to_string()).arg(folder);
    Ok((TestProcess::start(&mut command)?, format!("--engine={}", file.display())))
}

#[test]
#[ignore = "needs the libraries: make verify-clients"]
fn each_library_works_unmodified() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (_engine, engine) = start_agent(folder.path())?;
    let options = ["--coordinators", "1", "--nodes", "1", "--model", MODEL, &engine];
    let cluster = TestCluster::start(&options)?;
    let file = folder.path().join(format!("{AGENT}.gguf"));
    fs::write(&file, byte_model::writer(TEMPLATE).to_bytes())?;
    stdout_of(cluster.run(&["model", "add", &file.to_string_lossy()])?)?;
    let ask = ["generate", "--model", AGENT, "a", "--max-tokens", "1"];
    cluster.wait_for("the scripted model", |cluster| {
        cluster.run(&ask).is_ok_and(|output| output.status.success())
    })?;

    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let (tools, scripts) = (workspace_root().join("target/tools"), workspace_root().join("tests/scripts"));
    let run = |program: &Path, script: &str| {
        let mut command = Command::new(program);
        command
            .arg(scripts.join(script))
            .args([&address, MODEL, AGENT])
            .current_dir(tools.join("node-clients"));
        command.status().with_context(|| format!("starting {script}: use make verify-clients"))
    };
    let statuses = [
        run(&tools.join("clients/bin/python"), "client_libraries.py")?,
        run(Path::new("node"), "client_libraries.mjs")?,
    ];
    ensure!(statuses.iter().all(|status| status.success()), "a library has failed; see above");
    Ok(())
}
