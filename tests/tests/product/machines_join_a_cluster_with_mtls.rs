//! New machines form a cluster with mTLS with two commands each: one to join, one to start. Admins and clients get access
//! too.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes and waits for them")]

mod download;
mod emergency_rotation;
mod restore;

use std::cell::RefCell;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use helixflow_tests::cluster::{TIMEOUT, free_ports};
use helixflow_tests::program::{TestProcess, check_refusal, run_with, stderr_of, stdout_of};
use helixflow_tests::{binary, model_file};
use serde_json::Value;
use tempfile::TempDir;

const MODEL: &str = "smollm2-135m-instruct";
/// Larger files are models.
const MAX_SECRET_FILE: u64 = 16 << 20;
/// The log filter for the search for secrets. The events of tokio's scheduler contain only task ids, and would be half of the logs.
const TRACE: &str = "trace,tokio::task=off,runtime=off";
const USUAL: &str = "info";
/// Two voters lose their quorum whenever one of them takes longer than a heartbeat to answer. With the default of 80 ms that goes on for
/// seconds on a busy machine, most of all at `TRACE`, where the Raft thread logs every frame.
const PATIENT_TIMINGS: [(&str, &str); 3] = [
    ("HELIXFLOW_CONFIG__TIMINGS__HEARTBEAT_MS", "600"),
    ("HELIXFLOW_CONFIG__TIMINGS__ELECTION_MIN_MS", "1500"),
    ("HELIXFLOW_CONFIG__TIMINGS__ELECTION_MAX_MS", "2000"),
];

/// The machines of a test. All that they log is in files `*.log`.
struct Machines {
    folder: TempDir,
    log_filter: &'static str,
    running: Vec<TestProcess>,
    /// Tokens and keys that were created.
    secrets: RefCell<Vec<String>>,
}

impl Machines {
    fn new(log_filter: &'static str) -> Result<Self> {
        Ok(Self {
            folder: tempfile::tempdir()?,
            log_filter,
            running: Vec::new(),
            secrets: RefCell::default(),
        })
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).to_string_lossy().into_owned()
    }

    /// Runs a command as a user with this home directory.
    fn run_as(
        &self,
        user: &str,
        arguments: &[&str],
        variables: &[(&str, &str)],
    ) -> Result<std::process::Output> {
        let home = self.path(user);
        let own = [
            ("HOME", home.as_str()),
            ("XDG_CONFIG_HOME", ""),
            ("XDG_STATE_HOME", ""),
            ("USER", user),
            ("HELIXFLOW_LOG", self.log_filter),
        ];

        let output = run_with(arguments, "", &[&own, variables].concat())?;
        let mut log = File::options().append(true).create(true).open(self.path(&format!("{user}.log")))?;
        log.write_all(&output.stderr)?;
        Ok(output)
    }

    fn run(&self, arguments: &[&str]) -> Result<String> {
        stdout_of(self.run_as("ann", arguments, &[])?)
    }

    /// Runs a command that creates a token or a key, and returns that.
    fn create(&self, arguments: &[&str]) -> Result<String> {
        let secret = self.run(arguments)?.trim().to_owned();
        self.secrets.borrow_mut().push(secret.clone());
        Ok(secret)
    }

    /// Starts what is configured on a machine.
    fn start(&mut self, machine: &str, role: &str) -> Result<()> {
        let log = File::create(self.path(&format!("{machine}.log")))?;
        let mut command = Command::new(binary()?);
        command
            .args([role, "run", "--config"])
            .arg(self.folder.path().join(machine).join(format!("{role}.toml")));

        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        if role == "coordinator" {
            command.envs(PATIENT_TIMINGS);
        }

        self.running.push(TestProcess::start(command.env("HELIXFLOW_LOG", self.log_filter))?);
        Ok(())
    }

    /// Joins a machine with a new token and starts it.
    fn join(&mut self, machine: &str, role: &str, coordinator: &str, options: &[&str]) -> Result<String> {
        let token = self.create(&["token", "create", "--role", role])?;
        let dir = self.path(machine);
        let port = free_ports()?.to_string();
        let place = ["--region", "eu-1", "--dir", &dir, "--port", &port];
        self.run(&[&["join", coordinator, "--token", &token], &place[..], options].concat())?;
        self.start(machine, role)?;
        Ok(token)
    }

    fn status(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&["status", "--json", "--timeout", "5"])?)?)
    }

    fn wait_for(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Result<()> {
        let began = Instant::now();
        while !self.status().is_ok_and(|status| holds(&status)) {
            if began.elapsed() > TIMEOUT {
                bail!("waited {TIMEOUT:?} for {what}; the status is {:?}", self.status());
            }
            std::thread::sleep(Duration::from_millis(500));
        }

        Ok(())
    }
}

/// Whether a log contains one of these texts. Unoptimised Rust would take minutes for the hundreds of megabytes.
fn log_contains(log: &Path, texts: &[&str]) -> Result<bool> {
    let patterns = texts.iter().flat_map(|text| ["-e", text]);
    let status =
        Command::new("grep").args(["--quiet", "--fixed-strings"]).args(patterns).arg(log).status()?;
    ensure!(matches!(status.code(), Some(0 | 1)), "grep failed to search {}", log.display());
    Ok(status.success())
}

fn count(status: &Value, kind: &str, holds: impl Fn(&Value) -> bool) -> usize {
    status[kind].as_array().into_iter().flatten().filter(|entry| holds(entry)).count()
}

/// Makes a cluster with three coordinators and two nodes. Returns the address of the first coordinator and a token that was used.
fn form(machines: &mut Machines) -> Result<(String, String)> {
    let port = free_ports()?.to_string();
    let dir = machines.path("first");
    let place = ["--region", "eu-1", "--dir", &dir, "--port", &port];
    machines.run(&[&["init", "--advertise", "127.0.0.1"], &place[..]].concat())?;
    machines.start("first", "coordinator")?;

    let first = format!("127.0.0.1:{port}");
    machines.wait_for("a leader", |status| status["leader"].is_u64())?;
    machines.join("second", "coordinator", &first, &[])?;
    machines.join("third", "coordinator", &first, &["--observer"])?;
    machines.join("node-1", "node", &first, &[])?;

    // Ids follow the order in which nodes start, and the second one is revoked by its id.
    machines.wait_for("the first node", |status| count(status, "nodes", |_| true) == 1)?;
    let used = machines.join("node-2", "node", &first, &[])?;
    machines.wait_for("three coordinators and two nodes", |status| {
        count(status, "coordinators", |_| true) == 3
            && count(status, "nodes", |node| node["health"] == "live") == 2
    })?;

    let members: Value = serde_json::from_str(&machines.run(&["coordinator", "list", "--json"])?)?;
    assert_eq!(count(&members, "members", |member| member["role"] == "observer"), 1, "{members}");

    let endpoints = std::fs::read_to_string(machines.path("ann/.config/helixflow/config.toml"))?;
    assert_eq!(endpoints.matches("127.0.0.1").count(), 3, "the operator's commands know all coordinators");

    Ok((first, used))
}

fn a_client_with_a_key_generates_and_no_more(machines: &Machines, first: &str) -> Result<()> {
    let model = model_file()?.to_string_lossy().into_owned();
    machines.run(&["model", "add", &model, "--name", MODEL, "--context", "512", "--replicas", "2"])?;
    machines.wait_for("a ready replica", |status| {
        count(status, "nodes", |node| node["replicas"][0]["phase"] == "ready") > 0
    })?;

    let key = machines.create(&["key", "create", "acme"])?;
    let authorities: PathBuf = machines.folder.path().join("authorities.pem");
    std::fs::write(&authorities, machines.run(&["certificate", "authorities"])?)?;

    let key = key.as_str();
    let authorities = authorities.to_string_lossy().into_owned();
    let client = [("HELIXFLOW_API_KEY", key), ("HELIXFLOW_AUTHORITIES", authorities.as_str())];
    let generate = ["generate", "--endpoint", first, "--model", MODEL, "--max-tokens", "4", "One"];
    ensure!(!stdout_of(machines.run_as("client", &generate, &client)?)?.trim().is_empty(), "no text");

    let status = machines.run_as("client", &["status", "--endpoint", first], &client)?;
    check_refusal(&status, 1, &["only admins may do this"])?;

    let id = machines.run(&["key", "list", "--json"])?;
    let id = serde_json::from_str::<Value>(&id)?[0]["id"].as_str().context("an id")?.to_owned();
    machines.run(&["key", "revoke", &id])?;
    check_refusal(
        &machines.run_as("client", &generate, &client)?,
        1,
        &["the API key or access token is not valid"],
    )?;

    let without = [("HELIXFLOW_AUTHORITIES", authorities.as_str())];
    check_refusal(
        &machines.run_as("client", &generate, &without)?,
        1,
        &["needs a certificate of the cluster or an API key"],
    )
}

fn an_operator_joins_and_is_revoked(machines: &Machines, first: &str) -> Result<()> {
    let token = machines.create(&["token", "create", "--role", "operator"])?;
    // Copied from a narrow terminal.
    let token = format!("{}\n{}\n", &token[..50], &token[50..]);
    stdout_of(machines.run_as("bob", &["join", first, "--token", &token], &[])?)?;
    stdout_of(machines.run_as("bob", &["status"], &[])?)?;

    let later = machines.create(&["token", "create", "--role", "operator"])?;
    let member = machines.run_as("ann", &["certificate", "revoke", "coordinator", "1"], &[])?;
    check_refusal(&member, 1, &["helixflow coordinator remove 1"])?;
    machines.run(&["certificate", "revoke", "operator", "bob"])?;

    let refused = machines.run_as("bob", &["status", "--timeout", "5"], &[])?;
    ensure!(!refused.status.success(), "a revoked operator is served");

    // A certificate that is issued later is valid.
    stdout_of(machines.run_as("bob", &["join", first, "--token", &later], &[])?)?;
    stdout_of(machines.run_as("bob", &["status"], &[])?)?;

    let endpoint = [("HELIXFLOW_ENDPOINT", first)];
    stdout_of(machines.run_as("bob", &["status"], &endpoint)?).map(drop)
}

fn an_admin_gets_the_name_in_the_token(machines: &Machines, first: &str) -> Result<()> {
    let token = machines.create(&["token", "create", "--role", "operator", "--name", "eve"])?;
    stdout_of(machines.run_as("eve", &["join", first, "--token", &token, "--name", "first"], &[])?)?;
    stdout_of(machines.run_as("eve", &["tenant", "restrict", "acme"], &[])?)?;

    let audit = machines.run(&["audit", "--json"])?;
    ensure!(audit.contains("operator eve"), "{audit}");

    let node = machines.run_as("ann", &["token", "create", "--role", "node", "--name", "eve"], &[])?;
    check_refusal(&node, 1, &["only the token of an operator has a name"])
}

/// A backup keeps a cluster closed, also for a configuration that says nothing about certificates.
fn a_restored_cluster_is_closed(machines: &mut Machines) -> Result<()> {
    let backup = machines.path("backup");
    let dir = machines.path("restored");
    let config = machines.path("restored/coordinator.toml");
    machines.run(&["cluster", "backup", &backup])?;

    let known: toml::Table = std::fs::read_to_string(machines.path("first/coordinator.toml"))?.parse()?;
    let [grpc, raft, http] =
        [free_ports()?, free_ports()?, free_ports()?].map(|port| format!("127.0.0.1:{port}"));
    let text = format!(
        "cluster = {}\nid = 9\nregion = \"eu-1\"\ndata_dir = {dir:?}\n[grpc]\nlisten = {grpc:?}\n[raft]\nlisten = {raft:?}\n\
         [http]\nlisten = {http:?}\n",
        known["cluster"]
    );

    std::fs::create_dir_all(&dir)?;
    std::fs::write(&config, text)?;
    machines.run(&["cluster", "restore", &backup, "--config", &config])?;
    machines.start("restored", "coordinator")?;

    let began = Instant::now();
    loop {
        let refused = machines.run_as("client", &["status", "--endpoint", &grpc], &[])?;
        if began.elapsed() > TIMEOUT || !stderr_of(&refused).contains("no coordinator answers") {
            return check_refusal(&refused, 1, &["accepts only encrypted connections"]);
        }
    }
}

/// A certificate that is in use is not overwritten, and no option is ignored.
fn machines_are_not_changed_by_mistake(machines: &Machines, first: &str) -> Result<()> {
    let config = machines.path("third/coordinator.toml");
    let saved = machines.path("third/saved.toml");
    std::fs::rename(&config, &saved)?;

    let again = ["init", "--region", "eu-1", "--advertise", "127.0.0.1", "--dir", &machines.path("third")];
    check_refusal(&machines.run_as("ann", &again, &[])?, 1, &["has the data of a coordinator"])?;
    std::fs::rename(&saved, &config)?;

    let token = machines.create(&["token", "create", "--role", "node"])?;
    let other = ["join", first, "--token", &token, "--dir", &machines.path("node-1"), "--advertise", "gpu-1"];
    check_refusal(&machines.run_as("ann", &other, &[])?, 1, &["omit --advertise and --port"])
}

fn a_configuration_is_checked(machines: &Machines) -> Result<()> {
    let config = machines.path("node-1/node.toml");
    machines.run(&["check", &config])?;

    let key = machines.folder.path().join("node-1/node/certificate.pem");
    std::fs::set_permissions(&key, PermissionsExt::from_mode(0o644))?;

    let unreachable = [("HELIXFLOW_CONFIG__COORDINATORS", "[\"127.0.0.1:9\"]")];
    let found = machines.run_as("ann", &["check", &config], &unreachable)?;
    std::fs::set_permissions(&key, PermissionsExt::from_mode(0o600))?;
    let found = String::from_utf8_lossy(&found.stdout).into_owned();
    ensure!(found.contains("127.0.0.1:9 cannot be called") && found.contains("chmod o="), "{found}");

    Ok(())
}

/// Private keys are only in files that nobody else can read, and logs and records contain neither them nor tokens and API keys.
fn secrets_are_kept(machines: &Machines) -> Result<()> {
    let mut secrets = machines.secrets.borrow().clone();
    let mut logs = Vec::new();
    let mut folders = vec![machines.folder.path().to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder)? {
            let path = entry?.path();
            let metadata = path.symlink_metadata()?;
            if metadata.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "log" || extension == "records") {
                logs.push(path);
            } else if metadata.is_file() && metadata.len() < MAX_SECRET_FILE {
                let keys = private_keys(&String::from_utf8_lossy(&std::fs::read(&path)?));
                ensure!(
                    keys.is_empty() || metadata.mode() & 0o777 == 0o600,
                    "others can read {}",
                    path.display()
                );

                secrets.extend(keys);
            }
        }
    }

    ensure!(secrets.len() > 15 && logs.len() > 5, "{} secrets, {} logs", secrets.len(), logs.len());

    // The other parts of a token are public.
    let parts: Vec<&str> = secrets.iter().map(|secret| secret.split('.').nth(1).unwrap_or(secret)).collect();
    for log in logs {
        let is_complete = log.extension() != Some("log".as_ref()) || log_contains(&log, &["TRACE"])?;
        ensure!(is_complete, "{} is incomplete", log.display());
        ensure!(!log_contains(&log, &parts)?, "a secret is in {}", log.display());
    }

    Ok(())
}

/// Returns a line of each private key in PEM. The first one begins alike in all keys.
fn private_keys(text: &str) -> Vec<String> {
    let keys = text.split("BEGIN PRIVATE KEY").skip(1);
    keys.filter_map(|key| key.lines().nth(2).map(str::to_owned)).collect()
}

#[test]
fn bare_machines_join_with_tokens_and_leave_when_revoked() -> Result<()> {
    let mut machines = Machines::new(TRACE)?;
    let (first, used) = form(&mut machines)?;
    a_client_with_a_key_generates_and_no_more(&machines, &first)?;
    an_operator_joins_and_is_revoked(&machines, &first)?;
    an_admin_gets_the_name_in_the_token(&machines, &first)?;

    a_configuration_is_checked(&machines)?;
    a_restored_cluster_is_closed(&mut machines)?;
    machines_are_not_changed_by_mistake(&machines, &first)?;
    let dir = machines.path("other");
    let join = ["join", &first, "--region", "eu-1", "--dir", &dir, "--token"];
    let again = machines.run_as("ann", &[&join[..], &[&used]].concat(), &[])?;
    check_refusal(&again, 1, &["the join token is not valid"])?;
    let damaged = machines.run_as("ann", &[&join[..], &["node.0123"]].concat(), &[])?;
    check_refusal(&damaged, 1, &["copy the whole line"])?;
    ensure!(!Path::new(&dir).join("node.toml").exists(), "a refused machine has a configuration");

    machines.run(&["certificate", "revoke", "node", "2"])?;
    machines.wait_for("the revoked node to be lost", |status| {
        count(status, "nodes", |node| node["id"] == 2 && node["health"] != "live") == 1
    })?;
    for member in ["first", "second", "third", "node-1"] {
        let log = PathBuf::from(machines.path(&format!("{member}.log")));
        machines.wait_for(&format!("{member} to refuse the revoked node"), |_| {
            log_contains(&log, &["closing its holder's connections identity=node"]).is_ok_and(|found| found)
        })?;
    }
    machines.running.clear();
    secrets_are_kept(&machines)
}
