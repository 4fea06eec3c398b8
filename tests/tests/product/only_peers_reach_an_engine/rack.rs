//! A coordinator, nodes with the engines' firewall, and a stranger, each in a network namespace of its own.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes and waits for them")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use helixflow_tests::namespaces::Namespaces;
use helixflow_tests::program::{TestProcess, stdout_of};
use helixflow_tests::{binary, python, tool, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;

/// The machines of the nodes have the same numbers as the nodes.
pub(super) const NODES: [usize; 3] = [1, 2, 3];
const COORDINATOR: usize = 4;
pub(super) const STRANGER: usize = 5;
/// The id of the user `nobody`, who runs the engines.
const ENGINE_UID: u32 = 65_534;
/// The port of a program of that user which is no engine.
pub(super) const BYSTANDER_PORT: u16 = 9000;
/// The gRPC port of a node, which runs as root.
pub(super) const NODE_PORT: u16 = 7400;
/// More attempts than the queue of a stand-in's port holds.
const ATTEMPTS: &str = "100";

pub(super) struct Rack {
    /// The node or the coordinator of each machine.
    daemons: BTreeMap<usize, TestProcess>,
    bystanders: Vec<TestProcess>,
    network: Namespaces,
    folder: TempDir,
    /// The time limit of each wait.
    patience: Duration,
    /// The nodes' drain timeout, for which a machine also stays a peer after its replica has gone.
    drain_timeout_s: u32,
}

impl Drop for Rack {
    /// Engines outlive their nodes.
    fn drop(&mut self) {
        self.daemons.clear();
        for node in NODES {
            let _ = self.stop_engines(node);
        }
    }
}

impl Rack {
    pub(super) fn new(patience: Duration, drain_timeout_s: u32) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755))?;

        let network = Namespaces::new(STRANGER)?;
        Ok(Self {
            daemons: BTreeMap::new(),
            bystanders: Vec::new(),
            network,
            folder,
            patience,
            drain_timeout_s,
        })
    }

    pub(super) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Starts the coordinator, and the nodes with these keys for their engine and these numbers of GPUs.
    pub(super) fn start(&mut self, mut engine: Value, gpus: [u32; 3]) -> Result<()> {
        let dir = self.dir(COORDINATOR).to_string_lossy().into_owned();
        self.admin(&["init", "--region=eu-1", "--advertise=10.77.0.4", "--dir", &dir])?;
        self.start_daemon(COORDINATOR)?;
        self.wait_for("the leader", || Ok(self.status()?["leader"].is_u64()))?;

        engine["extends"] = json!("vllm");
        for (node, gpus) in NODES.into_iter().zip(gpus) {
            let token = self.admin(&["token", "create", "--role=node"])?;
            let dir = self.dir(node).to_string_lossy().into_owned();
            let join = ["join", "10.77.0.4:7100", "--region=eu-1", "--token", token.trim(), "--dir", &dir];
            stdout_of(self.helixflow(node, &join)?)?;

            let keys = json!({
                "engine_user": "nobody", "engine_firewall": true, "engines": [engine], "labels": { "gpus": gpus.to_string() },
                "simulated": { "gpus": gpus }, "memory": 16_000_000_000_u64, "threads": 1, "drain_timeout_s": self.drain_timeout_s,
                "kv_pull_network": "10.77.0.0/24",
            });
            self.configure(node, &keys)?;

            // Nodes get their numbers in the order in which they start.
            self.start_daemon(node)?;
            self.wait_for("the node", || Ok(self.status()?["nodes"][node - 1]["health"] == "live"))?;
        }

        Ok(())
    }

    fn dir(&self, machine: usize) -> PathBuf {
        self.folder().join(format!("machine-{machine}"))
    }

    fn config(&self, node: usize) -> PathBuf {
        self.dir(node).join("node.toml")
    }

    fn configure(&self, node: usize, keys: &Value) -> Result<()> {
        let mut config: toml::Table = toml::from_str(&fs::read_to_string(self.config(node))?)?;
        config.extend(toml::Table::try_from(keys)?);
        fs::write(self.config(node), toml::to_string(&config)?)?;

        // The engines' home is below this folder.
        Ok(fs::set_permissions(self.dir(node), Permissions::from_mode(0o755))?)
    }

    /// Returns a command of the binary on a machine, for which `nobody` can read the stand-ins and Python.
    fn command(&self, machine: usize, arguments: &[&str]) -> Result<Command> {
        let mut command = self.network.command(machine)?;
        command.arg(workspace_root().join("tests/scripts/open_folders.sh"));
        command.arg(workspace_root().join("tests")).arg(python()?).arg("--").arg(binary()?).args(arguments);

        let path =
            format!("{}:{}", tool("nft")?.parent().context("a folder")?.display(), std::env::var("PATH")?);
        command.env("PATH", path).env("HOME", self.folder().join(format!("home-{machine}")));
        command.env_remove("XDG_CONFIG_HOME").env_remove("XDG_STATE_HOME").stdin(Stdio::null());
        Ok(command)
    }

    fn helixflow(&self, machine: usize, arguments: &[&str]) -> Result<Output> {
        Ok(self.command(machine, arguments)?.output()?)
    }

    pub(super) fn admin(&self, arguments: &[&str]) -> Result<String> {
        stdout_of(self.helixflow(COORDINATOR, arguments)?)
    }

    /// Returns the violations of a policy.
    pub(super) fn violations(&self, policy: &str) -> Result<String> {
        let report: Value =
            serde_json::from_slice(&self.helixflow(COORDINATOR, &["compliance", "check", "--json"])?.stdout)?;
        let mut results = report["results"].as_array().context("results")?.iter();

        Ok(results.find(|result| result["policy"] == policy).context("the policy")?["violations"].to_string())
    }

    pub(super) fn start_daemon(&mut self, machine: usize) -> Result<()> {
        let role = if machine == COORDINATOR { "coordinator" } else { "node" };
        let config = self.dir(machine).join(format!("{role}.toml"));
        let log = File::options().create(true).append(true).open(self.dir(machine).join("daemon.log"))?;

        let mut command = self.command(machine, &[role, "run", "--config", &config.to_string_lossy()])?;
        self.daemons.insert(machine, TestProcess::start(command.stdout(log.try_clone()?).stderr(log))?);
        Ok(())
    }

    /// Kills a node with SIGKILL. Its engines run on.
    pub(super) fn kill(&mut self, node: usize) {
        self.daemons.remove(&node);
    }

    /// Does what systemd does when a node's service is stopped or uninstalled.
    pub(super) fn stop_engines(&self, node: usize) -> Result<String> {
        stdout_of(
            self.helixflow(
                node,
                &["node", "stop-engines", "--config", &self.config(node).to_string_lossy()],
            )?,
        )
    }

    /// Returns all that `helixflow check` says about a node.
    pub(super) fn check(&self, node: usize) -> Result<String> {
        let output = self.helixflow(node, &["check", &self.config(node).to_string_lossy()])?;
        Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    }

    pub(super) fn start_bystander(&mut self, machine: usize) -> Result<()> {
        let script = format!(
            "import os, socket, time; os.setgid({ENGINE_UID}); os.setuid({ENGINE_UID}); \
             server = socket.create_server(('', {BYSTANDER_PORT}), backlog=4096); time.sleep(3600)"
        );
        self.bystanders
            .push(TestProcess::start(self.network.command(machine)?.arg(python()?).args(["-c", &script]))?);
        Ok(())
    }

    pub(super) fn run(&self, machine: usize, program: &Path, arguments: &[&str]) -> Result<String> {
        stdout_of(self.network.command(machine)?.arg(program).args(arguments).output()?)
    }

    pub(super) fn rules(&self, machine: usize) -> Result<String> {
        self.run(machine, &tool("nft")?, &["list", "ruleset"])
    }

    fn status(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.admin(&["status", "--json"])?)?)
    }

    /// Returns the nodes that have a ready shard, once for each shard.
    pub(super) fn ready_nodes(&self) -> Result<Vec<usize>> {
        let status = self.status()?;
        let shards =
            |node: usize| status["nodes"][node - 1]["replicas"].as_array().cloned().unwrap_or_default();
        let ready = |node: usize| {
            shards(node).into_iter().filter(|shard| shard["phase"] == "ready").map(move |_| node)
        };

        Ok(NODES.into_iter().flat_map(ready).collect())
    }

    /// Deploys the model `m`, and returns its nodes once this many shards are ready.
    pub(super) fn deploy(&self, deployment: &Value, shards: usize) -> Result<Vec<usize>> {
        let file = self.folder().join("models.json");
        fs::write(&file, json!({ "deployments": { "m": deployment } }).to_string())?;
        self.admin(&["apply", "-f", &file.to_string_lossy()])?;

        self.wait_for("the model", || Ok(self.ready_nodes()?.len() == shards))?;
        self.ready_nodes()
    }

    pub(super) fn answer(&self, prompt: &str) -> Result<String> {
        self.admin(&["generate", "--model=m", "--max-tokens=8", "--temperature=0", prompt])
    }

    /// Holds one conversation, with a turn for each line.
    pub(super) fn chat(&self, lines: &str) -> Result<String> {
        let input = self.folder().join("turns");
        fs::write(&input, lines)?;

        let mut command = self.command(COORDINATOR, &["chat", "--model=m", "--max-tokens=4"])?;
        stdout_of(command.stdin(File::open(input)?).output()?)
    }

    /// Returns the records of a node's engines.
    pub(super) fn engine_records(&self, node: usize) -> Result<Vec<Value>> {
        let config: toml::Table = toml::from_str(&fs::read_to_string(self.config(node))?)?;
        let engines = Path::new(config["data_dir"].as_str().context("a data_dir")?).join("engines");

        let files = fs::read_dir(engines)?
            .flatten()
            .filter_map(|folder| fs::read(folder.path().join("engine.json")).ok());
        files.map(|file| Ok(serde_json::from_slice(&file)?)).collect()
    }

    /// Returns the ports on which the engines of a node listen, on any address.
    pub(super) fn engine_ports(&self, node: usize) -> Result<BTreeSet<u16>> {
        let sockets = self.run(
            node,
            &tool("ss")?,
            &["--no-header", "--listening", "--tcp", "--numeric", "--extended"],
        )?;
        let own = sockets.lines().filter(|line| line.contains(&format!(" uid:{ENGINE_UID} ")));

        let ports = own.filter_map(|line| line.split_whitespace().nth(3)?.rsplit_once(':')?.1.parse().ok());
        Ok(ports.filter(|port| *port != BYSTANDER_PORT).collect())
    }

    /// Returns the ports in `ports` at which the machine `from` can connect to a node, over IPv4 or IPv6.
    pub(super) fn reachable(&self, from: usize, node: usize, ports: &BTreeSet<u16>) -> Result<BTreeSet<u16>> {
        // A real engine is not flooded by a peer that it admits.
        let attempts = if from == STRANGER { ATTEMPTS } else { "1" };

        let mut command = self.network.command(from)?;
        command.arg(python()?).arg(workspace_root().join("tests/scripts/reachable_ports.py"));
        command
            .arg(attempts)
            .arg(format!("10.77.0.{node},fd77::{node}"))
            .args(ports.iter().map(u16::to_string));

        stdout_of(command.output()?)?.lines().map(|port| Ok(port.parse()?)).collect()
    }

    pub(super) fn wait_for(&self, what: &str, holds: impl Fn() -> Result<bool>) -> Result<()> {
        let began = Instant::now();

        loop {
            let outcome = holds();
            if matches!(outcome, Ok(true)) {
                return Ok(());
            }
            if began.elapsed() > self.patience {
                bail!(
                    "waited in vain for {what}: {outcome:?}\n{}",
                    self.admin(&["status"]).unwrap_or_default()
                );
            }

            std::thread::sleep(self.patience / 500);
        }
    }
}
