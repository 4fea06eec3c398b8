//! The reload of a coordinator: a new process takes over its ports and its data, while the old one finishes its streams.
//!
//! For example, an admin installs a new binary and runs `systemctl reload`, while an answer has four minutes to go.
//!
//! 1. `helixflow coordinator reload` calls the old process at the socket in its data directory (`control`).
//! 2. The old process starts the new one, which inherits the listening sockets, and checks all that it can without the data. If that fails,
//!    the old one goes on as before (`successor`).
//! 3. The old process stops accepting, leaves Raft, and unlocks the data directory. New connections wait in the kernel's queue (`ports`).
//! 4. The new process opens the data, and accepts those connections once the nodes have reported (`predecessor`). systemd is told that it is
//!    the service now.
//! 5. The old process relays the answer to its end, passes its usage record to the new one (`channel`), and exits.
#![expect(clippy::disallowed_methods, reason = "only real processes are reloaded")]

mod channel;
mod control;
mod ports;
mod predecessor;
mod successor;

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::Command;

pub(crate) use control::{RELOAD_SOCKET, ReloadPort};
pub use control::{ReloadError, request_reload};
pub(crate) use ports::release_ports_at;
pub(crate) use predecessor::Predecessor;
pub(crate) use successor::Successor;

/// The variable that tells a new process its step in a reload. It is no argument, so that the command line stays that of the service.
const STEP_VARIABLE: &str = "HELIXFLOW_RELOAD_STEP";
const DETACH: &str = "detach";
const TAKE_OVER: &str = "take-over";

/// The command line with which this process was started, and its successor will be.
#[derive(Clone, Debug)]
pub struct OwnCommand {
    program: PathBuf,
    arguments: Vec<OsString>,
}

impl OwnCommand {
    /// Call this at the start of the process, since its program has no path any more once an upgrade has replaced the file.
    pub fn of_this_process() -> io::Result<Self> {
        Ok(Self { program: std::env::current_exe()?, arguments: std::env::args_os().skip(1).collect() })
    }

    /// Starts the successor, if this process was only started for that. Returns whether this process should exit now.
    ///
    /// systemd notices the end of its own children only. So the successor gets a parent that exits at once, and systemd inherits it.
    pub fn detach_successor(&self) -> io::Result<bool> {
        if !is_at_step(DETACH) {
            return Ok(false);
        }

        self.for_step(TAKE_OVER).spawn().map(|_| true)
    }

    fn for_step(&self, step: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).env(STEP_VARIABLE, step);
        command
    }
}

fn is_at_step(step: &str) -> bool {
    std::env::var_os(STEP_VARIABLE).is_some_and(|own| own == step)
}
