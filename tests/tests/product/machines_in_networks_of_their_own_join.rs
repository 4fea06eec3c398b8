//! Six machines, each with its own network namespace and an empty folder, form a cluster of three coordinators and three
//! nodes with the commands of `docs/operations.md`.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes and waits for them")]

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use helixflow_tests::binary;
use helixflow_tests::cluster::TIMEOUT;
use helixflow_tests::program::TestProcess;
use serde_json::Value;
use tempfile::TempDir;

const MACHINES: usize = 6;
/// The network namespace that connects the others.
const SWITCH: &str = "hf-switch";

/// Runs `ip`, which needs root.
fn ip(arguments: &str) -> Result<()> {
    let output = Command::new("ip").args(arguments.split_whitespace()).output()?;
    ensure!(output.status.success(), "`ip {arguments}` failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Machines with the addresses 10.77.0.1 to 6. Their processes and networks end with the test.
struct Machines {
    folder: TempDir,
    running: Vec<TestProcess>,
}

impl Drop for Machines {
    fn drop(&mut self) {
        self.running.clear();
        for machine in 1..=MACHINES {
            let _ = ip(&format!("netns delete hf-{machine}"));
        }
        let _ = ip(&format!("netns delete {SWITCH}"));
    }
}

impl Machines {
    fn new() -> Result<Self> {
        let machines = Self { folder: tempfile::tempdir()?, running: Vec::new() };
        ip(&format!("netns add {SWITCH}"))?;
        ip(&format!("-n {SWITCH} link add bridge type bridge"))?;
        ip(&format!("-n {SWITCH} link set bridge up"))?;
        for machine in 1..=MACHINES {
            ip(&format!("netns add hf-{machine}"))?;
            ip(&format!("-n hf-{machine} link add eth0 type veth peer name port{machine} netns {SWITCH}"))?;
            ip(&format!("-n {SWITCH} link set port{machine} master bridge up"))?;
            ip(&format!("-n hf-{machine} address add 10.77.0.{machine}/24 dev eth0"))?;
            ip(&format!("-n hf-{machine} link set eth0 up"))?;
            ip(&format!("-n hf-{machine} link set lo up"))?;
        }
        Ok(machines)
    }

    /// Returns a command of the binary on a machine. `ip` becomes that program, so it can be killed by its id.
    fn command(&self, machine: usize, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &format!("hf-{machine}")]).arg(binary()?).args(arguments);
        let home = self.folder.path().join(machine.to_string());
        command.env("HOME", home).env_remove("XDG_CONFIG_HOME").env_remove("XDG_STATE_HOME");
        Ok(command)
    }

    /// Runs a command on a machine, with a folder for its configuration and data.
    fn run(&self, machine: usize, arguments: &[&str]) -> Result<String> {
        let output = self.command(machine, arguments)?.output()?;
        ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    fn dir(&self, machine: usize) -> String {
        self.folder.path().join(machine.to_string()).join("helixflow").to_string_lossy().into_owned()
    }

    /// Starts the service of a machine, as systemd would.
    fn start(&mut self, machine: usize, role: &str) -> Result<()> {
        let config = format!("{}/{role}.toml", self.dir(machine));
        let mut command = self.command(machine, &[role, "run", "--config", &config])?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.running.push(TestProcess::start(&mut command)?);
        Ok(())
    }
}

#[test]
#[ignore = "needs root and the program ip: make verify-join"]
fn three_coordinators_and_three_nodes_need_at_most_three_commands_each() -> Result<()> {
    let mut machines = Machines::new()?;
    let first = machines.dir(1);
    machines.run(1, &["init", "--region", "eu-1", "--advertise", "10.77.0.1", "--dir", &first])?;
    machines.start(1, "coordinator")?;
    for machine in 2..=MACHINES {
        let role = if machine <= 3 { "coordinator" } else { "node" };
        let began = Instant::now();
        let token = loop {
            match machines.run(1, &["token", "create", "--role", role]) {
                Ok(token) => break token,
                // The first coordinator is starting.
                Err(_) if began.elapsed() < TIMEOUT => std::thread::sleep(Duration::from_millis(100)),
                Err(error) => return Err(error),
            }
        };
        let dir = machines.dir(machine);
        machines.run(
            machine,
            &["join", "10.77.0.1:7100", "--region", "eu-1", "--token", &token, "--dir", &dir],
        )?;
        machines.start(machine, role)?;
    }
    let began = Instant::now();
    loop {
        let status: Value = serde_json::from_str(&machines.run(1, &["status", "--json"])?)?;
        let count = |kind: &str| status[kind].as_array().map_or(0, Vec::len);
        let live =
            status["nodes"].as_array().into_iter().flatten().filter(|node| node["health"] == "live").count();
        if (count("coordinators"), live) == (3, 3) {
            return Ok(());
        }
        if began.elapsed() > TIMEOUT {
            bail!("the cluster is incomplete: {status}");
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}
