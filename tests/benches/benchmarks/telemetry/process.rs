//! Starts and measures the coordinator process, which is the only member of its cluster and keeps its ports and folder when
//! restarted.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_env::net::pick_free_ports;
use helixflow_proto::v1::BootstrapRequest;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_tests::cluster::is_alive;
use helixflow_tests::usage::cpu_time;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::node_report::REGION;

/// The cluster's name.
pub(crate) const CLUSTER: &str = "bench";
/// The time limit for a start, on a busy machine and with the whole log to read.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between two attempts.
const POLL: Duration = Duration::from_millis(50);
/// The window over which the peak CPU usage is measured: long compared with the clock ticks of 10 ms.
const PEAK_WINDOW: Duration = Duration::from_millis(250);

/// The configuration, folder and addresses of a coordinator, whether or not it runs.
pub(crate) struct CoordinatorSetup {
    folder: TempDir,
    pub(crate) grpc: String,
    raft: String,
}

/// A running coordinator. Dropping it kills the process.
pub(crate) struct Running {
    child: Child,
    log: PathBuf,
}

impl Drop for Running {
    fn drop(&mut self) {
        // Killing a process that has already ended fails, which is fine.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl CoordinatorSetup {
    /// Chooses free ports and writes the configuration.
    pub(crate) async fn prepare(work: &Path) -> Result<Self> {
        let folder = tempfile::tempdir_in(work)?;
        let ports = pick_free_ports(&Env::real(), 3)?;
        let [grpc, raft, http] = &ports[..] else { bail!("there are not three free ports") };
        let text = format!(
            "cluster = {CLUSTER:?}\nid = 1\nregion = {REGION:?}\ndata_dir = {:?}\n\
             grpc = {{ listen = \"{grpc}\" }}\nraft = {{ listen = \"{raft}\" }}\nhttp = {{ listen = \"{http}\" }}\n",
            folder.path().join("data"),
        );

        let setup = Self { grpc: grpc.to_string(), raft: raft.to_string(), folder };
        std::fs::write(setup.config(), text).context("writing the configuration")?;
        Ok(setup)
    }

    /// Returns the path of the configuration.
    pub(crate) fn config(&self) -> PathBuf {
        self.folder.path().join("coordinator.toml")
    }

    /// Starts the product's binary.
    pub(crate) fn start(&self, binary: &Path) -> Result<Running> {
        let mut command = Command::new(binary);
        command.args(["coordinator", "run", "--config"]).arg(self.config());
        self.spawn(&command, Stdio::null())
    }

    /// Starts a process that the kernel kills when this process ends. Its standard error goes to a log file.
    pub(crate) fn spawn(&self, command: &Command, output: Stdio) -> Result<Running> {
        let log = self.folder.path().join("log");
        let mut bound = Command::new("setpriv");
        bound.args(["--pdeathsig", "KILL"]).arg(command.get_program()).args(command.get_args());
        bound.stdin(Stdio::null()).stdout(output).stderr(std::fs::File::create(&log)?);

        let child =
            bound.spawn().with_context(|| format!("starting {:?} by setpriv", command.get_program()))?;
        Ok(Running { child, log })
    }

    /// Bootstraps the cluster as soon as the coordinator answers.
    pub(crate) async fn bootstrap(&self, running: &mut Running) -> Result<()> {
        let channel = grpc::dial(&Env::real().network, &self.grpc, &ChannelOptions::default())?;
        let request = BootstrapRequest { raft: vec![self.raft.clone()] };
        let began = Instant::now();
        loop {
            match ClusterServiceClient::new(channel.clone()).bootstrap(request.clone()).await {
                Ok(_) => return Ok(()),
                Err(error) if began.elapsed() > TIMEOUT => {
                    return Err(error).context("bootstrapping the cluster");
                }
                Err(_) => sleep(POLL).await,
            }
            running.check()?;
        }
    }
}

impl Running {
    /// Returns its CPU time.
    pub(crate) fn cpu(&self) -> Result<Duration> {
        cpu_time(self.child.id())
    }

    /// Returns its resident memory in KiB.
    pub(crate) fn resident_kib(&self) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .context("the process has no VmRSS")?;
        Ok(line.trim_end_matches("kB").trim().parse()?)
    }

    /// Measures the average and the peak CPU usage until `done` completes.
    pub(crate) async fn usage(&self, done: impl Future<Output = Result<()>>) -> Result<Usage> {
        let began = (Instant::now(), self.cpu()?);
        let mut last = began;
        let mut peak = 0.0_f64;
        tokio::pin!(done);

        let ended = loop {
            tokio::select! {
                ended = &mut done => break ended,
                () = sleep(PEAK_WINDOW) => {
                    let now = (Instant::now(), self.cpu()?);
                    peak = peak.max(cores(last, now));
                    last = now;
                }
            }
        };
        ended?;

        let now = (Instant::now(), self.cpu()?);
        Ok(Usage { took: now.0 - began.0, mean: cores(began, now), peak: peak.max(cores(last, now)) })
    }

    /// Waits for its end and returns its standard output.
    pub(crate) fn output(&mut self) -> Result<String> {
        let mut text = String::new();
        let mut output = self.child.stdout.take().context("the output is not piped or was read before")?;
        std::io::Read::read_to_string(&mut output, &mut text)?;
        if !self.child.wait()?.success() {
            bail!("the process failed; its log is:\n{}", std::fs::read_to_string(&self.log)?);
        }

        Ok(text)
    }

    fn check(&mut self) -> Result<()> {
        if !is_alive(self.child.id()) {
            bail!("the coordinator has ended; its log is:\n{}", std::fs::read_to_string(&self.log)?);
        }
        Ok(())
    }
}

/// The CPU usage during a period, in cores.
pub(crate) struct Usage {
    pub(crate) took: Duration,
    pub(crate) mean: f64,
    pub(crate) peak: f64,
}

fn cores(from: (Instant, Duration), to: (Instant, Duration)) -> f64 {
    (to.1 - from.1).as_secs_f64() / (to.0 - from.0).as_secs_f64().max(f64::MIN_POSITIVE)
}
