//! `helixflow completion`: prints a shell completion script.

use std::process::ExitCode;

use clap_complete::Shell;

use crate::output::terminal;

/// Options of `completion`.
#[derive(Debug, clap::Args)]
#[command(after_help = "For this session:  source <(helixflow completion bash)\n\
                        For all sessions:  helixflow completion bash > ~/.local/share/bash-completion/completions/helixflow")]
pub(crate) struct Args {
    /// Shell to print the script for
    shell: Shell,
}

pub(crate) fn run(args: &Args, mut cli: clap::Command) -> anyhow::Result<ExitCode> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut cli, "helixflow", &mut script);
    terminal::write(String::from_utf8_lossy(&script))?;
    Ok(ExitCode::SUCCESS)
}
