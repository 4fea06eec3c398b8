//! The machine's processes, from `/proc`.
#![expect(clippy::disallowed_methods, reason = "reads the system's list of processes")]

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde::{Deserialize, Serialize};

/// The place of a process's start time among the fields of its `stat` that follow its name.
const START_TIME_FIELD: usize = 19;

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
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (_, fields) = stat.rsplit_once(") ").filter(|(_, fields)| !fields.starts_with('Z'))?;
        let started = fields.split(' ').nth(START_TIME_FIELD)?.parse().ok()?;

        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Some(Self { pid, started, boot_id })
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

/// Returns the environment with which a process was started.
pub(crate) fn environment(pid: i32) -> Vec<(OsString, OsString)> {
    let variable = |entry: &[u8]| {
        let (name, value) = entry.split_at(entry.iter().position(|byte| *byte == b'=')?);
        Some((OsStr::from_bytes(name).to_owned(), OsStr::from_bytes(&value[1..]).to_owned()))
    };

    let entries = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    entries.split(|byte| *byte == 0).filter_map(variable).collect()
}

/// Returns the id of each process with that of its parent.
pub(crate) fn parents() -> Vec<(i32, i32)> {
    let parent = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        // The name of a program may have spaces and parentheses.
        Some((pid, stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(parent).collect()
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
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T'))
}

/// Returns the bytes that a process and its descendants have read, plus their resident memory, which shows mapped files.
pub(crate) fn loaded_bytes(root: i32) -> u64 {
    let mut sum = 0_u64;
    for pid in tree(root) {
        let [io, status] = ["io", "status"]
            .map(|file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default());
        let counts = [field(&io, "rchar:"), field(&io, "read_bytes:"), field(&status, "VmRSS:") << 10];
        sum = counts.into_iter().fold(sum, u64::saturating_add);
    }

    sum
}

fn field(text: &str, name: &str) -> u64 {
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
        .unwrap_or(0)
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
