//! The guard process, a subreaper between the node and an engine: starts the engine, and stops it with all its descendants.
//!
//! Engines start further processes, which would outlive them and keep a GPU's memory. Orphaned processes become
//! children of the guard, so it finds them all.
//!
//! The guard's input is a pipe from the node. The guard of a replica's engine has a [folder](super::folder), and outlives its node: it
//! stops the engine on an order, or when no node has opened the pipe for two hours. Any other guard stops when its input ends.
#![expect(clippy::disallowed_methods, reason = "the guard is a process without a runtime")]

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{OFlags, fcntl_setfl, fstat};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, kill_process_group, set_child_subreaper, wait,
};

use super::SIGNAL_CODES;
use super::container::LabelledContainers;
use super::folder::{EngineEnd, EngineFolder, GuardOrder};
use super::table::{ProcessIdentity, parents};
use super::user::EngineUser;

/// How long an engine may take to end by itself. Its requests have ended before that.
const GRACE: Duration = Duration::from_secs(5);
/// How often ended processes are collected, and orders are read.
const POLL: Duration = Duration::from_millis(50);
/// The capacity of a pipe. An order is written at once, so no read ends within one.
const PIPE_BYTES: usize = 1 << 16;

/// The options of a guard.
#[derive(Clone, Debug, Default)]
pub struct GuardOptions {
    /// The user that the engine runs as.
    pub user: Option<String>,
    /// The engine's primary group id, in place of that user's.
    pub group: Option<u32>,
    /// The engine's container.
    pub container: Option<LabelledContainers>,
    /// The engine's folder, if it is to outlive the node.
    pub folder: Option<PathBuf>,
    /// The process with which the engine ends in any case.
    pub owner: Option<i32>,
}

impl GuardOptions {
    /// Returns the arguments with which this binary becomes a guard, before the engine's program and its arguments.
    pub(crate) fn arguments(&self) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = vec!["node".into(), "run-engine".into()];
        arguments.extend(self.user.iter().map(|user| format!("--user={user}").into()));
        arguments.extend(self.group.map(|group| format!("--group={group}").into()));
        arguments.extend(self.owner.map(|owner| format!("--owner={owner}").into()));

        if let Some(LabelledContainers { runtime, label }) = &self.container {
            arguments.extend(runtime.iter().map(|word| format!("--runtime={word}").into()));
            arguments.push(format!("--label={label}").into());
        }

        if let Some(folder) = &self.folder {
            arguments.extend(["--folder".into(), folder.into()]);
        }

        arguments.push("--".into());
        arguments
    }
}

/// Runs an engine until it ends or has to be stopped. Returns its exit code, or 128 plus the number of the signal that killed it, once no
/// process or container of it is left.
///
/// # Errors
/// When the engine cannot be started.
pub fn run_engine_guard(command: Vec<OsString>, options: GuardOptions) -> io::Result<i32> {
    set_child_subreaper(Some(getpid()))?;
    fcntl_setfl(io::stdin(), OFlags::NONBLOCK)?;

    let folder = options.folder.map(|path| EngineFolder { path });
    let node = NodeWatch::new(options.owner);
    let engine = spawn(command, options.user.as_deref(), options.group)?;

    let guard = Guard { engine, container: options.container, folder, node };
    Ok(guard.run())
}

/// Starts the engine. The guard keeps its own credentials, so an unprivileged engine cannot kill it.
fn spawn(words: Vec<OsString>, user: Option<&str>, group: Option<u32>) -> io::Result<Pid> {
    let mut words = words.into_iter();
    let program = words.next().ok_or_else(|| io::Error::other("no program is given"))?;

    let mut command = Command::new(program);
    command.args(words).stdin(Stdio::null()).process_group(0);

    let child = match user {
        Some(user) => EngineUser::find(user)?.with_own_group(group).run(|| command.spawn())?,
        None => command.spawn()?,
    };
    Ok(Pid::from_child(&child))
}

struct Guard {
    engine: Pid,
    /// `None` once it has been removed.
    container: Option<LabelledContainers>,
    folder: Option<EngineFolder>,
    node: NodeWatch,
}

impl Guard {
    /// Waits for the end of the engine, which is ended after a stop, and then ends its other processes.
    fn run(mut self) -> i32 {
        if let Some((folder, engine)) =
            self.folder.as_ref().zip(ProcessIdentity::of(self.engine.as_raw_pid()))
        {
            warn_if_failed(folder.write_process(&engine));
        }

        let mut stopped_at: Option<Instant> = None;
        let mut code = None;

        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.engine => {
                    code = Some(exit_code(status));
                    if stopped_at.is_none() {
                        self.note_end(EngineEnd::Exited(exit_code(status)));
                    }

                    self.remove_container();
                    continue;
                }
                Ok(Some(_)) => continue,
                Err(Errno::CHILD) => return code.unwrap_or_default(),
                Ok(None) | Err(_) => {}
            }

            if code.is_some() || stopped_at.is_some_and(|at| at.elapsed() >= GRACE) {
                self.remove_container();
                kill_all(self.engine);
            } else if stopped_at.is_none()
                && let Some(end) = self.node.reason_to_stop()
            {
                self.stop(end);
                stopped_at = Some(Instant::now());
            }

            std::thread::sleep(POLL);
        }
    }

    fn stop(&self, end: EngineEnd) {
        // The note comes first, so that a node which returns now does not adopt the engine.
        self.note_end(end);

        if let EngineEnd::Orphaned(seconds @ 1..) = end {
            warn(&format!("the engine is stopped, since its node has been away for {seconds} s"));
        }

        // The engine may just have ended.
        let _ = kill_process_group(self.engine, Signal::TERM);
    }

    fn note_end(&self, end: EngineEnd) {
        if let Some(folder) = self.folder.as_ref().filter(|folder| folder.path.exists()) {
            warn_if_failed(folder.write_end(end));
        }
    }

    /// Removes the container once. That comes before the kill, since Podman needs its own processes for it.
    fn remove_container(&mut self) {
        if let Some(container) = self.container.take() {
            warn_if_failed(container.remove());
        }
    }
}

/// The guard's view of its node.
struct NodeWatch {
    /// `Some(None)` if the owner had exited before the guard started.
    owner: Option<Option<ProcessIdentity>>,
    orphan_timeout: Duration,
    orphaned_at: Option<Instant>,
    buffer: Vec<u8>,
}

impl NodeWatch {
    fn new(owner: Option<i32>) -> Self {
        Self {
            owner: owner.map(ProcessIdentity::of),
            orphan_timeout: Duration::ZERO,
            orphaned_at: None,
            buffer: vec![0; PIPE_BYTES],
        }
    }

    /// Reads the node's orders, and returns why the engine has to be stopped now, if it has.
    fn reason_to_stop(&mut self) -> Option<EngineEnd> {
        let length = match rustix::io::read(io::stdin(), &mut self.buffer[..]) {
            Ok(0) => return self.reason_to_stop_orphan(),
            Ok(length) => length,
            // A node has the pipe open, and no order.
            Err(_) => 0,
        };
        self.orphaned_at = None;

        for order in String::from_utf8_lossy(&self.buffer[..length]).lines().filter_map(GuardOrder::parse) {
            match order {
                GuardOrder::Stop => return Some(EngineEnd::Stopped),
                GuardOrder::OrphanTimeout(timeout) => self.orphan_timeout = timeout,
            }
        }

        None
    }

    fn reason_to_stop_orphan(&mut self) -> Option<EngineEnd> {
        let has_lost_owner =
            self.owner.as_ref().is_some_and(|owner| !owner.as_ref().is_some_and(ProcessIdentity::is_alive));

        // No node can open a pipe whose data directory has been deleted.
        let is_unreachable = fstat(io::stdin()).is_ok_and(|pipe| pipe.st_nlink == 0);
        if has_lost_owner || is_unreachable || self.orphan_timeout.is_zero() {
            return Some(EngineEnd::Stopped);
        }

        let absence = self.orphaned_at.get_or_insert_with(Instant::now).elapsed();
        (absence >= self.orphan_timeout).then_some(EngineEnd::Orphaned(self.orphan_timeout.as_secs()))
    }
}

fn exit_code(status: WaitStatus) -> i32 {
    let by_signal = status.terminating_signal().map(|signal| SIGNAL_CODES + signal);
    status.exit_status().or(by_signal).unwrap_or_default()
}

fn warn_if_failed<T>(outcome: io::Result<T>) {
    if let Err(error) = outcome {
        warn(&error.to_string());
    }
}

fn warn(message: &str) {
    // This is the engine's log, and nothing is left to do if it cannot be written.
    let _ = writeln!(io::stderr(), "WARNING {message}");
}

/// Kills the engine's process group and all children of this process, among them those that have left the group.
fn kill_all(engine: Pid) {
    // Each may just have ended.
    let _ = kill_process_group(engine, Signal::KILL);
    for child in children() {
        let _ = kill_process(child, Signal::KILL);
    }
}

fn children() -> impl Iterator<Item = Pid> {
    let own = getpid().as_raw_pid();
    parents().into_iter().filter(move |(_, parent)| *parent == own).filter_map(|(pid, _)| Pid::from_raw(pid))
}
