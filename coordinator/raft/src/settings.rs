//! openraft's settings: those that differ from its defaults, and why.

use openraft::{Config, ConfigError, SnapshotPolicy};

use super::log::SEGMENT_BYTES;
use crate::Timings;

/// The sizes of the log.
#[derive(Clone, Copy, Debug)]
pub struct LogSizes {
    /// Bytes of one segment.
    pub(crate) segment_bytes: usize,
    /// Entries between two snapshots.
    pub(crate) snapshot_every: u64,
    /// Entries kept after a snapshot covers them, for followers that lag a little.
    pub(crate) keep_behind_snapshot: u64,
}

impl LogSizes {
    /// A log so small that a short simulation purges it and sends snapshots.
    pub const SIMULATED: Self =
        Self { segment_bytes: 16 << 10, snapshot_every: 60, keep_behind_snapshot: 15 };
}

impl Default for LogSizes {
    fn default() -> Self {
        Self { segment_bytes: SEGMENT_BYTES, snapshot_every: 5_000, keep_behind_snapshot: 2_000 }
    }
}

/// Entries in one purge: each purge is a separate write.
const PURGE_BATCH: u64 = 256;
/// The limit for the transfer of a snapshot and its installation; the transport also has a limit for each chunk.
const SNAPSHOT_TIMEOUT_MS: u64 = 60_000;
/// The pauses between attempts to replicate to an unreachable member: short at first, for a member that only restarts.
const BACKOFF: &str = "20ms 40ms 80ms ...500ms";

/// Returns the settings for these timings.
pub(crate) fn settings(cluster: &str, timings: &Timings, sizes: LogSizes) -> Result<Config, ConfigError> {
    let millis = |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: cluster.to_owned(),
        heartbeat_interval: millis(timings.heartbeat),
        election_timeout_min: millis(timings.election_min),
        election_timeout_max: millis(timings.election_max),
        // Off by default: a member that returns from a partition would depose a healthy leader.
        enable_pre_vote: Some(true),
        // Off by default: a leader that has lost its quorum would keep the others from electing a new one.
        quorum_loss_probe_interval: Some(millis(timings.election_max) * 2 + millis(timings.heartbeat)),
        // On by default: a restarted leader would skip the pre-vote, and its higher term would depose its successor.
        enable_leader_restore: Some(false),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(sizes.snapshot_every),
        max_in_snapshot_log_to_keep: sizes.keep_behind_snapshot,
        purge_batch_size: PURGE_BATCH,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        backoff: Some(BACKOFF.to_owned()),
        ..Config::default()
    }
    .validate()
}
