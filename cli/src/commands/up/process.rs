//! Supervises one child process: starts it, restarts it with back-off when it dies, and stops it on request.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use helixflow_env::disk;
use helixflow_model::Backoff;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::output::exit_code::REMOVED;

/// The delay before a restart.
const RESTART: Backoff = Backoff { first: Duration::from_millis(100), longest: Duration::from_secs(5) };
/// After this uptime the back-off starts again.
const STABLE_UPTIME: Duration = Duration::from_secs(10);
/// How often the length of a log is checked.
const LOG_CHECK: Duration = Duration::from_secs(10);
/// Time to exit after SIGTERM, before the process is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How to start a process.
#[derive(Clone, Debug)]
pub(crate) struct ProcessSpec {
    /// Its name, for instance `node-2`.
    pub(crate) name: String,
    /// The path of this binary.
    pub(crate) program: PathBuf,
    /// Its arguments.
    pub(crate) arguments: Vec<OsString>,
    /// The file for its standard output and error.
    pub(crate) log: PathBuf,
}

/// An event of a process, which is given by its index.
#[derive(Debug)]
pub(crate) enum ProcessEvent {
    /// The process was started.
    Started { index: usize, pid: u32 },
    /// The process exited or could not be started, as `reason` says, and will be started again.
    Failed { index: usize, reason: String, restart_in: Duration },
    /// The coordinator exited because the cluster has removed it. It is not restarted.
    Removed { index: usize },
}

/// Keeps a process running until `stop` turns true or the cluster removes the coordinator.
pub(crate) async fn supervise(
    index: usize,
    spec: ProcessSpec,
    events: mpsc::Sender<ProcessEvent>,
    mut stop: watch::Receiver<bool>,
) {
    let mut crashes = 0_u32;
    while !*stop.borrow() {
        let start_time = Instant::now();
        let reason = match start(&spec) {
            Ok(mut child) => {
                // Sending fails only while `up` is exiting.
                let _ = events.send(ProcessEvent::Started { index, pid: child.id().unwrap_or(0) }).await;
                let status = tokio::select! {
                    status = wait(&mut child, &spec.log) => status,
                    () = stop_requested(&mut stop) => return terminate(child).await,
                };

                if status.as_ref().is_ok_and(|status| status.code() == Some(i32::from(REMOVED))) {
                    let _ = events.send(ProcessEvent::Removed { index }).await;
                    return;
                }

                status.map_or_else(
                    |error| format!("was lost: {error}"),
                    |status| format!("ended with {status}"),
                )
            }
            Err(error) => format!("cannot be started: {error:#}"),
        };

        crashes = if start_time.elapsed() < STABLE_UPTIME { crashes.saturating_add(1) } else { 1 };
        let restart_in = RESTART.pause(crashes);
        let _ = events.send(ProcessEvent::Failed { index, reason, restart_in }).await;
        tokio::select! {
            () = sleep(restart_in) => {}
            () = stop_requested(&mut stop) => return,
        }
    }
}

/// Waits for the end of a process, and keeps its log short meanwhile.
async fn wait(child: &mut Child, log: &Path) -> io::Result<ExitStatus> {
    loop {
        if let Ok(status) = timeout(LOG_CHECK, child.wait()).await {
            return status;
        }
        // A log that cannot be rotated now is tried again.
        let _ = disk::rotate_log(log);
    }
}

/// Waits until `stop` turns true or its sender is dropped.
async fn stop_requested(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

fn start(spec: &ProcessSpec) -> anyhow::Result<Child> {
    // A process that ends soon after each start is not there to be checked.
    let _ = disk::rotate_log(&spec.log);
    let log = disk::open_for_append(&spec.log).with_context(|| format!("opening {}", spec.log.display()))?;
    let errors = log.try_clone().with_context(|| format!("opening {}", spec.log.display()))?;
    Command::new(&spec.program)
        .args(&spec.arguments)
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        // A separate process group: Ctrl-C reaches only the parent, which stops its children in order.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("starting {}", spec.name))
}

async fn terminate(mut child: Child) {
    let pid = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    if let Some(pid) = pid {
        // This fails if the process has just exited.
        let _ = kill_process(pid, Signal::TERM);
    }

    if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_process_that_cannot_be_started_is_tried_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let program = folder.path().join("program");
        let log = folder.path().join("log");
        let spec =
            ProcessSpec { name: "node-1".to_owned(), program: program.clone(), arguments: vec![], log };

        let (events, mut received) = mpsc::channel(1);
        let (stop, stopped) = watch::channel(false);
        let supervised = tokio::spawn(supervise(0, spec, events, stopped));
        let missing = received.recv().await;
        assert!(
            matches!(&missing, Some(ProcessEvent::Failed { reason, .. }) if reason.starts_with("cannot be started")),
            "{missing:?}"
        );

        std::os::unix::fs::symlink("/bin/cat", program).expect("a link");
        while !matches!(received.recv().await, Some(ProcessEvent::Started { .. })) {}

        stop.send_replace(true);
        supervised.await.expect("it stops");
    }
}
