//! The guard process, a subreaper between the node and an engine: starts the engine, and stops it with all its descendants.
//!
//! Engines start further processes, which would outlive them and keep a GPU's memory. Orphaned processes become
//! children of the guard, so it finds them all. It begins to stop the engine when its input ends, which happens also
//! when the node is killed.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread::Builder;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, set_child_subreaper, wait,
};

use super::container::LabelledContainers;
use super::table::parents;
use super::user::EngineUser;

/// How long an engine may take to end by itself. Its requests have ended before that.
const GRACE: Duration = Duration::from_secs(5);
/// How often ended processes are collected.
const POLL: Duration = Duration::from_millis(50);

/// Returns the arguments with which this binary becomes a guard, before the engine's program and its arguments.
pub(crate) fn guard_arguments(
    user: Option<&EngineUser>,
    container: Option<&LabelledContainers>,
) -> Vec<String> {
    let user = user.map(|user| format!("--user={}", user.name()));
    let runtime =
        container.iter().flat_map(|container| &container.runtime).map(|word| format!("--runtime={word}"));
    let label = container.map(|container| format!("--label={}", container.label));
    ["node", "run-engine"]
        .map(str::to_owned)
        .into_iter()
        .chain(user)
        .chain(runtime)
        .chain(label)
        .chain(["--".to_owned()])
        .collect()
}

/// Runs an engine until it ends or this process's input does. Returns how the engine ended, once no process or container of it is left.
///
/// # Errors
/// When the engine cannot be started.
pub fn run_engine_guard(
    mut command: impl Iterator<Item = OsString>,
    user: Option<&EngineUser>,
    container: Option<&LabelledContainers>,
) -> io::Result<ExitStatus> {
    let program = command.next().ok_or_else(|| io::Error::other("no program is given"))?;
    set_child_subreaper(Some(getpid()))?;

    let (stop, stopped) = channel();
    Builder::new().name("input".to_owned()).spawn(move || {
        // Nothing is sent: the input ends when the node wants the engine to end, or has died.
        let _ = io::stdin().read_to_end(&mut Vec::new());
        // The receiver is gone once the engine has ended.
        let _ = stop.send(());
    })?;

    let child = spawn(Command::new(program).args(command).stdin(Stdio::null()).process_group(0), user)?;
    let engine = i32::try_from(child.id()).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
    Ok(supervise(engine, container, &stopped))
}

/// Starts the engine. The guard keeps its own credentials, so an unprivileged engine cannot kill it.
fn spawn(command: &mut Command, user: Option<&EngineUser>) -> io::Result<Child> {
    match user {
        Some(user) => user.run(|| command.spawn()),
        None => command.spawn(),
    }
}

/// Waits for the end of the engine, which is ended after a stop, and then ends its other processes.
fn supervise(engine: Pid, mut container: Option<&LabelledContainers>, stopped: &Receiver<()>) -> ExitStatus {
    let mut grace = None;
    let mut ended = None;
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => {
                if pid == engine {
                    ended = Some(ExitStatus::from_raw(status.as_raw()));
                    remove(&mut container);
                }
                continue;
            }
            Err(Errno::CHILD) => return ended.unwrap_or_default(),
            Ok(None) | Err(_) => {}
        }

        if ended.is_some() || grace == Some(Duration::ZERO) {
            remove(&mut container);
            kill_all(engine);
        }

        let is_stopped = match stopped.recv_timeout(POLL) {
            Ok(()) => true,
            Err(RecvTimeoutError::Timeout) => false,
            Err(RecvTimeoutError::Disconnected) => {
                pause();
                false
            }
        };

        if is_stopped {
            // The engine may just have ended.
            let _ = kill_process_group(engine, Signal::TERM);
            grace = Some(GRACE);
        }

        grace = grace.map(|left| left.saturating_sub(POLL));
    }
}

/// Removes the container once. That comes before the kill, since Podman needs its own processes for it.
fn remove(container: &mut Option<&LabelledContainers>) {
    if let Some(Err(error)) = container.take().map(LabelledContainers::remove) {
        // This is the engine's log, and nothing is left to do if it cannot be written.
        let _ = writeln!(io::stderr(), "WARNING {error}");
    }
}

#[expect(clippy::disallowed_methods, reason = "the guard is a process without a runtime")]
fn pause() {
    std::thread::sleep(POLL);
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
    let own = getpid().as_raw_nonzero().get();
    parents().into_iter().filter(move |(_, parent)| *parent == own).filter_map(|(pid, _)| Pid::from_raw(pid))
}
