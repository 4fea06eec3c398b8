//! Runs the binary `helixflow` as a user does, and checks its output.

use std::io::Write;
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context, Result, ensure};

use crate::binary;

/// The time limit of a command, in seconds: the longest are whole experiments on a machine that also runs other tests.
const TIMEOUT: &str = "600";
/// The exit code of `timeout` when the command took longer.
const TIMEOUT_EXIT_CODE: i32 = 124;

/// A process that is killed when this is dropped.
#[derive(Debug)]
pub struct TestProcess(pub Child);

impl TestProcess {
    /// Starts a command.
    ///
    /// # Errors
    /// When there is no such program.
    pub fn start(command: &mut Command) -> Result<Self> {
        Ok(Self(command.spawn().with_context(|| format!("starting {command:?}"))?))
    }
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs the binary without any input and waits for its end.
///
/// # Errors
/// When it cannot be started or does not end in time. A failing command is not an error: check its output.
pub fn run(arguments: &[&str]) -> Result<Output> {
    run_with_input(arguments, "")
}

/// Runs the binary with this text as its standard input and waits for its end.
///
/// # Errors
/// As [`run`].
pub fn run_with_input(arguments: &[&str], input: &str) -> Result<Output> {
    run_with(arguments, input, &[])
}

/// Runs the binary as [`run_with_input`], with these environment variables.
///
/// # Errors
/// As [`run`].
pub fn run_with(arguments: &[&str], input: &str, variables: &[(&str, &str)]) -> Result<Output> {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=5", TIMEOUT]).arg(binary()?).args(arguments).envs(variables.iter().copied());

    for name in ["HELIXFLOW_DATA_DIR", "HELIXFLOW_ENDPOINT"] {
        if variables.iter().all(|(set, _)| *set != name) {
            command.env_remove(name);
        }
    }

    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context("running the binary")?;
    if let Some(mut stdin) = child.stdin.take() {
        // A command may end without reading its input.
        let _ = stdin.write_all(input.as_bytes());
    }

    let output = child.wait_with_output().context("waiting for the binary")?;
    let is_late = output.status.code() == Some(TIMEOUT_EXIT_CODE);
    ensure!(!is_late, "helixflow {arguments:?} did not end within {TIMEOUT} s; its output was {output:?}");

    Ok(output)
}

/// Returns the standard output of a command that succeeded.
///
/// # Errors
/// When it failed; the error contains its standard error.
pub fn stdout_of(output: Output) -> Result<String> {
    ensure!(output.status.success(), "the command ended with {}: {}", output.status, stderr_of(&output));
    String::from_utf8(output.stdout).context("the output is not UTF-8")
}

/// Returns the standard error of a command.
#[must_use]
pub fn stderr_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Checks that a command failed with this exit code, and that its error message contains each of these texts.
///
/// # Errors
/// When it did not; the error contains the message.
pub fn check_refusal(output: &Output, code: i32, texts: &[&str]) -> Result<()> {
    let message = stderr_of(output);
    ensure!(output.status.code() == Some(code), "ended with {} instead of {code}: {message}", output.status);
    let missing: Vec<_> = texts.iter().filter(|text| !message.contains(**text)).collect();
    ensure!(missing.is_empty(), "the message lacks {missing:?}: {message}");
    Ok(())
}
