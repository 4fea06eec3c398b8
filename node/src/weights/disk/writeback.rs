//! Incremental syncs of large files while they are written.
//!
//! Linux buffers gigabytes of writes and then flushes them at once, and other syncs on that disk wait for seconds. A coordinator on the same
//! machine then cannot sync its Raft log, so that writes to the cluster fail and elections begin.

use std::fs::File;
use std::io;

/// The bytes that are written between two syncs. Smaller steps cost throughput, and larger ones delay other syncs for longer.
pub(crate) const SYNC_BYTES: u64 = 32 << 20;

/// Counts the bytes of one file that have not been synced.
#[derive(Default)]
pub(crate) struct Writeback {
    unsynced: u64,
}

impl Writeback {
    /// Records a write to `file`, and syncs the file if [`SYNC_BYTES`] have accumulated. Blocks.
    pub(crate) fn record(&mut self, file: &File, bytes: u64) -> io::Result<()> {
        self.unsynced += bytes;
        if self.unsynced < SYNC_BYTES {
            return Ok(());
        }
        self.unsynced = 0;
        file.sync_data()
    }
}
