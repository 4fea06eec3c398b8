//! `helixflow node release-clocks`, which the systemd unit runs after its node has ended, and the process that reads
//! devices.
//!
//! The GPUs come from the NVML stub library; the binary, its processes and its files are real.
#![expect(clippy::disallowed_methods, reason = "a test of real processes writes real files")]

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result};
use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_tests::binary;
use helixflow_tests::nvml_stub::nvml_stub;
use helixflow_tests::program::{check_refusal, stderr_of, stdout_of};
use tempfile::TempDir;

/// The time limit of a command, in seconds: longer than the node waits for a driver.
const TIMEOUT: &str = "120";
/// A clock journal with one clock limit.
const JOURNAL: &str = r#"{"format": 1, "boards": {"GPU-0": "locked-clock"}}"#;

/// A node's data directory with its configuration and the script of the NVML stub.
struct Node {
    folder: TempDir,
}

impl Node {
    fn new(script: &str) -> Result<Self> {
        let node = Self { folder: tempfile::tempdir()? };
        std::fs::write(node.path("nvml.json"), script)?;

        let config = format!(
            "cluster = \"c\"\nregion = \"r\"\ncoordinators = [\"127.0.0.1:7100\"]\ndata_dir = {:?}\n\
             grpc = {{ listen = \"127.0.0.1:0\" }}\nhttp = {{ listen = \"127.0.0.1:0\" }}\n",
            node.folder.path()
        );
        std::fs::write(node.path("node.toml"), config)?;
        Ok(node)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new("timeout");
        command
            .args(["--kill-after=5", TIMEOUT])
            .arg(binary()?)
            .args(arguments)
            .env("HELIXFLOW_NVML_LIBRARY", nvml_stub()?)
            .env("HELIXFLOW_NVML_STUB", self.path("nvml.json"))
            .env("HELIXFLOW_SYSFS", "/nowhere");

        Ok(command)
    }

    fn release(&self) -> Result<Output> {
        let config = self.path("node.toml");
        let config = config.to_str().context("the temporary path is not UTF-8")?;
        self.command(&["node", "release-clocks", "--config", config])?.output().context("running the binary")
    }

    /// Returns the stub's log of the calls that change a setting.
    fn changes(&self) -> String {
        std::fs::read_to_string(self.path("nvml.log")).unwrap_or_default()
    }
}

#[test]
fn the_clock_limits_of_a_killed_node_are_released_once() -> Result<()> {
    let node = Node::new(r#"{"gpus": [{"uuid": "GPU-0"}]}"#)?;
    assert!(stdout_of(node.release()?)?.contains("no clock limits"));

    std::fs::write(node.path("clocks.json"), JOURNAL)?;
    assert!(stdout_of(node.release()?)?.contains("on one GPU is released"));
    assert_eq!(node.changes(), "nvmlDeviceResetGpuLockedClocks GPU-0\n");
    assert!(stdout_of(node.release()?)?.contains("no clock limits"));

    Ok(())
}

#[test]
fn the_error_for_a_driver_that_refuses_names_the_next_step() -> Result<()> {
    let script = r#"{"gpus": [{"uuid": "GPU-0", "errors": {"nvmlDeviceResetGpuLockedClocks": 4}}]}"#;
    let node = Node::new(script)?;
    std::fs::write(node.path("clocks.json"), JOURNAL)?;
    check_refusal(&node.release()?, 1, &["GPU-0 is still set", "nvidia-smi -rgc -i GPU-0", "only root"])
}

#[test]
fn a_read_only_node_leaves_an_earlier_limit_to_its_admin() -> Result<()> {
    let node = Node::new(r#"{"gpus": [{"uuid": "GPU-0"}]}"#)?;
    std::fs::write(node.path("clocks.json"), JOURNAL)?;

    let config = std::fs::read_to_string(node.path("node.toml"))?;
    std::fs::write(node.path("node.toml"), config + "read_only_gpus = true\n")?;

    check_refusal(&node.release()?, 1, &["nvidia-smi -rgc -i GPU-0", "read_only_gpus"])?;
    assert_eq!(node.changes(), "");
    Ok(())
}

#[test]
fn the_clock_limits_of_a_running_node_are_not_released() -> Result<()> {
    let node = Node::new(r#"{"gpus": [{"uuid": "GPU-0"}]}"#)?;
    std::fs::write(node.path("clocks.json"), JOURNAL)?;
    let _lock = RealDisk.lock(&node.path("lock"))?;
    check_refusal(&node.release()?, 1, &["is in use by another process"])?;
    assert_eq!(node.changes(), "");
    Ok(())
}

#[test]
fn the_process_that_reads_devices_ends_with_its_input_even_if_the_driver_hangs() -> Result<()> {
    for script in [r#"{"gpus": [{"uuid": "GPU-0"}]}"#, r#"{"held": ["nvmlInit_v2"], "gpus": []}"#] {
        let node = Node::new(script)?;
        let mut command = node.command(&["node", "read-devices"])?;
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        if !script.contains("held") {
            let output = child.stdout.take().context("a pipe")?;
            // Each driver reports its GPUs when it answers.
            let mut lines = BufReader::new(output).lines().map_while(Result::ok);
            lines.find(|line| line.contains("GPU-0")).context("a line that names the GPU")?;
        }

        drop(child.stdin.take());
        let output = child.wait_with_output()?;
        // `timeout` would exit with 124 if it had to end the process.
        assert_ne!(output.status.code(), Some(124), "{}", stderr_of(&output));
    }

    assert!(!Path::new("/nowhere").exists());
    Ok(())
}
