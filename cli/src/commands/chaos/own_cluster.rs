//! A cluster that an experiment starts with `helixflow up` in its data directory, and stops afterwards.

use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_chaos::target::LocalCluster;
use helixflow_env::{Env, disk};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

/// Polling interval.
const POLL: Duration = Duration::from_millis(100);
/// Limit for the start, including a slow model download.
const START_TIMEOUT: Duration = Duration::from_secs(1800);
/// Limit for the shutdown of nodes and coordinators.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// A running `helixflow up`. Dropping it kills it and its processes, and so does the death of this process.
pub(super) struct OwnCluster {
    up: Child,
}

impl OwnCluster {
    /// Starts the cluster and waits until it is ready. Its output goes to `up.log` in the data directory.
    pub(super) async fn start(env: &Env, data_dir: &Path, options: Vec<OsString>) -> anyhow::Result<Self> {
        if LocalCluster::open(env, data_dir).is_ok() {
            bail!(
                "a cluster is already running in {}: omit --start, or stop the cluster with Ctrl-C",
                data_dir.display()
            );
        }

        env.disk.create_dir_all(data_dir).with_context(|| format!("creating {}", data_dir.display()))?;
        let log = data_dir.join("up.log");
        let output = disk::open_for_append(&log).with_context(|| format!("opening {}", log.display()))?;
        let errors = output.try_clone().with_context(|| format!("opening {}", log.display()))?;
        let program = std::env::current_exe().context("finding the path of this program")?;
        let mut command = Command::new(program);
        command.args(["up", "--no-example", "--port=0", "--data-dir"]).arg(data_dir);

        command.args(options).arg(format!("--parent={}", std::process::id()));
        command.stdin(Stdio::null()).stdout(output).stderr(errors).kill_on_drop(true);

        let mut up = command.spawn().context("starting `helixflow up`")?;
        tokio::select! {
            ended = up.wait() => {
                let status = ended.context("waiting for `helixflow up`")?;
                bail!("`helixflow up` ended with {status}: see {}", log.display());
            }
            ready = timeout(START_TIMEOUT, wait_until_ready(env, data_dir)) => {
                ready.with_context(|| format!("`helixflow up` is not ready in time: see {}", log.display()))?;
            }
        }

        Ok(Self { up })
    }

    /// Ends a cluster that nobody needs again.
    pub(super) async fn kill(mut self) {
        // It may have ended already.
        let _ = self.up.kill().await;
    }

    /// Stops the cluster like Ctrl-C.
    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        if let Some(pid) = self.up.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw) {
            kill_process(pid, Signal::INT).context("stopping `helixflow up`")?;
        }

        let ended = timeout(STOP_TIMEOUT, self.up.wait()).await;
        ended
            .context("`helixflow up` did not stop in time and was killed")?
            .context("waiting for `helixflow up`")?;

        Ok(())
    }
}

/// Waits until the cluster's record lists running processes.
async fn wait_until_ready(env: &Env, data_dir: &Path) {
    while LocalCluster::open(env, data_dir).is_err() {
        sleep(POLL).await;
    }
}
