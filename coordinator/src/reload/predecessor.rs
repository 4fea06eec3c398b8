//! The new process's part in a reload: waits for the data directory, and writes the last records of the old process.

use std::error::Error;
use std::io;
use std::os::fd::AsFd;

use helixflow_records::{ForwardedEntry, Recorder};

use super::channel::{MemberKeys, ReloadChannel, ReloadMessage};
use super::{TAKE_OVER, is_at_step};
use crate::config::CoordinatorConfig;

/// The process whose place this one takes.
pub(crate) struct Predecessor(ReloadChannel);

impl Predecessor {
    /// Returns `None` unless a reload has started this process.
    pub(crate) fn of_this_process() -> io::Result<Option<Self>> {
        if !is_at_step(TAKE_OVER) {
            return Ok(None);
        }

        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        Ok(Some(Self(ReloadChannel::of_socket(socket)?)))
    }

    /// Asks for the data directory, and waits until it is unlocked. Fails if the old process keeps it.
    pub(crate) async fn wait_for_data(&mut self, config: &CoordinatorConfig) -> io::Result<()> {
        let prepared = ReloadMessage::Prepared { pid: std::process::id(), member: MemberKeys::of(config) };
        self.0.send(&prepared).await?;

        match self.0.receive().await {
            Some(ReloadMessage::Released) => Ok(()),
            _ => Err(io::Error::other("the running process has called it off")),
        }
    }

    /// Tells the old process why this one does not start.
    pub(crate) async fn report(mut self, error: &(dyn Error + Send + Sync + 'static)) {
        let causes = std::iter::successors(Some(error as &dyn Error), |error| (*error).source());
        let error = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");

        // The error also reaches the log.
        let _ = self.0.send(&ReloadMessage::Failed { error }).await;
    }

    /// Tells the old process that this one serves, and records its last requests until it has exited.
    pub(crate) async fn succeed(mut self, recorder: Recorder) {
        // A process that has ended has no records either.
        let _ = self.0.send(&ReloadMessage::Serving { pid: std::process::id() }).await;

        while let Some(message) = self.0.receive().await {
            let Some(ForwardedEntry { mut entry, is_refusal }) = message.into_record() else { continue };

            // No caller waits for these entries.
            drop(if is_refusal { recorder.append_refusal(&mut entry) } else { recorder.append(&mut entry) });
        }
    }
}
