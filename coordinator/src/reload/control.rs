//! The socket in the data directory at which a running coordinator is asked to reload. Only its own user and root can open it.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::channel::{MemberKeys, ReloadChannel, ReloadMessage};
use super::{OwnCommand, Successor};
use crate::config::CoordinatorConfig;

/// The name of the socket in the data directory.
pub(crate) const RELOAD_SOCKET: &str = "reload.sock";
/// The time for a caller to say what it wants, and the pause after a failed `accept`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a reload has failed.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    /// No coordinator answers at the socket.
    #[error("no coordinator runs in {path}: start it")]
    NotRunning {
        /// The data directory.
        path: PathBuf,
        /// The error of the socket.
        source: io::Error,
    },
    /// The new process has not started.
    #[error("{0}")]
    Failed(String),
}

/// Calls `work` with a path of the socket. A socket's path may have only 107 bytes, so it goes through the open directory.
fn at_socket<T>(data_dir: &Path, work: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let directory = File::open(data_dir)?;
    work(&PathBuf::from(format!("/proc/self/fd/{}/{RELOAD_SOCKET}", directory.as_raw_fd())))
}

fn connect(data_dir: &Path) -> io::Result<std::os::unix::net::UnixStream> {
    at_socket(data_dir, |path| std::os::unix::net::UnixStream::connect(path))
}

/// Reloads the coordinator that runs in this data directory. Returns the id of the new process once that serves.
pub async fn request_reload(data_dir: &Path) -> Result<u32, ReloadError> {
    let not_running = |source| ReloadError::NotRunning { path: data_dir.to_owned(), source };
    let mut channel =
        connect(data_dir).and_then(|socket| ReloadChannel::of_socket(socket.into())).map_err(not_running)?;
    channel.send(&ReloadMessage::Reload).await.map_err(not_running)?;

    // The coordinator limits each of its waits.
    match channel.receive().await {
        Some(ReloadMessage::Serving { pid }) => Ok(pid),
        Some(ReloadMessage::Failed { error }) => Err(ReloadError::Failed(error)),
        _ => Err(ReloadError::Failed(
            "the coordinator is stopping, or is being reloaded already: check its log".to_owned(),
        )),
    }
}

/// The socket of a running coordinator.
pub(crate) struct ReloadPort {
    listener: UnixListener,
    command: OwnCommand,
    member: MemberKeys,
}

impl ReloadPort {
    /// Replaces the socket of an earlier process. The caller must have locked the data directory.
    pub(crate) fn bind(config: &CoordinatorConfig, command: OwnCommand) -> io::Result<Self> {
        let listener = at_socket(&config.data_dir, |path| {
            // There is none at the first start.
            let _ = fs::remove_file(path);

            let listener = UnixListener::bind(path)?;
            fs::set_permissions(path, Permissions::from_mode(0o600)).map(|()| listener)
        })?;

        Ok(Self { listener, command, member: MemberKeys::of(config) })
    }

    /// Waits until a reload has been asked for, and its new process is prepared. A failed one changes nothing.
    pub(crate) async fn next_successor(&self) -> Successor {
        loop {
            let Ok((stream, _)) = self.listener.accept().await else {
                sleep(REQUEST_TIMEOUT).await;
                continue;
            };

            if let Some(successor) = self.answer(stream).await {
                return successor;
            }
        }
    }

    async fn answer(&self, stream: UnixStream) -> Option<Successor> {
        let mut caller = ReloadChannel::new(stream);
        let ReloadMessage::Reload = timeout(REQUEST_TIMEOUT, caller.receive()).await.ok()?? else {
            return None;
        };

        match Successor::prepare(&self.command, &self.member).await {
            Ok(channel) => Some(Successor { channel, caller }),
            Err(error) => {
                tracing::error!(error, "the reload has failed, and this process goes on serving");
                let error = format!("{error}; the running process goes on serving");

                // A caller that has left finds the error in the log.
                let _ = caller.send(&ReloadMessage::Failed { error }).await;
                None
            }
        }
    }
}
