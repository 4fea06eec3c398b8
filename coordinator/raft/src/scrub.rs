//! Scrubs deleted data from the disk: a snapshot replaces the log entries, and their files are removed.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::sleep;

use super::group::Group;
use super::log::Scrubber;
use super::platform::{Platform, Raft};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The caller sets a time limit.
pub(super) async fn scrub<R: Platform>(group: &Group<R>, scrubber: &Scrubber) -> Result<(), String> {
    // No snapshot would be written, and each attempt would take another segment.
    if group.disk_space().measure().await {
        return Err("its disk is nearly full: free some space".to_owned());
    }

    // The first one closes the files with the present entries, and the second one removes them.
    scrubber.scrub().await.map_err(|error| error.to_string())?;
    purge_all::<R>(group.raft()).await?;
    scrubber.scrub().await.map_err(|error| error.to_string())
}

/// Returns once a snapshot covers all present entries, and they are purged.
async fn purge_all<R: Platform>(raft: &Raft<R>) -> Result<(), String> {
    let watch = raft.metrics();
    let mut last = watch.borrow_watched().last_log_index;
    loop {
        let (applied, snapshot, purged) = {
            let metrics = watch.borrow_watched();
            // Entries that were not committed may be gone.
            last = last.min(metrics.last_log_index);
            let [applied, snapshot, purged] =
                [&metrics.last_applied, &metrics.snapshot, &metrics.purged].map(|id| id.map(|id| id.index));
            (applied, snapshot, purged)
        };

        let asked = match snapshot {
            _ if purged >= last => return Ok(()),
            Some(covered) if snapshot >= last => raft.trigger().purge_log(covered).await,
            _ if applied >= last => raft.trigger().snapshot().await,
            _ => Ok(()),
        };
        asked.map_err(|error| error.to_string())?;
        sleep(POLL_INTERVAL).await;
    }
}
