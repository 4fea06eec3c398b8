//! The threads of a coordinator.
//!
//! Raft, its network and its port run on a thread of their own; the log's writer blocks on another, and records on two more. The gateway's threads serve the
//! connections of clients, nodes and operators. Everything else (commands, digests, the reconcile loop) shares the caller's runtime.

use std::time::Duration;

use futures::future::join_all;
use helixflow_env::runtime::DedicatedRuntime;
use helixflow_gateway::MAX_THREADS;
use tokio::time::timeout;

use crate::error::CoordinatorError;

/// Threads for slow disk work: the log's next segment, and a snapshot at the same time.
const DISK_THREADS: usize = 2;
/// A thread that runs no task for this long makes no progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// They end when this is dropped.
pub(crate) struct Threads {
    pub(crate) raft: DedicatedRuntime,
    pub(crate) log: DedicatedRuntime,
    pub(crate) disk: DedicatedRuntime,
    /// Appends records to their files; requests wait for it.
    pub(crate) record_writer: DedicatedRuntime,
    /// Syncs and reads them, and moves them to the database.
    pub(crate) records: DedicatedRuntime,
    /// One for every second core, up to a limit. The more they are, the fewer messages leave with one system call.
    pub(crate) gateways: Vec<DedicatedRuntime>,
}

impl Threads {
    pub(crate) fn start() -> Result<Self, CoordinatorError> {
        let failed = |name| move |source| CoordinatorError::Threads { name, source };
        let one = |name| DedicatedRuntime::single_threaded(name).map_err(failed(name));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Self {
            raft: one("raft")?,
            log: one("raft-log")?,
            disk: DedicatedRuntime::multi_threaded("raft-disk", DISK_THREADS).map_err(failed("raft-disk"))?,
            record_writer: one("record-writer")?,
            records: one("records")?,
            gateways: (0..(cores / 2).clamp(1, MAX_THREADS))
                .map(|_| one("gateway"))
                .collect::<Result<_, _>>()?,
        })
    }

    /// Lets everything run on the caller's runtime.
    pub(crate) fn shared() -> Self {
        let shared = DedicatedRuntime::shared;
        Self {
            raft: shared(),
            log: shared(),
            disk: shared(),
            record_writer: shared(),
            records: shared(),
            gateways: vec![shared()],
        }
    }

    /// Whether the threads of Raft and of the gateway still run tasks.
    pub(crate) fn all_answer(&self) -> impl Future<Output = bool> + use<> {
        let probes = self.gateways.iter().chain([&self.raft]).map(|thread| thread.handle().spawn(async {}));
        let answers = timeout(PROGRESS_TIMEOUT, join_all(probes));
        async { answers.await.is_ok() }
    }
}
