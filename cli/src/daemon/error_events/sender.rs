//! The thread that completes events and hands them to the SDK, so that no thread of the daemon waits for Sentry.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_model::NodeId;
use sentry::protocol::Event;
use sentry::{Client, ClientOptions};

use super::mask;
use crate::daemon::service::{Daemon, Origin};

/// How many connections that Sentry never answers may be open, each with two threads. Beyond that, events are dropped.
const MAX_HANGING: usize = 8;

/// What the thread is asked to do.
pub(super) enum Task {
    /// The backtrace has no symbols yet: finding them is slow.
    Send(Box<Event<'static>>, Backtrace),
    /// Answer once all earlier tasks are done.
    Flush(SyncSender<()>),
}

/// Sends events one by one, as long as the queue exists.
pub(super) fn run(queue: Receiver<Task>, options: &ClientOptions, origin: &Origin, timeout: Duration) {
    let mut client = Client::with_options(options.clone());
    let mut hanging: Vec<JoinHandle<()>> = Vec::new();
    for task in queue {
        hanging.retain(|thread| !thread.is_finished());
        match task {
            Task::Flush(done) => done.send(()).unwrap_or_default(),
            Task::Send(..) if hanging.len() >= MAX_HANGING => {}
            Task::Send(event, backtrace) => {
                client.capture_event(complete(*event, &backtrace, origin), None);
                if !client.flush(Some(timeout)) {
                    // The SDK's transport has no timeout, so one dead connection would stop all later events. Dropping a client
                    // waits for its connection.
                    let stuck = std::mem::replace(&mut client, Client::with_options(options.clone()));
                    hanging.extend(Builder::new().name("sentry-hanging".to_owned()).spawn(|| drop(stuck)));
                }
            }
        }
    }
}

fn complete(mut event: Event<'static>, backtrace: &Backtrace, origin: &Origin) -> Event<'static> {
    if backtrace.status() == BacktraceStatus::Captured
        && let Some(exception) = event.exception.first_mut()
    {
        exception.stacktrace = mask::stacktrace(&backtrace.to_string());
    }

    let (role, id) = match &origin.daemon {
        Daemon::Coordinator(id) => ("coordinator", Some(id.to_string())),
        Daemon::Node { data_dir } => ("node", node_id(data_dir).map(|id| id.to_string())),
    };

    let tags = [
        ("cluster", origin.cluster.to_string()),
        ("region", origin.region.to_string()),
        ("role", role.to_owned()),
    ];
    let tags = tags.into_iter().chain(id.map(|id| ("id", id)));
    event.tags.extend(tags.map(|(name, value)| (name.to_owned(), value)));
    event
}

/// Reads a node's id from its ledger, whose keys never change. It has none before it has joined.
fn node_id(data_dir: &Path) -> Option<NodeId> {
    let ledger = RealDisk.read(&data_dir.join("accepted.json")).ok()?;
    serde_json::from_slice::<serde_json::Value>(&ledger).ok()?.get("node")?.as_u64().map(NodeId)
}
