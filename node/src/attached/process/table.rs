//! The machine's processes, from `/proc`.
#![expect(clippy::disallowed_methods, reason = "reads the system's list of processes")]

use std::ffi::OsString;
use std::fs;

use procfs::process::{ProcState, Process, Stat, all_processes};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde::{Deserialize, Serialize};

/// One process, told apart from later ones that get its id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessIdentity {
    pid: i32,
    /// The clock ticks from the boot to the start of the process.
    started: u64,
    boot_id: String,
}

impl ProcessIdentity {
    /// Returns `None` if no process has this id, or if it has exited and only waits for its parent.
    pub(crate) fn of(pid: i32) -> Option<Self> {
        let stat = stat(pid).filter(|stat| !matches!(stat.state(), Ok(ProcState::Zombie)))?;

        // Keep the line break at the end, since the records of running engines have it.
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Some(Self { pid, started: stat.starttime, boot_id })
    }

    pub(crate) fn is_alive(&self) -> bool {
        Self::of(self.pid).as_ref() == Some(self)
    }

    /// Kills the process with its descendants and its process group, unless it has exited.
    pub(crate) fn kill_tree(&self) {
        let Some(leader) = Pid::from_raw(self.pid).filter(|_| self.is_alive()) else { return };
        let processes = tree(self.pid);

        // Each may just have ended.
        let _ = kill_process_group(leader, Signal::KILL);
        for pid in processes.into_iter().filter_map(Pid::from_raw) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

fn stat(pid: i32) -> Option<Stat> {
    Process::new(pid).ok()?.stat().ok()
}

/// Returns the environment with which a process was started.
pub(crate) fn environment(pid: i32) -> Vec<(OsString, OsString)> {
    let variables = Process::new(pid).and_then(|process| process.environ());
    variables.into_iter().flatten().collect()
}

/// Returns the id of each process with that of its parent.
pub(crate) fn parents() -> Vec<(i32, i32)> {
    let processes = all_processes().into_iter().flatten().flatten();
    processes.filter_map(|process| Some((process.pid, process.stat().ok()?.ppid))).collect()
}

/// Returns a process and its descendants.
pub(crate) fn tree(root: i32) -> Vec<i32> {
    let mut all = parents();
    let mut open = vec![root];
    let mut found = Vec::new();
    while let Some(pid) = open.pop() {
        open.extend(all.extract_if(.., |(_, parent)| *parent == pid).map(|(child, _)| child));
        found.push(pid);
    }

    found
}

/// Returns whether a process is stopped by a signal. One that a profiler or a debugger holds is not.
pub(crate) fn is_stopped(pid: i32) -> bool {
    stat(pid).is_some_and(|stat| matches!(stat.state(), Ok(ProcState::Stopped)))
}

/// Returns the bytes that a process and its descendants have read, plus their resident memory, which shows mapped files.
pub(crate) fn loaded_bytes(root: i32) -> u64 {
    let mut sum = 0_u64;
    for process in tree(root).into_iter().flat_map(Process::new) {
        let read = process.io().map_or(0, |io| io.rchar.saturating_add(io.read_bytes));
        let resident = process.stat().map_or(0, |stat| stat.rss.saturating_mul(procfs::page_size()));

        sum = sum.saturating_add(read).saturating_add(resident);
    }

    sum
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::{CommandExt, ExitStatusExt};
    use std::process::Command;

    use super::*;

    #[test]
    fn a_process_that_only_has_the_id_of_an_engine_is_not_killed() {
        let mut child = Command::new("sleep").arg("600").process_group(0).spawn().unwrap();
        let pid = Pid::from_child(&child);
        let identity = ProcessIdentity::of(pid.as_raw_pid()).unwrap();

        ProcessIdentity { started: identity.started - 1, ..identity.clone() }.kill_tree();
        ProcessIdentity { boot_id: "an earlier boot".to_owned(), ..identity }.kill_tree();

        kill_process(pid, Signal::TERM).unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
    }
}
