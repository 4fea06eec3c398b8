//! A running driver process: how it is started and killed, its pipes, and which GPUs it has opened.
//!
//! A process reports each GPU once it is open, so that a hanging GPU does not delay the others. Its inventory is
//! final once nothing is opening any more, or what still is has timed out; the node uses only a final inventory.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;

use helixflow_model::{GpuId, GpuInfo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::process::{Child, Command};
use tokio::time::Instant;
use tokio_util::codec::{FramedRead, LinesCodec};

use super::Timeouts;
use crate::device::protocol::{Inventory, MAX_LINE};

/// The running binary, also after its file was replaced. Both ends of the protocol must be the same build, and a node
/// that keeps running through an upgrade must not start the new build's driver process.
const RUNNING_BINARY: &str = "/proc/self/exe";

/// The command line of the driver process: this same binary with other arguments.
#[derive(Clone, Debug)]
pub struct DriverProgram {
    /// The executable.
    pub path: PathBuf,
    /// The arguments.
    pub arguments: Vec<OsString>,
    /// Environment variables, in addition to those of this process.
    pub environment: Vec<(OsString, OsString)>,
}

impl DriverProgram {
    /// Returns the running binary with these arguments; an error if the system does not show its path.
    pub fn this_binary(arguments: &[&str]) -> io::Result<Self> {
        std::env::current_exe()?;
        let arguments = arguments.iter().map(OsString::from).collect();
        Ok(Self { path: RUNNING_BINARY.into(), arguments, environment: Vec::new() })
    }
}

/// Starts driver processes; tests start fake ones.
pub(in crate::device) trait Launcher: Send + 'static {
    /// Starts one.
    fn launch(&mut self) -> io::Result<Launched>;
}

/// A process that was just started.
pub(in crate::device) struct Launched {
    /// Its standard input.
    pub(in crate::device) requests: Box<dyn AsyncWrite + Send + Unpin>,
    /// Its standard output.
    pub(in crate::device) messages: Box<dyn AsyncRead + Send + Unpin>,
    /// Kills it.
    pub(in crate::device) handle: Box<dyn ProcessHandle>,
}

/// Kills a process and tells whether it has exited.
pub(in crate::device) trait ProcessHandle: Send {
    /// Kills it without waiting: a process in an uninterruptible driver call does not exit.
    fn kill(&mut self);

    /// Returns whether it has exited.
    fn has_exited(&mut self) -> bool;
}

impl Launcher for DriverProgram {
    fn launch(&mut self) -> io::Result<Launched> {
        let mut child = Command::new(&self.path)
            .args(&self.arguments)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Its own group: Ctrl-C reaches only the node, which closes this process's input when it stops.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;

        match (child.stdin.take(), child.stdout.take()) {
            (Some(requests), Some(messages)) => Ok(Launched {
                requests: Box::new(requests),
                messages: Box::new(messages),
                handle: Box::new(ChildHandle(child)),
            }),
            _ => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }
}

struct ChildHandle(Child);

impl ProcessHandle for ChildHandle {
    fn kill(&mut self) {
        if let Err(error) = self.0.start_kill() {
            tracing::debug!(%error, "driver process had already exited");
        }
    }

    fn has_exited(&mut self) -> bool {
        // An error means that the process cannot be waited for any more.
        !matches!(self.0.try_wait(), Ok(None))
    }
}

/// A running driver process.
pub(super) struct DriverProcess {
    pub(super) requests: Box<dyn AsyncWrite + Send + Unpin>,
    pub(super) messages: FramedRead<Box<dyn AsyncRead + Send + Unpin>, LinesCodec>,
    pub(super) handle: Box<dyn ProcessHandle>,
    pub(super) started_at: Instant,
    /// The latest inventory.
    inventory: Option<Inventory>,
    /// Since when nothing is opening.
    all_open_at: Option<Instant>,
    is_final: bool,
}

impl DriverProcess {
    pub(super) fn new(process: Launched, now: Instant) -> Self {
        let Launched { requests, messages, handle } = process;
        let messages = FramedRead::new(messages, LinesCodec::new_with_max_length(MAX_LINE));
        Self {
            requests,
            messages,
            handle,
            started_at: now,
            inventory: None,
            all_open_at: None,
            is_final: false,
        }
    }

    /// Takes a new inventory, and logs new errors and GPUs that opened late.
    pub(super) fn update(&mut self, inventory: Inventory, now: Instant) {
        let previous = self.inventory.take().unwrap_or_default();
        for error in inventory.errors.iter().filter(|error| !previous.errors.contains(error)) {
            tracing::warn!(error, "GPU or driver cannot be read");
        }

        let is_late = |info: &&GpuInfo| self.is_final && !previous.gpus.contains(info);
        for GpuInfo { gpu, name, .. } in inventory.gpus.iter().filter(is_late) {
            tracing::info!(%gpu, name, "GPU opened late; a node that started without it must be restarted to use it");
        }

        if inventory.opening.is_empty() {
            self.all_open_at.get_or_insert(now);
        }

        self.inventory = Some(inventory);
    }

    /// Returns the inventory once it is final.
    pub(super) fn final_inventory(&self) -> Option<&Inventory> {
        self.inventory.as_ref().filter(|_| self.is_final)
    }

    /// Makes the inventory final if that is due; returns whether it just became final.
    pub(super) fn finalize_if_due(&mut self, timeouts: &Timeouts, now: Instant) -> bool {
        let is_due = !self.is_final && self.final_at(timeouts).is_some_and(|due| now >= due);
        if is_due {
            self.is_final = true;
            for name in self.inventory.iter().flat_map(|inventory| &inventory.opening) {
                tracing::warn!(name, "GPU or driver did not open in time; the node continues without it");
            }
        }

        is_due
    }

    /// Returns when the inventory becomes final; `None` while no GPU is open, since then a slow one is worth waiting
    /// for.
    pub(super) fn final_at(&self, timeouts: &Timeouts) -> Option<Instant> {
        let has_gpu = self.inventory.as_ref().is_some_and(|inventory| !inventory.gpus.is_empty());
        self.all_open_at.or_else(|| has_gpu.then(|| self.started_at + timeouts.open_remaining))
    }

    /// Returns from when on unanswered calls count as late. While a driver opens one GPU it may delay the calls of
    /// others; without this, a driver that opens all GPUs slowly would be replaced again and again.
    pub(super) fn late_from(&self, timeouts: &Timeouts) -> Instant {
        self.all_open_at.unwrap_or(self.started_at + timeouts.open)
    }

    /// Returns the GPUs that are open.
    pub(super) fn gpus(&self) -> impl Iterator<Item = &GpuId> {
        self.inventory.iter().flat_map(|inventory| &inventory.gpus).map(|info| &info.gpu)
    }

    /// Returns whether the GPU is open.
    pub(super) fn has_gpu(&self, gpu: &GpuId) -> bool {
        self.gpus().any(|open| open == gpu)
    }

    /// Returns whether calls to the GPU are sent now. Calls to a GPU that may still open wait; once the inventory
    /// is final, the process itself rejects calls to GPUs that it lacks.
    pub(super) fn accepts_calls(&self, gpu: &GpuId) -> bool {
        self.is_final || self.has_gpu(gpu)
    }
}
