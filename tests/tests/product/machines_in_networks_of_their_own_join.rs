//! Six machines, each with its own network namespace and an empty folder, form a cluster of three coordinators and three
//! nodes with the commands of `docs/operate/cluster.md`. A machine without HelixFlow joins by one pasted line.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes and waits for them")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use helixflow_tests::cluster::TIMEOUT;
use helixflow_tests::namespaces::Namespaces;
use helixflow_tests::program::{TestProcess, check_refusal, stdout_of};
use helixflow_tests::{binary, workspace_root};
use serde_json::Value;
use tempfile::TempDir;

const MACHINES: usize = 6;

/// Machines with the addresses 10.77.0.1 to 6. Their processes and networks end with the test.
struct Machines {
    running: Vec<TestProcess>,
    network: Namespaces,
    folder: TempDir,
}

impl Machines {
    fn new() -> Result<Self> {
        Ok(Self { running: Vec::new(), network: Namespaces::new(MACHINES)?, folder: tempfile::tempdir()? })
    }

    /// Returns a command of the binary on a machine.
    fn command(&self, machine: usize, arguments: &[&str]) -> Result<Command> {
        let mut command = self.network.command(machine)?;
        command.arg(binary()?).args(arguments);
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

    fn with_first_coordinator() -> Result<Self> {
        let mut machines = Self::new()?;
        machines
            .run(1, &["init", "--region", "eu-1", "--advertise", "10.77.0.1", "--dir", &machines.dir(1)])?;
        machines.start(1, "coordinator")?;
        machines.wait_for(1, 0).map(|()| machines)
    }

    /// Returns a line for root's shell on a machine that has no HelixFlow.
    fn shell(&self, machine: usize, line: &str) -> Result<Command> {
        let mut command = self.network.command(machine)?;
        command.arg(workspace_root().join("tests/scripts/empty_machine.sh"));

        command
            .arg(self.folder.path().join(machine.to_string()))
            .args(["bash", "-c", line])
            .stdin(Stdio::null());
        Ok(command)
    }

    /// Waits for this many coordinators and live nodes.
    fn wait_for(&self, coordinators: usize, nodes: usize) -> Result<()> {
        let began = Instant::now();
        loop {
            let text = self.run(1, &["status", "--json"]).unwrap_or_else(|error| error.to_string());
            let status: Value = serde_json::from_str(&text).unwrap_or_default();
            let all = |kind: &str| status[kind].as_array().into_iter().flatten();
            let live = all("nodes").filter(|node| node["health"] == "live").count();
            if (all("coordinators").count(), live) == (coordinators, nodes) {
                return Ok(());
            }

            ensure!(began.elapsed() < TIMEOUT, "the cluster is incomplete: {text}");
            std::thread::sleep(Duration::from_millis(100));
        }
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
    let mut machines = Machines::with_first_coordinator()?;
    for machine in 2..=MACHINES {
        let role = if machine <= 3 { "coordinator" } else { "node" };
        let token = machines.run(1, &["token", "create", "--role", role])?;
        let dir = machines.dir(machine);
        machines.run(
            machine,
            &["join", "10.77.0.1:7100", "--region", "eu-1", "--token", &token, "--dir", &dir],
        )?;

        machines.start(machine, role)?;
    }

    machines.wait_for(3, 3)
}

#[test]
#[ignore = "needs root and the program ip: make verify-join"]
fn one_pasted_line_turns_an_empty_machine_into_a_node_or_a_coordinator() -> Result<()> {
    let mut machines = Machines::with_first_coordinator()?;
    let line = machines.run(1, &["token", "create", "--command"])?;
    let root = machines.folder.path().join("2");
    let installed = || fs::read_dir(root.join("local/bin")).map(Iterator::count);

    // Somebody on the network changes one byte of the download.
    let curl = root.join("local/sbin/curl");
    let flip = r#"while [ "$1" != -o ]; do shift; done; printf X | dd of="$2" bs=1 seek=9 conv=notrunc"#;
    fs::create_dir_all(root.join("local/sbin"))?;
    fs::write(&curl, format!("#!/bin/sh\nPATH=${{PATH#*:}} curl \"$@\" || exit\n{flip}"))?;
    fs::set_permissions(&curl, fs::Permissions::from_mode(0o755))?;
    check_refusal(&machines.shell(2, &line)?.output()?, 1, &["another SHA-256 and was not run"])?;
    fs::remove_file(curl)?;
    check_refusal(
        &machines.shell(2, r#"setarch linux32 sh -c "$LINE""#)?.env("LINE", &line).output()?,
        1,
        &["is Linux "],
    )?;
    assert_eq!((installed()?, root.join("systemd.log").exists()), (0, false));

    let for_coordinator = machines.run(1, &["token", "create", "--command", "--role", "coordinator"])?;
    for (machine, role, line) in
        [(2, "node", format!("{line} --label 'rack=a-1'")), (3, "coordinator", for_coordinator)]
    {
        let output = stdout_of(machines.shell(machine, &line)?.output()?)?;
        assert!(output.contains(&format!("its {role} is running")), "{output}");

        let read = |path: &str| fs::read_to_string(machines.folder.path().join(format!("{machine}/{path}")));
        assert!(
            read("systemd.log")?
                .ends_with(&format!("daemon-reload\nsystemctl enable --now helixflow-{role}\n"))
        );

        let program = format!("/usr/local/bin/helixflow {role} run");
        assert!(
            read(&format!("etc/systemd/system/helixflow-{role}.service"))?
                .contains(&format!("ExecStart={program}"))
        );

        let mut service =
            machines.shell(machine, &format!("exec {program} --config /etc/helixflow/{role}.toml"))?;
        machines.running.push(TestProcess::start(service.stderr(Stdio::null()))?);
    }
    machines.wait_for(2, 1)?;
    assert!(fs::read_to_string(root.join("etc/helixflow/node.toml"))?.contains("a-1"));
    assert_eq!(installed()?, 1);
    check_refusal(&machines.shell(4, &line)?.output()?, 1, &["is used or has expired"])
}
