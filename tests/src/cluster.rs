//! A local cluster for a test: `helixflow up` as a user starts it, in a temporary directory, stopped with the test.
#![expect(clippy::disallowed_methods, reason = "a test controls real processes in real time")]

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use helixflow_env::Env;
use helixflow_env::net::{Tls, TlsConfig, pick_free_ports};
use helixflow_gguf_reference::byte_model;
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;

use crate::{binary, model_file, program, stream_hold};

/// The time limit for a cluster to start or to recover, on a machine that also runs other tests.
pub const TIMEOUT: Duration = Duration::from_secs(180);
/// The time limit for a cluster to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The shortest interval between two checks of a condition.
const POLL: Duration = Duration::from_millis(50);
/// The longest interval between two checks of a condition.
const MAX_POLL: Duration = Duration::from_millis(400);
/// The arguments before the data directory. Port 8000 is left to the user.
pub(crate) const UP: [&str; 4] = ["up", "--no-example", "--port=0", "--data-dir"];
/// The option for version 1 of the default model: a GGUF file that loads fast, and whose answers many tests know.
pub const GGUF_MODEL: &str = "--model=smollm2-135m-instruct@1";
/// Waits until its standard input is closed, which happens when the test process ends, then kills `up` and removes its
/// data.
const WATCHDOG: &str = "cat > /dev/null; kill -KILL \"$1\"; rm -rf \"$2\"";

/// A running cluster.
#[derive(Debug)]
pub struct TestCluster {
    data_dir: PathBuf,
    up_pid: u32,
    /// `None` if several tests share the cluster, so that none of them may end it.
    owner: Option<Owner>,
}

/// Ends a cluster and removes its data when it is dropped.
#[derive(Debug)]
struct Owner {
    data_dir: TempDir,
    up: Child,
    watchdog: Child,
}

/// `cluster.json`, as scripts read it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterRecord {
    /// The id of the cluster.
    pub cluster: String,
    /// Its processes.
    pub processes: Vec<ClusterProcess>,
}

/// One process of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterProcess {
    /// Its id, for example `node-1`.
    pub id: String,
    /// `coordinator` or `node`.
    pub role: String,
    /// Its region.
    pub region: String,
    /// Its process id.
    pub pid: u32,
    /// `host:port` for gRPC.
    pub grpc: String,
    /// `host:port` for metrics and health.
    pub http: Option<String>,
    /// `host:port` of a coordinator's HTTP interface.
    pub api: Option<String>,
}

/// Returns a port for `--port` of `helixflow init` and `helixflow join`, which use the ports 100, 200 and 900 above it too.
///
/// # Errors
/// When there are none.
pub fn free_ports() -> Result<u16> {
    let env = Env::real();
    for first in pick_free_ports(&env, 20)? {
        let mut others = [100, 200, 900].into_iter().map(|step| first.port().checked_add(step));
        if others.all(|port| port.is_some_and(|port| env.network.reserve((first.ip(), port).into()).is_ok()))
        {
            return Ok(first.port());
        }
    }

    bail!("there are no four free ports")
}

/// Creates a data directory in which the default model is already present.
///
/// # Errors
/// When the model is missing, or the directory cannot be created.
pub fn new_data_dir() -> Result<TempDir> {
    let data_dir = tempfile::tempdir().context("creating a temporary directory")?;
    link_default_model(data_dir.path())?;
    Ok(data_dir)
}

/// Gives a data directory a weights directory of its own, with links to the default model and to its cached checksum.
///
/// Clusters must not share the directory itself: on a nearly full disk, each would evict the files of the others.
pub(crate) fn link_default_model(data_dir: &Path) -> Result<()> {
    let file = model_file()?.canonicalize()?;
    let weights = data_dir.join("models");
    let checksums = file.with_file_name("checksums");
    std::fs::create_dir_all(&weights)?;

    for target in [file, checksums].into_iter().filter(|target| target.exists()) {
        let link = weights.join(target.file_name().context("the model's path has no file name")?);
        symlink(&target, link).context("linking the default model")?;
    }

    Ok(())
}

/// The id of a model with two layers and random weights, whose tokens are bytes.
pub const TINY_MODEL: &str = "tiny";

/// Writes [`TINY_MODEL`] into a folder, and returns the path of its file.
///
/// # Errors
/// When it cannot be written.
pub fn write_tiny_model(folder: &Path) -> Result<String> {
    let file = folder.join(format!("{TINY_MODEL}.gguf"));
    std::fs::write(&file, byte_model::gguf_file())?;
    Ok(file.to_str().context("the temporary path is not UTF-8")?.to_owned())
}

impl TestCluster {
    /// Starts a cluster with these options of `helixflow up` and waits until it is ready.
    ///
    /// # Errors
    /// When it does not start; the error contains the output of `up`.
    pub fn start(options: &[&str]) -> Result<Self> {
        Self::start_in(new_data_dir()?, options, &[])
    }

    /// Starts a cluster in this data directory, with these environment variables in addition to the test's own. A new one
    /// serves [`GGUF_MODEL`], unless the options name another model.
    ///
    /// # Errors
    /// When it does not start; the error contains the output of `up`.
    pub fn start_in(data_dir: TempDir, options: &[&str], variables: &[(&str, &str)]) -> Result<Self> {
        let has_model = data_dir.path().join("node-1").exists()
            || options.iter().any(|option| option.starts_with("--model"));
        Self::start_exactly(
            data_dir,
            &[options, if has_model { &[] } else { &[GGUF_MODEL] }].concat(),
            variables,
        )
    }

    /// Starts a cluster as [`Self::start_in`] does, but adds no model to the options.
    ///
    /// # Errors
    /// When it does not start; the error contains the output of `up`.
    pub fn start_exactly(data_dir: TempDir, options: &[&str], variables: &[(&str, &str)]) -> Result<Self> {
        // After a crash the file still lists the old processes. The cluster counts as ready only once `up` writes it again.
        let _ = std::fs::remove_file(data_dir.path().join("cluster.json"));
        let output =
            std::fs::File::create(data_dir.path().join("up.log")).context("creating the log file of `up`")?;
        let mut up = Command::new(binary()?)
            .args(UP)
            .arg(data_dir.path())
            .args(options)
            .env(stream_hold::VARIABLE, stream_hold::folder_in(data_dir.path()))
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .context("starting `helixflow up`")?;

        let watchdog = start_watchdog(up.id(), data_dir.path());
        if watchdog.is_err() {
            up.kill()?;
        }

        let path = data_dir.path().to_owned();
        let up_pid = up.id();
        Self { data_dir: path, up_pid, owner: Some(Owner { data_dir, up, watchdog: watchdog? }) }.ready()
    }

    /// Starts a cluster that serves [`TINY_MODEL`], for tests that do not read its answers. It needs a fraction of the CPU time.
    ///
    /// # Errors
    /// When it does not start; the error contains the output of `up`.
    pub fn start_tiny(options: &[&str]) -> Result<Self> {
        let data_dir = new_data_dir()?;
        let model = write_tiny_model(data_dir.path())?;
        Self::start_in(data_dir, &[options, &["--model", &model]].concat(), &[])
    }

    /// Waits for a cluster that another process has started and will end.
    pub(crate) fn attach(data_dir: PathBuf, up_pid: u32) -> Result<Self> {
        Self { data_dir, up_pid, owner: None }.ready()
    }

    fn ready(self) -> Result<Self> {
        self.wait_for("the cluster to be ready", |cluster| cluster.record().is_ok())?;
        Ok(self)
    }

    /// Runs `model add` with these arguments, and waits until one more replica is ready.
    ///
    /// # Errors
    /// When the model is refused, or does not get ready in time.
    pub fn add_model(&self, arguments: &[&str]) -> Result<()> {
        let ready = |cluster: &Self| {
            let status = cluster.status()?;
            let replicas = status["nodes"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|node| node["replicas"].as_array());
            anyhow::Ok(replicas.flatten().filter(|replica| replica["phase"] == "ready").count())
        };

        let before = ready(self)?;
        program::stdout_of(self.run(&[&["model", "add", "--replicas", "1"], arguments].concat())?)?;
        self.wait_for("the new model", |cluster| ready(cluster).is_ok_and(|now| now > before))
    }

    /// Whether the cluster was started with `--allow-faults`.
    pub(crate) fn allows_faults(&self) -> Result<bool> {
        let command_line = std::fs::read_to_string(format!("/proc/{}/cmdline", self.up_pid))?;
        Ok(command_line.split('\0').any(|argument| argument == "--allow-faults"))
    }

    /// Returns the data directory.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Reads `cluster.json`.
    ///
    /// # Errors
    /// While the cluster is not ready.
    pub fn record(&self) -> Result<ClusterRecord> {
        let text = std::fs::read_to_string(self.data_dir.join("cluster.json"))?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Returns the process with this id.
    ///
    /// # Errors
    /// When there is none.
    pub fn process(&self, id: &str) -> Result<ClusterProcess> {
        let found = self.record()?.processes.into_iter().find(|process| process.id == id);
        found.with_context(|| format!("no process {id}"))
    }

    /// Returns the gRPC addresses of the coordinators.
    ///
    /// # Errors
    /// While the cluster is not ready.
    pub fn endpoints(&self) -> Result<Vec<String>> {
        let processes = self.record()?.processes;
        Ok(processes
            .into_iter()
            .filter(|process| process.role == "coordinator")
            .map(|process| process.grpc)
            .collect())
    }

    /// Returns the certificate of the cluster's user, to call it with.
    ///
    /// # Errors
    /// When the cluster has none.
    pub fn certificate(&self) -> Result<Arc<Tls>> {
        let path = self.data_dir.join("operator.pem");
        Ok(Tls::open(TlsConfig::new(path), Arc::clone(&Env::real().disk))?)
    }

    /// Runs a command of the binary against this cluster.
    ///
    /// # Errors
    /// When it cannot be started or does not end in time. A failing command is not an error: check its output.
    pub fn run(&self, arguments: &[&str]) -> Result<Output> {
        self.run_with_input(arguments, "")
    }

    /// Runs a command of the binary against this cluster, with this text as its standard input.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn run_with_input(&self, arguments: &[&str], input: &str) -> Result<Output> {
        let data_dir = self.data_dir.to_str().context("the temporary path is not UTF-8")?;
        let (own, for_engine) = arguments
            .split_at(arguments.iter().position(|argument| *argument == "--").unwrap_or(arguments.len()));
        program::run_with(
            &[own, &["--data-dir", data_dir], for_engine].concat(),
            input,
            &[("XDG_DATA_HOME", data_dir)],
        )
    }

    /// Runs a command with `--json` against this cluster and returns its output.
    ///
    /// # Errors
    /// When the command fails, or prints no JSON.
    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        Ok(serde_json::from_str(&program::stdout_of(self.run(arguments)?)?)?)
    }

    /// Returns the output of `helixflow status --json`.
    ///
    /// # Errors
    /// When no coordinator answers.
    pub fn status(&self) -> Result<Value> {
        self.json(&["status", "--json", "--timeout", "5"])
    }

    /// Kills the process with this id by SIGKILL, like a crash.
    ///
    /// # Errors
    /// When there is none, or the signal cannot be sent.
    pub fn kill(&self, id: &str) -> Result<ClusterProcess> {
        let process = self.process(id)?;
        signal(process.pid, "-KILL")?;
        Ok(process)
    }

    /// Kills a process, and waits until its successor answers.
    ///
    /// # Errors
    /// When there is none in time.
    pub fn restart(&self, id: &str) -> Result<()> {
        let killed = self.kill(id)?;
        self.wait_for_successor(&killed)
    }

    /// Kills a process together with its engines, as a reboot of its machine does, and waits until its successor answers.
    ///
    /// # Errors
    /// When there is none in time.
    pub fn reboot(&self, id: &str) -> Result<()> {
        let killed = self.kill_with_engines(id)?;
        self.wait_for_successor(&killed)
    }

    /// Kills a process, and stops its engines before it is started again.
    ///
    /// # Errors
    /// When there is none, or its engines do not stop.
    pub fn kill_with_engines(&self, id: &str) -> Result<ClusterProcess> {
        if self.process(id)?.role != "node" {
            return self.kill(id);
        }

        self.hold_restarts(true)?;
        let killed = self.kill(id)?;

        // The command is refused until the killed process has lost its lock.
        let config = self.data_dir.join(id).join("config.toml").display().to_string();
        let stop_engines = || program::run(&["node", "stop-engines", "--config", &config]);
        self.wait_for("the end of the engines", |_| stop_engines().and_then(program::stdout_of).is_ok())?;

        self.hold_restarts(false)?;
        Ok(killed)
    }

    /// Asks a process to exit for a restart, as systemd does.
    ///
    /// # Errors
    /// When there is none, or the signal cannot be sent.
    pub fn signal_restart(&self, id: &str) -> Result<()> {
        signal(self.process(id)?.pid, "-USR2")
    }

    fn wait_for_successor(&self, killed: &ClusterProcess) -> Result<()> {
        let answers = |process: ClusterProcess| {
            process.pid != killed.pid
                && process.http.is_some_and(|address| crate::http::get(&address, "/metrics").is_ok())
        };
        self.wait_for("a restart", |cluster| cluster.process(&killed.id).is_ok_and(answers))
    }

    /// Adds a line to the configuration of each coordinator, and restarts one after the other.
    ///
    /// # Errors
    /// When one does not start.
    pub fn configure_coordinators(&self, line: &str) -> Result<()> {
        for process in self.record()?.processes.iter().filter(|process| process.role == "coordinator") {
            self.configure(&process.id, line)?;
        }
        Ok(())
    }

    /// Adds a line to the configuration of a process, and restarts the process with its engines.
    ///
    /// # Errors
    /// When it does not start.
    pub fn configure(&self, id: &str, line: &str) -> Result<()> {
        let config = self.data_dir.join(id).join("config.toml");
        std::fs::write(&config, format!("{line}\n{}", std::fs::read_to_string(&config)?))?;
        self.reboot(id)
    }

    /// Stops the process with this id by SIGSTOP, so that it keeps its connections and answers nothing, or lets it go on.
    ///
    /// # Errors
    /// When there is none, or the signal cannot be sent.
    pub fn freeze(&self, id: &str, frozen: bool) -> Result<()> {
        signal(self.process(id)?.pid, if frozen { "-STOP" } else { "-CONT" })
    }

    /// Stops `helixflow up` by SIGSTOP, so that it restarts no process, or lets it go on.
    ///
    /// # Errors
    /// When the signal cannot be sent.
    pub fn hold_restarts(&self, held: bool) -> Result<()> {
        signal(self.up_pid, if held { "-STOP" } else { "-CONT" })
    }

    /// Asks the process with this id to end, as systemd does.
    ///
    /// # Errors
    /// When there is none, or the signal cannot be sent.
    pub fn terminate(&self, id: &str) -> Result<()> {
        signal(self.process(id)?.pid, "-TERM")
    }

    /// Waits until a condition holds.
    ///
    /// # Errors
    /// When it does not hold in time, or `up` has ended; the error contains the output of `up`.
    pub fn wait_for(&self, what: &str, holds: impl Fn(&Self) -> bool) -> Result<()> {
        self.wait_for_some(what, |cluster| holds(cluster).then_some(()))
    }

    /// Waits until `find` returns a value. A second call might not find it again, since it may reach another coordinator.
    ///
    /// # Errors
    /// As [`Self::wait_for`].
    pub fn wait_for_some<T>(&self, what: &str, find: impl Fn(&Self) -> Option<T>) -> Result<T> {
        let began = Instant::now();
        let mut checked = began;
        loop {
            if let Some(found) = find(self) {
                return Ok(found);
            }
            if !is_alive(self.up_pid) {
                bail!("`helixflow up` ended while waiting for {what}:\n{}", self.output());
            }
            if began.elapsed() > TIMEOUT {
                bail!("waited {TIMEOUT:?} for {what}; `helixflow up` printed:\n{}", self.output());
            }

            // Many checks start a process. Without this backoff, a waiting test would use most of a core.
            std::thread::sleep((checked.elapsed() * 4).clamp(POLL, MAX_POLL));
            checked = Instant::now();
        }
    }

    /// Returns the output of `up` so far.
    #[must_use]
    pub fn output(&self) -> String {
        std::fs::read_to_string(self.data_dir.join("up.log")).unwrap_or_default()
    }

    /// Stops the cluster as Ctrl-C does, and returns its data directory.
    ///
    /// # Errors
    /// When it does not stop in time.
    pub fn stop(self) -> Result<(ExitStatus, TempDir)> {
        self.end("-INT")
    }

    /// Kills only `helixflow up`, like a crash, and returns its data directory.
    ///
    /// # Errors
    /// When it does not end in time.
    pub fn crash(self) -> Result<(ExitStatus, TempDir)> {
        self.end("-KILL")
    }

    fn end(mut self, with: &str) -> Result<(ExitStatus, TempDir)> {
        let mut owner = self.owner.take().context("other tests share this cluster")?;
        signal(self.up_pid, with)?;

        let began = Instant::now();
        let status = loop {
            if let Some(status) = owner.up.try_wait()? {
                break status;
            }
            if began.elapsed() > STOP_TIMEOUT {
                bail!("`helixflow up` did not end within {STOP_TIMEOUT:?}; it printed:\n{}", self.output());
            }

            std::thread::sleep(POLL);
        };

        let data_dir = std::mem::replace(&mut owner.data_dir, tempfile::tempdir()?);
        Ok((status, data_dir))
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        // The watchdog goes first: it would kill by process id, and the id of `up` may be reused once `up` has ended.
        let _ = self.watchdog.kill();
        let _ = self.watchdog.wait();
        // Its children end with it: each has a parent-death signal.
        let _ = self.up.kill();
        let _ = self.up.wait();
    }
}

/// Starts the watchdog of a `helixflow up`.
fn start_watchdog(up: u32, data_dir: &Path) -> Result<Child> {
    let mut command = Command::new("sh");
    command.args(["-c", WATCHDOG, "sh", &up.to_string()]).arg(data_dir);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().context("starting the watchdog of `helixflow up`")
}

/// Sends a signal to a process that this test, or a child of it, started.
fn signal(pid: u32, name: &str) -> Result<()> {
    let status = Command::new("kill").arg(name).arg(pid.to_string()).status().context("running `kill`")?;
    ensure!(status.success(), "`kill {name} {pid}` failed");
    Ok(())
}

/// Returns whether a process with this id runs.
#[must_use]
pub fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // A zombie has ended; its parent has not waited for it yet.
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}
