//! Starts a cluster of three HelixFlow coordinators or three etcd members, and finds its leader.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_env::net::pick_free_ports;
use helixflow_tests::cluster::is_alive;
use helixflow_tests::usage::cpu_time;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tonic::client::Grpc;
use tonic::transport::Channel;

use super::{etcd, helixflow};

/// The number of members of each cluster.
pub(crate) const MEMBERS: usize = 3;
/// The time limit for a cluster to form, and to elect a leader.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between two checks of a condition.
const POLL: Duration = Duration::from_millis(50);
/// A cluster is idle when its processes use less than `IDLE_CPU` in this time.
const IDLE_WINDOW: Duration = Duration::from_millis(500);
/// A tenth of a core; both clusters use less between requests.
const IDLE_CPU: Duration = Duration::from_millis(50);

/// The software of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Helixflow,
    Etcd,
}

/// A running cluster. Dropping it kills its members.
pub(crate) struct Cluster {
    pub(crate) side: Side,
    members: Vec<Member>,
    env: Env,
    folder: TempDir,
}

/// A member's process.
struct Member {
    grpc: String,
    child: Child,
}

impl Drop for Member {
    fn drop(&mut self) {
        // Killing a process that has already ended fails, which is fine.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The id and the addresses of a member.
pub(crate) struct Ports {
    /// The id, from 1.
    pub(crate) id: usize,
    /// The address for clients.
    pub(crate) grpc: String,
    /// The address for the other members.
    pub(crate) raft: String,
    /// The address for metrics.
    pub(crate) http: String,
}

impl Cluster {
    /// Starts three coordinators with their default settings.
    pub(crate) async fn helixflow(program: &Path, work: &Path) -> Result<Self> {
        let (env, folder, ports) = prepare(work).await?;
        let commands = ports.iter().map(|own| helixflow::command(program, folder.path(), own));
        let commands = commands.collect::<Result<Vec<_>>>()?;
        let cluster = Self::start(Side::Helixflow, env, folder, &ports, commands)?;
        let members = helixflow::members(&ports);
        cluster
            .until("a bootstrap", async || helixflow::bootstrap(cluster.connect(0).await?, &members).await)
            .await?;

        cluster.leader().await?;
        Ok(cluster)
    }

    /// Starts three etcd members with their default settings.
    pub(crate) async fn etcd(program: &Path, work: &Path) -> Result<Self> {
        let (env, folder, ports) = prepare(work).await?;
        let commands = ports.iter().map(|own| etcd::command(program, folder.path(), own, &ports)).collect();
        let cluster = Self::start(Side::Etcd, env, folder, &ports, commands)?;
        cluster.leader().await?;
        Ok(cluster)
    }

    fn start(side: Side, env: Env, folder: TempDir, ports: &[Ports], commands: Vec<Command>) -> Result<Self> {
        let mut members = Vec::new();
        for (ports, command) in ports.iter().zip(commands) {
            let log = std::fs::File::create(log(folder.path(), ports.id))?;
            members.push(Member { grpc: ports.grpc.clone(), child: spawn(&command, log)? });
        }
        Ok(Self { side, members, env, folder })
    }

    /// Opens a new connection to a member.
    pub(crate) async fn connect(&self, member: usize) -> Result<Grpc<Channel>> {
        let address = &self.members.get(member % MEMBERS).context("there is no such member")?.grpc;
        Ok(Grpc::new(grpc::dial(&self.env.network, address, &ChannelOptions::default())?))
    }

    /// Waits until a member reports itself as leader, and returns it.
    pub(crate) async fn leader(&self) -> Result<usize> {
        self.until("a leader", async || {
            for member in 0..MEMBERS {
                let grpc = self.connect(member).await?;
                let is_leader = match self.side {
                    Side::Helixflow => helixflow::is_leader(grpc).await?,
                    Side::Etcd => etcd::is_leader(grpc).await?,
                };
                if is_leader {
                    return Ok(member);
                }
            }

            bail!("no member reports itself as leader")
        })
        .await
    }

    /// Returns the process ids of the members.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.members.iter().map(|member| member.child.id()).collect()
    }

    /// Waits until the members have finished the previous work.
    pub(crate) async fn idle(&self) -> Result<()> {
        let used = || self.pids().into_iter().map(cpu_time).sum::<Result<Duration>>();
        self.until("an idle cluster", async || {
            let before = used()?;
            sleep(IDLE_WINDOW).await;
            let busy = used()?.saturating_sub(before);
            if busy > IDLE_CPU { bail!("{busy:?} of CPU time in {IDLE_WINDOW:?}") } else { Ok(()) }
        })
        .await
    }

    /// Repeats an attempt until it succeeds.
    async fn until<T>(&self, what: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        let began = Instant::now();
        loop {
            match attempt().await {
                Ok(result) => return Ok(result),
                Err(error) if began.elapsed() > TIMEOUT => {
                    return Err(error.context(format!("waited {TIMEOUT:?} for {what} of {:?}", self.side)));
                }
                Err(_) => sleep(POLL).await,
            }

            if let Some(ended) = self.members.iter().position(|member| !is_alive(member.child.id())) {
                let output = std::fs::read_to_string(log(self.folder.path(), ended + 1))?;
                bail!("member {} of {:?} has ended; its output was:\n{output}", ended + 1, self.side);
            }
        }
    }
}

/// Returns the path of a member's log file.
fn log(folder: &Path, id: usize) -> PathBuf {
    folder.join(format!("{id}.log"))
}

async fn prepare(work: &Path) -> Result<(Env, TempDir, Vec<Ports>)> {
    let env = Env::real();
    let mut ports = Vec::new();
    for id in 1..=MEMBERS {
        let mut free = pick_free_ports(&env, 3)?.into_iter();
        let mut next = || Ok::<_, anyhow::Error>(free.next().context("too few free ports")?.to_string());
        let grpc = next()?;
        let raft = next()?;
        let http = next()?;
        ports.push(Ports { id, grpc, raft, http });
    }

    Ok((env, tempfile::tempdir_in(work)?, ports))
}

/// Starts a process that the kernel kills when this process ends.
fn spawn(command: &Command, log: std::fs::File) -> Result<Child> {
    let mut bound = Command::new("setpriv");
    bound.args(["--pdeathsig", "KILL"]).arg(command.get_program()).args(command.get_args());
    bound.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    bound.spawn().with_context(|| format!("starting {:?} through setpriv", command.get_program()))
}
