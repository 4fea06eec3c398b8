//! Signals and limits for the processes of a local cluster.
//!
//! The system may reuse a process id once its process has ended. So a pidfd pins the process first; only then is its
//! identity checked, and the signal goes through the pidfd.

use std::fs::canonicalize;
use std::path::{Path, PathBuf};

use helixflow_env::Disk;
use helixflow_env::cluster_file::{ProcessRecord, ProcessRole};
use procfs::process::{LimitValue, Process, all_processes};
use rustix::fd::OwnedFd;
use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, getrlimit, pidfd_open, pidfd_send_signal, prlimit,
};

use crate::error::ChaosError;
use crate::target::LocalCluster;

impl LocalCluster {
    /// Sends a signal to a process of the cluster.
    pub(crate) fn signal(&self, process: &ProcessRecord, signal: Signal) -> Result<(), ChaosError> {
        pidfd_send_signal(open_verified(self, process)?, signal).map_err(|errno| refused(process, errno))
    }

    /// Sends a signal to the attached engines of a node, and returns their number. They are the children of the node's guards.
    pub(super) fn signal_engines(&self, node: &ProcessRecord, signal: Signal) -> Result<usize, ChaosError> {
        open_verified(self, node)?;
        let ids = all_processes().into_iter().flatten().flatten().map(|process| process.pid);

        let is_engine = |id| parent(id).and_then(parent) == Some(node.pid.cast_signed());
        let send = |id: i32| {
            let pidfd = pidfd_open(Pid::from_raw(id)?, PidfdFlags::empty()).ok()?;
            is_engine(id).then(|| pidfd_send_signal(pidfd, signal))?.ok()
        };
        Ok(ids.filter_map(send).count())
    }

    /// Lets a process open no further file or connection, or as many as before: daemons use their whole hard limit.
    pub(super) fn exhaust_files(
        &self,
        process: &ProcessRecord,
        is_exhausted: bool,
    ) -> Result<(), ChaosError> {
        open_verified(self, process)?;
        let limits = Process::new(process.pid.cast_signed()).and_then(|process| process.limits());
        let maximum = match limits.map(|limits| limits.max_open_files.hard_limit) {
            Ok(LimitValue::Value(files)) => Some(files),
            Ok(LimitValue::Unlimited) | Err(_) => getrlimit(Resource::Nofile).maximum,
        };

        let limit = Rlimit { current: if is_exhausted { Some(0) } else { maximum }, maximum };
        let pid = i32::try_from(process.pid).ok().and_then(Pid::from_raw);
        prlimit(pid, Resource::Nofile, limit).map(drop).map_err(|errno| refused(process, errno))
    }
}

fn refused(process: &ProcessRecord, errno: rustix::io::Errno) -> ChaosError {
    ChaosError::Fault { id: process.id.clone(), source: errno.into() }
}

fn parent(pid: i32) -> Option<i32> {
    Some(Process::new(pid).ok()?.stat().ok()?.ppid)
}

/// Opens a pidfd of the recorded process and checks that it is the process that the record means.
pub(super) fn open_verified(cluster: &LocalCluster, process: &ProcessRecord) -> Result<OwnedFd, ChaosError> {
    let wrong_process = || ChaosError::WrongProcess {
        id: process.id.clone(),
        pid: process.pid,
        cluster: cluster.data_dir().to_owned(),
    };

    let pid = i32::try_from(process.pid).ok().and_then(Pid::from_raw).ok_or_else(wrong_process)?;
    let pidfd = pidfd_open(pid, PidfdFlags::empty()).map_err(|_| wrong_process())?;
    let expected = cluster.data_dir().join(&process.id).join("config.toml");
    let actual = config_path(cluster.env().disk.as_ref(), process);
    match (canonicalize(expected).ok(), actual) {
        (Some(expected), Some(actual)) if expected == actual => Ok(pidfd),
        _ => Err(wrong_process()),
    }
}

/// The configuration file that a process was started with, if it is a daemon of the recorded role.
fn config_path(disk: &dyn Disk, process: &ProcessRecord) -> Option<PathBuf> {
    let proc_dir = Path::new("/proc").join(process.pid.to_string());
    let command_line = disk.read(&proc_dir.join("cmdline")).ok()?;
    let path = config_argument(&String::from_utf8_lossy(&command_line), process.role)?;
    // A relative path is relative to the working directory of that process.
    canonicalize(proc_dir.join("cwd").join(path)).ok()
}

/// The path after `--config` in the NUL-separated command line of a daemon of this role.
fn config_argument(command_line: &str, role: ProcessRole) -> Option<PathBuf> {
    let mut arguments = command_line.split('\0').skip(1);
    (arguments.next() == Some(role.subcommand()) && arguments.next() == Some("run")).then_some(())?;
    arguments.skip_while(|argument| *argument != "--config").nth(1).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use helixflow_env::Env;

    use super::*;

    #[test]
    fn only_a_daemon_of_the_role_yields_a_configuration_path() {
        let line = "/bin/helixflow\0node\0run\0--config\0c/node-1/config.toml\0--parent\x007\0";
        assert_eq!(config_argument(line, ProcessRole::Node), Some(PathBuf::from("c/node-1/config.toml")));
        assert_eq!(config_argument(line, ProcessRole::Coordinator), None);
        assert_eq!(config_argument("/bin/helixflow\0status\0", ProcessRole::Node), None);
        assert_eq!(config_argument("", ProcessRole::Node), None);
    }

    #[test]
    fn an_unrelated_process_with_a_recorded_process_id_is_not_killed() {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(folder.path().join("node-1")).expect("a folder");

        let mut unrelated = Command::new("sleep").arg("60").spawn().expect("a process");
        let record = format!(
            r#"{{"cluster": "00ff", "processes": [
                {{"id": "node-1", "role": "node", "region": "a", "pid": {}, "grpc": "127.0.0.1:2", "http": null}}]}}"#,
            unrelated.id()
        );

        let env = Env::real();
        for (name, text) in [("node-1/config.toml", ""), ("cluster.json", record.as_str())] {
            env.disk.write_durably(&folder.path().join(name), text.as_bytes()).expect("a write");
        }

        let opened = LocalCluster::open(&env, folder.path()).map(|_| ());
        assert!(matches!(opened, Err(ChaosError::WrongProcess { .. })), "{opened:?}");
        assert!(unrelated.try_wait().expect("a status").is_none(), "it still runs");

        unrelated.kill().expect("our own process");
        unrelated.wait().expect("its end");
    }
}
