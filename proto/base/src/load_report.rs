//! The load that an engine reports.

use serde::{Deserialize, Serialize};

/// The load of one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadReport {
    /// Requests waiting to enter the batch.
    pub queued: u32,
    /// Sequences in the batch.
    pub active: u32,
    /// Free KV pages.
    pub kv_pages_free: u32,
    /// All KV pages.
    pub kv_pages_total: u32,
    /// Prompt tokens that are not computed yet.
    pub prefill_backlog: u32,
    /// Tokens generated a second while busy, in thousandths, smoothed; an idle replica keeps its last value.
    pub millitokens_per_second: u64,
    /// Waiting requests plus sequences in the batch, in thousandths, smoothed.
    pub busy_milli: u32,
    /// The largest number of sequences in the batch; 0 from a node that does not report it.
    pub sequences: u32,
}
