//! The connection between the two processes of a reload, which is the new one's standard input. Each message is a line of JSON.
//!
//! The two may be of different releases, so later ones must keep these messages.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use helixflow_model::{ClusterId, CoordinatorId};
use helixflow_records::ForwardedEntry;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use crate::config::CoordinatorConfig;

/// The keys that make a process one coordinator and not another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberKeys {
    cluster: ClusterId,
    id: CoordinatorId,
    data_dir: PathBuf,
}

impl MemberKeys {
    pub(super) fn of(config: &CoordinatorConfig) -> Self {
        let data_dir = config.data_dir.canonicalize().unwrap_or_else(|_| config.data_dir.clone());
        Self { cluster: config.cluster.clone(), id: config.id, data_dir }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ReloadMessage {
    /// From the command: start a successor.
    Reload,
    /// From the new process: it waits only for the data directory.
    Prepared { pid: u32, member: MemberKeys },
    /// From the old process: the data directory is unlocked.
    Released,
    /// From the new process, and then to the command: it serves.
    Serving { pid: u32 },
    /// From the new process, and then to the command: the reload has failed.
    Failed { error: String },
    /// From the old process: a usage or audit entry, as hexadecimal protobuf.
    Record { entry: String, is_refusal: bool },
}

impl ReloadMessage {
    pub(super) fn record(ForwardedEntry { entry, is_refusal }: &ForwardedEntry) -> Self {
        Self::Record { entry: hex::encode(entry.encode_to_vec()), is_refusal: *is_refusal }
    }

    pub(super) fn into_record(self) -> Option<ForwardedEntry> {
        let Self::Record { entry, is_refusal } = self else { return None };
        let entry = Message::decode(hex::decode(entry).ok()?.as_slice()).ok()?;

        Some(ForwardedEntry { entry, is_refusal })
    }
}

/// One end of a connection.
pub(super) struct ReloadChannel {
    lines: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
}

impl ReloadChannel {
    pub(super) fn new(stream: UnixStream) -> Self {
        let (reader, writer) = stream.into_split();
        Self { lines: BufReader::new(reader).lines(), writer }
    }

    pub(super) fn of_socket(socket: OwnedFd) -> io::Result<Self> {
        let stream = std::os::unix::net::UnixStream::from(socket);
        stream.set_nonblocking(true)?;

        UnixStream::from_std(stream).map(Self::new)
    }

    pub(super) async fn send(&mut self, message: &ReloadMessage) -> io::Result<()> {
        let line = serde_json::to_string(message)? + "\n";
        self.writer.write_all(line.as_bytes()).await
    }

    /// Returns the next message that this release knows; `None` once the other process has closed the connection.
    pub(super) async fn receive(&mut self) -> Option<ReloadMessage> {
        loop {
            if let Ok(message) = serde_json::from_str(&self.lines.next_line().await.ok()??) {
                return Some(message);
            }
        }
    }
}
