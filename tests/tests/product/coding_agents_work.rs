//! Codex, Claude Code and OpenCode run a model's command and return its output, with the settings of docs/clients.md. The engine is
//! scripted, and never closes the reasoning before its call.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::program::stdout_of;
use helixflow_tests::workspace_root;
use serde_json::json;

use crate::reasoning_and_calls_are_parsed::{MODEL, TEMPLATE, start_with};

/// The agents' first prompts have up to 100,000 bytes, and the model has a token for each.
const CONTEXT: u32 = 400_000;
/// Each agent's section of the manual, the file for its settings, its command, and its shell tool with the argument.
#[rustfmt::skip]
const AGENTS: [[&str; 5]; 3] = [
    ["Codex", ".codex/config.toml", "codex exec --skip-git-repo-check -c analytics.enabled=false -c features.plugins=false", "exec_command", "cmd"],
    ["Claude Code", "settings.sh", ". ./settings.sh; claude --allowedTools=Bash --print", "Bash", "command"],
    ["OpenCode", "opencode.json", "opencode run", "bash", "command"],
];
/// Variables that keep the agents from calling their makers.
const OFFLINE: [&str; 4] = [
    "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC",
    "OPENCODE_DISABLE_AUTOUPDATE",
    "OPENCODE_DISABLE_DEFAULT_PLUGINS",
    "OPENCODE_DISABLE_MODELS_FETCH",
];

/// Returns the first code block of a section, for this cluster.
fn settings(section: &str, address: &str) -> Result<String> {
    let page = fs::read_to_string(workspace_root().join("docs/clients.md"))?;
    let block = page
        .split_once(&format!("### {section}\n"))
        .and_then(|(_, rest)| rest.split("```").nth(1)?.split_once('\n'));
    let block = block.context("a code block")?.1.trim_end_matches("claude\n").replace("HOST:8000", address);
    let block = block.replace("MODEL\"", &format!("{MODEL}\"")).replace("=MODEL", &format!("={MODEL}"));
    Ok(block.replace("131072", &CONTEXT.to_string()))
}

#[test]
#[ignore = "needs the agents: make verify-clients"]
fn each_agent_runs_a_command_and_reports_its_output() -> Result<()> {
    let (cluster, engine) = start_with(
        &["--nodes=1", &format!("--context={CONTEXT}")],
        &byte_model::with_context(TEMPLATE, CONTEXT).to_bytes(),
    )?;
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let programs = workspace_root().join("target/tools/coding-agents/node_modules/.bin");
    for [name, file, program, tool, argument] in AGENTS {
        let call = format!(
            "<think>\nI will look.\n<tool_call>\n<function={tool}>\n<parameter={argument}>\ncat tide.txt\n</parameter>\n</function>\n</tool_call>"
        );
        fs::write(
            engine.path().join("script"),
            json!({ "ebb-at-0615": "Low water is at 06:15.", "low-water": call }).to_string(),
        )?;
        let home = tempfile::tempdir()?;
        fs::create_dir(home.path().join(".codex"))?;
        fs::write(home.path().join(file), settings(name, &address)?)?;
        fs::write(home.path().join("tide.txt"), "ebb-at-0615\n")?;
        let mut command = Command::new("timeout");
        command
            .args(["300", "sh", "-c", &format!("{program} 'When is low-water?'")])
            .current_dir(&home)
            .stdin(Stdio::null());
        command
            .env_clear()
            .env("HOME", home.path())
            .env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH")?));
        command.env("HELIXFLOW_API_KEY", "none").envs(OFFLINE.map(|variable| (variable, "1")));
        let answer = stdout_of(command.output()?).context(name)?;
        ensure!(answer.trim() == "Low water is at 06:15.", "{name}: {answer}");
        println!("ok     {name}");
    }
    Ok(())
}
