//! The old process's part in a reload: starts the new one, and passes the data directory and the last records on to it.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use helixflow_env::service;
use helixflow_records::ForwardedEntry;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::channel::{MemberKeys, ReloadChannel, ReloadMessage};
use super::{DETACH, OwnCommand};

/// The time for a new process to check its configuration, while the old one serves.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for it to read a long log. That ends within the start timeout of the systemd unit.
const START_TIMEOUT: Duration = Duration::from_secs(780);

/// A new process that waits for the data directory.
pub(crate) struct Successor {
    pub(super) channel: ReloadChannel,
    /// The command that has asked for the reload.
    pub(super) caller: ReloadChannel,
}

impl Successor {
    /// Starts a new process, and waits until it is prepared. It exits when the returned channel is dropped.
    pub(super) async fn prepare(command: &OwnCommand, own: &MemberKeys) -> Result<ReloadChannel, String> {
        let mut channel =
            spawn(command).await.map_err(|error| format!("the new process cannot be started: {error}"))?;

        match receive(&mut channel, PREPARE_TIMEOUT).await? {
            ReloadMessage::Prepared { member, .. } if member == *own => Ok(channel),
            _ => Err("a reload cannot change `cluster`, `id` or `data_dir`".to_owned()),
        }
    }

    /// Lets the new process open the data directory, and makes it the service once it serves.
    pub(crate) async fn release(&mut self) -> Result<(), String> {
        // If the process has ended, the next step says so.
        let _ = self.channel.send(&ReloadMessage::Released).await;

        let outcome = match receive(&mut self.channel, START_TIMEOUT).await {
            Ok(ReloadMessage::Serving { pid }) => Ok(pid),
            Ok(_) => Err("the new process has sent an unexpected message".to_owned()),
            Err(error) => Err(error),
        };

        let answer = match &outcome {
            Ok(pid) => {
                service::hand_over(*pid);
                tracing::info!(successor = pid, "a new process serves; this one finishes its requests");
                ReloadMessage::Serving { pid: *pid }
            }
            Err(error) => ReloadMessage::Failed { error: format!("{error}; the coordinator has stopped") },
        };

        // A caller that has left finds the outcome in the log.
        let _ = self.caller.send(&answer).await;
        outcome.map(drop)
    }

    /// Passes entries on until their queue ends.
    pub(crate) async fn forward(mut self, mut entries: mpsc::Receiver<ForwardedEntry>) {
        while let Some(entry) = entries.recv().await {
            if let Err(error) = self.channel.send(&ReloadMessage::record(&entry)).await {
                tracing::error!(%error, "the new process has ended, so a record is lost, and the next ones are written here");
                return;
            }
        }
    }
}

async fn spawn(command: &OwnCommand) -> io::Result<ReloadChannel> {
    let (own_end, other_end) = UnixStream::pair()?;
    let mut parent = service::spawn_successor(command.for_step(DETACH).stdin(OwnedFd::from(other_end)))?;

    // That process only starts the successor.
    timeout(PREPARE_TIMEOUT, tokio::task::spawn_blocking(move || parent.wait())).await???;
    ReloadChannel::of_socket(own_end.into())
}

async fn receive(channel: &mut ReloadChannel, limit: Duration) -> Result<ReloadMessage, String> {
    match timeout(limit, channel.receive()).await {
        Ok(Some(ReloadMessage::Failed { error })) => Err(error),
        Ok(Some(message)) => Ok(message),
        Ok(None) => Err("the new process has exited, and the coordinator's log says why".to_owned()),
        Err(_) => Err(format!("the new process has not answered within {limit:?}")),
    }
}
