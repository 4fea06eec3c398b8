//! The node's handle to an engine process, which runs under its guard and has its own log. An earlier process of the node may have started it.

pub(super) mod container;
pub(super) mod engine_log;
pub(super) mod folder;
pub(super) mod guard;
pub(super) mod invocation;
pub(super) mod kernel_caches;
pub(super) mod leftovers;
pub(super) mod log_names;
pub(super) mod log_reader;
mod new_lines;
pub(super) mod search_path;
pub(super) mod shared_memory;
mod start_progress;
pub(super) mod start_turns;
pub(super) mod table;
pub(super) mod user;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use helixflow_actors::GpuLease;
use helixflow_env::disk;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::attached::config::redaction::Redactor;
use crate::attached::error::EngineExit;
use crate::background;
use container::LabelledContainers;
use engine_log::EngineLog;
use folder::{EngineEnd, EngineFolder, GuardOrder, GuardPipe};
use invocation::Invocation;
use kernel_caches::KernelCaches;
use log_names::{LogName, StartLog};
use shared_memory::SharedMemory;
use start_progress::{LastNewLine, ProgressSources, StartProgress};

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

/// The guard of an engine.
pub(super) struct Guard {
    pub(super) folder: EngineFolder,
    pub(super) pipe: GuardPipe,
    /// `None` unless the id is proven to be the guard's.
    pub(super) pid: Option<i32>,
    /// `None` if an earlier process of the node has started the guard.
    pub(super) child: Option<Child>,
}

/// The terms on which an engine outlives its node.
pub(super) struct GuardTerms<'a> {
    pub(super) data_dir: &'a Path,
    /// A name that no other engine of the node has.
    pub(super) name: String,
    pub(super) orphan_timeout: Duration,
    /// The process with which the engine ends in any case.
    pub(super) owner: Option<i32>,
}

impl Guard {
    /// Starts a guard, which starts the engine. Both write to the log.
    pub(super) fn start(mut invocation: Invocation, terms: &GuardTerms<'_>, log: &Path) -> io::Result<Self> {
        let output = disk::open_for_append(log)?;
        let (folder, input) = EngineFolder::create(terms.data_dir, &terms.name)?;
        invocation.guard.folder = Some(folder.path.clone());
        invocation.guard.owner = terms.owner;

        let start = || {
            let pipe = folder.connect()?;
            pipe.send(GuardOrder::OrphanTimeout(terms.orphan_timeout));

            let child =
                invocation.command()?.stdin(input).stderr(output.try_clone()?).stdout(output).spawn()?;
            let pid = child.id().and_then(|id| i32::try_from(id).ok());
            Ok(Self { folder: folder.clone(), pipe, pid, child: Some(child) })
        };
        start().inspect_err(|_| folder.remove())
    }
}

/// A running engine. Dropping it ends it.
pub(super) struct EngineProcess {
    folder: EngineFolder,
    pipe: Arc<GuardPipe>,
    /// The cause of the engine's exit; `None` while it runs.
    ended: watch::Receiver<Option<EngineExit>>,
    start_log: Arc<StartLog>,
    pub(super) guard: Option<i32>,
    log: PathBuf,
    kernels: KernelCaches,
    pub(super) last_new_line: LastNewLine,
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

    /// Stops an engine of an earlier process if it still runs, and removes its folder.
    pub(super) fn discard(&self, folder: EngineFolder) {
        folder.remove_record();
        let Ok(pipe) = folder.connect() else { return folder.remove() };
        pipe.send(GuardOrder::Stop);

        let count = Arc::clone(&self.0);
        count.send_modify(|count| *count += 1);
        tokio::spawn(async move {
            // The next start of the node tries again.
            if pipe.closed().await.is_ok() {
                folder.remove();
            }
            count.send_modify(|count| *count -= 1);
        });
    }
}

impl EngineProcess {
    /// Begins to watch an engine. The part of its log that this run writes begins at [`Held::log`].
    pub(super) fn watch(
        guard: Guard,
        log: PathBuf,
        kernels: KernelCaches,
        redactor: Redactor,
        held: Held,
        stopping: Stopping,
    ) -> Self {
        let Guard { folder, pipe, pid, child } = guard;
        let pipe = Arc::new(pipe);
        let stop = CancellationToken::new();
        let (reason, ended) = watch::channel(None);

        let start_log = Arc::clone(&held.log.start);
        let gpus = Arc::clone(&held.gpus);
        let shared_memory = held.shared_memory.as_ref().map(Arc::downgrade).unwrap_or_default();

        let supervision = Supervision {
            folder: folder.clone(),
            pipe: Arc::clone(&pipe),
            child,
            held,
            stop: stop.clone(),
            reason,
            stopping: stopping.clone(),
        };
        tokio::spawn(supervision.run());

        Self {
            folder,
            pipe,
            ended,
            start_log,
            guard: pid,
            log,
            kernels,
            last_new_line: LastNewLine::default(),
            redactor,
            stop,
            stopping,
            gpus,
            shared_memory,
        }
    }

    pub(super) fn set_lease(&self, lease: Option<Arc<GpuLease>>) {
        *self.gpus.lock() = lease;
    }

    /// Unlinks the host tier of an engine that has generated.
    pub(super) fn unlink_shared_memory(&self) {
        self.shared_memory.upgrade().inspect(|memory| memory.unlink());
    }

    /// Begins to observe the progress of its start.
    pub(super) fn start_progress(&self, stall_limit: Duration) -> StartProgress {
        let log = EngineLog::begin(self.log.clone(), self.redactor.clone());
        let sources = ProgressSources { guard: self.guard, log, kernels: self.kernels.clone() };

        StartProgress::new(sources, self.last_new_line.clone(), stall_limit)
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
        self.exit().map(|exit| exit.description)
    }

    /// Returns the same with its typed cause.
    pub(super) fn exit(&self) -> Option<EngineExit> {
        self.ended.borrow().clone()
    }
}

impl Drop for EngineProcess {
    fn drop(&mut self) {
        self.stopping.0.send_modify(|count| *count += 1);
        self.folder.remove_record();

        // That takes seconds: the guard kills what does not end.
        self.pipe.send(GuardOrder::Stop);
        self.stop.cancel();
    }
}

/// The task that waits for the end of an engine, and frees its resources once its handle is dropped.
struct Supervision {
    folder: EngineFolder,
    pipe: Arc<GuardPipe>,
    child: Option<Child>,
    held: Held,
    stop: CancellationToken,
    reason: watch::Sender<Option<EngineExit>>,
    stopping: Stopping,
}

impl Supervision {
    async fn run(mut self) {
        let mut log = self.held.log.start.whole_run();
        let mut check = tokio::time::interval(LOG_CHECK);

        let code = loop {
            tokio::select! {
                code = self.wait_for_guard() => break code,
                _ = check.tick() => log.rotate(),
            }
        };

        let how = code.map_or_else(|| "was killed together with its guard".to_owned(), describe_exit);
        let cause = log.explain(self.held.log.start.has_ended());
        let description = format!("{how}; {}", cause.description);
        self.reason.send_replace(Some(EngineExit { description, ..cause }));

        self.stop.cancelled().await;
        let folder = self.folder;
        background::run(move || folder.remove()).await;

        self.held.release(code.is_none()).await;
        self.stopping.0.send_modify(|count| *count -= 1);
    }

    /// Returns the engine's exit code once the guard has exited; `None` if the guard was killed.
    async fn wait_for_guard(&mut self) -> Option<i32> {
        if let Some(child) = &mut self.child {
            return child.wait().await.ok()?.code();
        }

        // A lack of file descriptors says nothing about the engine.
        while self.pipe.closed().await.is_err() {
            tokio::time::sleep(LOG_CHECK).await;
        }

        match self.folder.end()? {
            EngineEnd::Exited(code) => Some(code),
            EngineEnd::Orphaned(_) | EngineEnd::Stopped => Some(SIGNAL_CODES + Signal::TERM.as_raw()),
        }
    }
}

/// Describes an exit code of a guard, which is that of its engine.
pub(super) fn describe_exit(code: i32) -> String {
    if code > SIGNAL_CODES {
        format!("was killed by signal {}", code - SIGNAL_CODES)
    } else {
        format!("ended with exit code {code}")
    }
}
