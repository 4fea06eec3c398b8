//! Fault injection for tests: holds streams in the middle of their answers, so that a fault cannot miss them on a fast machine.
//!
//! Only a node with `--allow-faults` has a folder of holds. While the folder has the file `chunks`, each new stream sends the number of
//! messages in that file, and then waits until the folder is removed. Its heartbeats go on. Each such stream has a marker file
//! `PID.NUMBER` in the folder, which tells the test the stream's node.
#![expect(clippy::disallowed_methods, reason = "only real processes have a folder of holds")]

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, process, thread};

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

static FOLDER: OnceLock<PathBuf> = OnceLock::new();
/// How often a held stream looks for its marker file.
const POLL: Duration = Duration::from_millis(10);
/// Ends a hold that its test has forgotten.
const MAX_HOLD: Duration = Duration::from_mins(5);

/// Lets the files in this folder hold the streams of this process. Without this call, no stream is ever held.
pub fn allow_stream_holds(folder: PathBuf) {
    FOLDER.get_or_init(|| folder);
}

/// The hold of one stream.
pub(crate) struct StreamHold {
    marker: PathBuf,
    /// The messages that may still pass.
    remaining: u32,
}

impl StreamHold {
    /// Returns the hold of a new stream, if a test has ordered one.
    pub(crate) fn if_ordered() -> Option<Self> {
        static STREAMS: AtomicU64 = AtomicU64::new(0);
        let folder = FOLDER.get()?;
        let remaining = fs::read_to_string(folder.join("chunks")).ok()?.parse().ok()?;
        let marker = folder.join(format!("{}.{}", process::id(), STREAMS.fetch_add(1, Ordering::Relaxed)));
        fs::write(&marker, "").ok()?;
        Some(Self { marker, remaining })
    }

    /// Counts a message, and returns whether it has to wait.
    pub(crate) fn is_due(&mut self) -> bool {
        self.remaining.checked_sub(1).map(|remaining| self.remaining = remaining).is_none()
    }

    /// Holds the stream, and returns the sender for its further messages.
    ///
    /// The built-in engine has a thread of its own, which is blocked, so that the loss of a GPU or of a later pipeline stage still hits the
    /// stream. The messages of an attached engine are queued instead, since its task shares a thread with the heartbeats.
    pub(crate) fn apply<T: Send + 'static>(self, client: mpsc::Sender<T>) -> mpsc::Sender<T> {
        let deadline = Instant::now() + MAX_HOLD;
        let Ok(runtime) = Handle::try_current() else {
            while self.lasts(&client, deadline) {
                thread::sleep(POLL);
            }
            return client;
        };

        let (sender, mut queued) = mpsc::channel(client.max_capacity());
        runtime.spawn(async move {
            while self.lasts(&client, deadline) {
                sleep(POLL).await;
            }

            drop(self);
            while let Some(item) = queued.recv().await
                && client.send(item).await.is_ok()
            {}
        });

        sender
    }

    fn lasts<T>(&self, client: &mpsc::Sender<T>, deadline: Instant) -> bool {
        self.marker.exists() && !client.is_closed() && Instant::now() < deadline
    }
}

impl Drop for StreamHold {
    fn drop(&mut self) {
        // The test may have removed the folder.
        let _ = fs::remove_file(&self.marker);
    }
}
