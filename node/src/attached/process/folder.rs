//! The folder through which a node and the guard of one engine find each other, also after the node's restart.
//!
//! ```text
//! engines/ID/
//!   orders        a named pipe from the node to the guard
//!   engine.json   the node's record of the engine, with its keys; removed before the engine is stopped
//!   process.json  the guard's note of the engine's process
//!   end.json      the guard's note of the engine's end
//! ```
//!
//! Only the node's user can enter the folder, and only the guard reads the pipe. So a pipe with a reader proves that the guard lives, which
//! a process id could not. A guard outlives upgrades of its node, so later releases must keep these names and orders.
#![expect(clippy::disallowed_methods, reason = "engines work with real files")]

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;

use super::table::ProcessIdentity;

const ROOT: &str = "engines";
const PIPE: &str = "orders";
const RECORD: &str = "engine.json";
const PROCESS: &str = "process.json";
const END: &str = "end.json";

/// An order for a guard. Each is one line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GuardOrder {
    Stop,
    /// Stop once no node has had the pipe open for this long.
    OrphanTimeout(Duration),
}

impl GuardOrder {
    fn line(self) -> String {
        match self {
            Self::Stop => "stop\n".to_owned(),
            Self::OrphanTimeout(timeout) => format!("orphan-timeout {}\n", timeout.as_secs()),
        }
    }

    /// Returns `None` for an order of a later release.
    pub(super) fn parse(line: &str) -> Option<Self> {
        match line.split_once(' ') {
            Some(("orphan-timeout", seconds)) => {
                Some(Self::OrphanTimeout(Duration::from_secs(seconds.parse().ok()?)))
            }
            _ => (line == "stop").then_some(Self::Stop),
        }
    }
}

/// The end of an engine, as its guard has noted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EngineEnd {
    /// The engine has exited with this code, or with 128 plus the number of a signal.
    Exited(i32),
    /// The guard stops the engine, since the node has been away for this many seconds.
    Orphaned(u64),
    /// The guard stops the engine on an order, or because its cluster has ended.
    Stopped,
}

/// The folder of one engine.
#[derive(Clone, Debug)]
pub(crate) struct EngineFolder {
    pub(crate) path: PathBuf,
}

/// A node's end of the pipe to a guard. The engine is an orphan while no node has one.
pub(crate) struct GuardPipe(File);

impl EngineFolder {
    /// Creates the folder with its pipe. Returns it with the guard's end of the pipe.
    pub(crate) fn create(data_dir: &Path, name: &str) -> io::Result<(Self, File)> {
        let path = data_dir.canonicalize()?.join(ROOT).join(name);
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        mkfifoat(CWD, path.join(PIPE), Mode::RUSR | Mode::WUSR)?;

        let folder = Self { path };
        let reader = folder.open_pipe(OFlags::RDONLY)?;
        Ok((folder, reader))
    }

    /// Returns the folders of a node's engines.
    pub(crate) fn list(data_dir: &Path) -> Vec<Self> {
        let entries = fs::read_dir(data_dir.join(ROOT)).into_iter().flatten().flatten();
        entries.map(|entry| Self { path: entry.path() }).collect()
    }

    pub(crate) fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn open_pipe(&self, access: OFlags) -> io::Result<File> {
        let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(open(self.path.join(PIPE), flags, Mode::empty())?.into())
    }

    /// Opens the node's end of the pipe. Fails if the guard has exited.
    pub(crate) fn connect(&self) -> io::Result<GuardPipe> {
        self.open_pipe(OFlags::WRONLY).map(GuardPipe)
    }

    pub(crate) fn write_record(&self, record: &impl Serialize) -> io::Result<()> {
        self.write(RECORD, record)
    }

    pub(crate) fn read_record<T: DeserializeOwned>(&self) -> io::Result<T> {
        self.read(RECORD)
    }

    /// Keeps the node's next process from adopting an engine that is about to be stopped.
    pub(crate) fn remove_record(&self) {
        // Without the folder there is no record either.
        let _ = fs::remove_file(self.path.join(RECORD));
    }

    pub(super) fn write_process(&self, process: &ProcessIdentity) -> io::Result<()> {
        self.write(PROCESS, process)
    }

    pub(super) fn write_end(&self, end: EngineEnd) -> io::Result<()> {
        self.write(END, &end)
    }

    /// Returns `None` while the engine runs, and if its guard was killed.
    pub(crate) fn end(&self) -> Option<EngineEnd> {
        self.read(END).ok()
    }

    /// Removes the folder of a guard that has exited. If the guard was killed, its engine may still run, and is killed now.
    pub(crate) fn remove(&self) {
        if let Ok(engine) = self.read::<ProcessIdentity>(PROCESS) {
            engine.kill_tree();
        }

        // The node's next start tries again.
        let _ = fs::remove_dir_all(&self.path);
    }

    /// Replaces a file. It is not flushed, since no engine outlives its machine, and a download can stall the disk for seconds.
    fn write(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let temporary = self.path.join(name).with_extension("tmp");
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(&serde_json::to_vec(value)?)?;

        fs::rename(temporary, self.path.join(name))
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        Ok(serde_json::from_slice(&fs::read(self.path.join(name))?)?)
    }
}

impl GuardPipe {
    pub(crate) fn send(&self, order: GuardOrder) {
        // A guard that has exited needs no order.
        let _ = (&self.0).write_all(order.line().as_bytes());
    }

    /// Returns whether this process is the guard at the other end.
    pub(crate) fn is_read_by(&self, pid: i32) -> bool {
        let file_id = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let input = fs::metadata(format!("/proc/{pid}/fd/0")).map(file_id);

        input.is_ok_and(|input| self.0.metadata().map(file_id).is_ok_and(|own| own == input))
    }

    /// Waits until the guard has exited, which it does after the engine's last process.
    pub(crate) async fn closed(&self) -> io::Result<()> {
        let pipe = Sender::from_file(self.0.try_clone()?)?;
        pipe.ready(Interest::ERROR).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[tokio::test]
    async fn the_pipe_opens_only_while_its_guard_reads_it() {
        let data_dir = tempfile::tempdir().unwrap();
        let (folder, reader) = EngineFolder::create(data_dir.path(), "a").unwrap();
        let pipe = folder.connect().unwrap();
        assert!(!pipe.is_read_by(1), "another process is taken for the guard");

        drop(reader);
        pipe.closed().await.unwrap();
        assert!(folder.connect().is_err());
    }

    #[test]
    fn orders_keep_the_text_that_running_guards_understand() {
        let data_dir = tempfile::tempdir().unwrap();
        let (folder, mut reader) = EngineFolder::create(data_dir.path(), "a").unwrap();
        let orders = [GuardOrder::OrphanTimeout(Duration::from_hours(2)), GuardOrder::Stop];
        for order in orders {
            folder.connect().unwrap().send(order);
        }

        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert_eq!(text, "orphan-timeout 7200\nstop\n");
        assert!(text.lines().chain(["a later order"]).filter_map(GuardOrder::parse).eq(orders));
    }
}
