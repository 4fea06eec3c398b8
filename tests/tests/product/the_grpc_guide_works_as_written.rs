//! The commands and the program of `docs/start/grpc.md` run as they are written, and print what it shows. The engine is scripted.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::program::stdout_of;
use helixflow_tests::{python, workspace_root};

use crate::reasoning_and_calls_are_parsed::{MODEL, TEMPLATE, start_with};
use crate::the_tutorial_works_as_written::shows;

/// Returns the page's blocks of code in one language.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let starts = page.split("```").skip(1).step_by(2);
    starts.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// Splits a `console` block into its command and the output that it shows. The further lines of a command are indented.
fn command_and_output(block: &str) -> Result<(&str, &str)> {
    let is_end = |(position, _): &(usize, &str)| !block[position + 1..].starts_with(' ');
    let (end, _) = block.match_indices('\n').find(is_end).context("a command")?;

    Ok((block[..end].trim_start_matches("$ "), &block[end..]))
}

#[test]
fn grpcurl_and_python_print_what_the_guide_shows() -> Result<()> {
    let (cluster, _engine) = start_with(&["--nodes=1"], &byte_model::writer(TEMPLATE).to_bytes())?;
    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    let address = cluster.endpoints()?.remove(0);

    let page = fs::read_to_string(workspace_root().join("docs/start/grpc.md"))?;
    let folder = tempfile::tempdir()?;
    fs::write(
        folder.path().join("authorities.pem"),
        stdout_of(cluster.run(&["certificate", "authorities"])?)?,
    )?;
    fs::write(folder.path().join("ask.py"), blocks(&page, "python").concat())?;

    let with_packages = python()?.parent().context("a folder")?.display().to_string();
    let programs = format!("{with_packages}:{}", std::env::var("PATH")?);
    let function = blocks(&page, "bash").concat();

    let steps = blocks(&page, "console");
    assert_eq!(steps.len(), 5);

    for step in steps {
        let (command, shown) = command_and_output(step)?;
        let output = Command::new("timeout")
            .args(["60", "bash", "-c", &format!("{function}{command} 2>&1")])
            .current_dir(&folder)
            .env_clear()
            .envs([
                ("PATH", programs.as_str()),
                ("ADDRESS", &address),
                ("HELIXFLOW_API_KEY", key.trim()),
                ("MODEL", MODEL),
            ])
            .output()?;

        let printed = String::from_utf8_lossy(&output.stdout);
        ensure!(shows(&printed, shown), "{command}\nprinted:\n{printed}");
    }

    Ok(())
}
