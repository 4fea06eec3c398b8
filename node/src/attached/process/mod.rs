//! The node's handle to an engine process, which is started through its guard and has its own log.

pub(super) mod container;
pub(super) mod engine_log;
pub(super) mod guard;
pub(super) mod invocation;
pub(super) mod log_names;
pub(super) mod log_reader;
pub(super) mod search_path;
pub(super) mod shared_memory;
mod start_progress;
pub(super) mod start_turns;
pub(super) mod table;
pub(super) mod user;

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Weak};
use std::time::Duration;

use helixflow_actors::GpuLease;
use helixflow_env::disk;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::attached::config::redaction::Redactor;
use crate::background;
use crate::device::DriverProgram;
use container::LabelledContainers;
use engine_log::EngineLog;
use invocation::Invocation;
use log_names::{LogName, StartLog};
use shared_memory::SharedMemory;
use start_progress::StartProgress;

/// How often the length of the log is checked.
const LOG_CHECK: Duration = Duration::from_secs(10);
/// Signals have exit codes from here on.
const SIGNAL_CODES: i32 = 128;

/// The lease of an engine's GPUs; none while it sleeps.
type SharedLease = Arc<Mutex<Option<Arc<GpuLease>>>>;

/// The resources of an engine, which are kept until it has exited, since it writes its log and fills its GPUs until then.
pub(super) struct Held {
    pub(super) log: LogName,
    /// The folder of the disk tier, which is not deleted while an engine has it.
    pub(super) _disk: Box<dyn Send>,
    pub(super) gpus: SharedLease,
    pub(super) container: Option<LabelledContainers>,
    pub(super) shared_memory: Option<Arc<SharedMemory>>,
}

impl Held {
    /// Frees the engine's resources. A guard that was killed has left its container behind, which must go before the GPUs do.
    async fn release(mut self, has_lost_guard: bool) {
        // Freeing hundreds of gigabytes takes many seconds.
        if let Some(memory) = self.shared_memory.take() {
            background::run(move || drop(memory)).await;
        }

        let Some(container) = self.container.take().filter(|_| has_lost_guard) else { return };
        if let Some(Err(error)) = background::run(move || container.remove()).await {
            tracing::warn!(%error, "container of an engine is still there");
        }
    }
}

/// An engine that was started. Dropping it ends it.
pub(super) struct EngineProcess {
    /// The cause of the engine's exit; `None` while it runs.
    ended: watch::Receiver<Option<String>>,
    start_log: Arc<StartLog>,
    pub(super) guard: Option<i32>,
    log: PathBuf,
    pub(super) redactor: Redactor,
    stop: CancellationToken,
    pub(super) stopping: Stopping,
    gpus: SharedLease,
    shared_memory: Weak<SharedMemory>,
}

/// Counts engines that were told to end but still run. They may hold the memory that the next one needs.
#[derive(Clone, Default)]
pub(super) struct Stopping(Arc<watch::Sender<usize>>);

impl Stopping {
    /// Waits until no engine is ending.
    pub(super) async fn wait(&self) {
        // The sender is `self`, so it cannot be gone.
        let _ = self.0.subscribe().wait_for(|count| *count == 0).await;
    }
}

impl EngineProcess {
    pub(super) fn start(
        invocation: Invocation,
        log: PathBuf,
        redactor: Redactor,
        held: Held,
        stopping: Stopping,
    ) -> io::Result<Self> {
        let Invocation { guard, arguments, base_environment, environment, directory, .. } = invocation;
        let guard = DriverProgram::this_binary(&guard.iter().map(String::as_str).collect::<Vec<_>>())?;

        // A log that cannot be shortened now is tried again.
        let _ = disk::rotate_log(&log);
        let output = disk::open_for_append(&log)?;
        let run_log = EngineLog::begin(log.clone(), redactor.clone());
        let mut command = Command::new(&guard.path);
        if let Some(directory) = directory {
            command.current_dir(directory);
        }

        let child = command
            .args(&guard.arguments)
            .args(arguments.iter().map(OsString::from))
            .env_clear()
            .envs(base_environment)
            .envs(guard.environment.iter().map(|(name, value)| (name, value)))
            .envs(environment)
            .stdin(Stdio::piped())
            .stderr(output.try_clone()?)
            .stdout(output)
            // Its own group: Ctrl-C reaches only the node, which lets requests finish first.
            .process_group(0)
            .spawn()?;

        let stop = CancellationToken::new();
        let (reason, ended) = watch::channel(None);
        let guard = child.id().and_then(|id| i32::try_from(id).ok());
        let start_log = Arc::clone(&held.log.start);
        let gpus = Arc::clone(&held.gpus);
        let shared_memory = held.shared_memory.as_ref().map(Arc::downgrade).unwrap_or_default();
        tokio::spawn(supervise(child, run_log, held, stop.clone(), reason, stopping.clone()));
        Ok(Self { ended, start_log, guard, log, redactor, stop, stopping, gpus, shared_memory })
    }

    pub(super) fn set_lease(&self, lease: Option<Arc<GpuLease>>) {
        *self.gpus.lock() = lease;
    }

    /// Unlinks the host tier of an engine that has generated.
    pub(super) fn unlink_shared_memory(&self) {
        self.shared_memory.upgrade().inspect(|memory| memory.unlink());
    }

    /// Begins to observe the progress of its start.
    pub(super) fn start_progress(&self) -> StartProgress {
        StartProgress::new(self.guard, EngineLog::begin(self.log.clone(), self.redactor.clone()))
    }

    /// Notes that its log may quote a client's request from now on.
    pub(super) fn note_request(&self) {
        self.start_log.end();
    }

    /// Kills the engine's processes, and returns whether there were any. The guard lives on and cleans up, as after a crash.
    pub(super) fn kill(&self) -> bool {
        let processes = self.guard.filter(|_| self.ended().is_none()).map(table::tree).unwrap_or_default();
        let engines = processes.into_iter().skip(1).filter_map(Pid::from_raw);
        engines.filter(|pid| kill_process(*pid, Signal::KILL).is_ok()).count() > 0
    }

    /// Returns how the engine has ended; `None` while it runs.
    pub(super) fn ended(&self) -> Option<String> {
        self.ended.borrow().clone()
    }
}

impl Drop for EngineProcess {
    fn drop(&mut self) {
        self.stopping.0.send_modify(|count| *count += 1);
        self.stop.cancel();
    }
}

async fn supervise(
    mut guard: Child,
    mut log: EngineLog,
    held: Held,
    stop: CancellationToken,
    reason: watch::Sender<Option<String>>,
    stopping: Stopping,
) {
    // Its end is the guard's order to stop the engine. `wait` would close it if the child still had it.
    let mut input = guard.stdin.take();
    let mut check = tokio::time::interval(LOG_CHECK);
    let status = loop {
        tokio::select! {
            status = guard.wait() => break status,
            () = stop.cancelled() => {
                drop(input.take());
                // That takes seconds: the guard kills what does not end.
                break guard.wait().await;
            }
            _ = check.tick() => log.rotate(),
        }
    };

    let has_lost_guard = !status.as_ref().is_ok_and(|status| status.code().is_some());
    reason.send_replace(Some(description(status, &log.explain(held.log.start.has_ended()))));
    stop.cancelled().await;
    held.release(has_lost_guard).await;
    stopping.0.send_modify(|count| *count -= 1);
}

/// Describes an end that nobody has ordered, with its cause from the log.
fn description(status: io::Result<ExitStatus>, cause: &str) -> String {
    let how = match status.map(|status| status.code()) {
        Ok(Some(code)) if code > SIGNAL_CODES => format!("was killed by signal {}", code - SIGNAL_CODES),
        Ok(Some(code)) => format!("ended with exit code {code}"),
        Ok(None) => "was killed together with its guard".to_owned(),
        Err(error) => format!("was lost: {error}"),
    };
    format!("{how}; {cause}")
}
