//! HMAC keys for resume tags, with which coordinators prove to each other what a stream has sent.
//!
//! A new one is added each day. The last but one makes the tags, since every coordinator has it. The one before stays valid for streams
//! that began with it.

use std::{fmt, time::Duration};

use helixflow_model::{Epoch, UnixMillis};
use serde::{Deserialize, Serialize};

use super::{ClusterState, CommandOutcome};

/// A new key is due this long after the last one.
const ROTATION: Duration = Duration::from_secs(24 * 60 * 60);
/// The newest key, the one that makes tags, and the one before.
const MAX_STREAM_KEYS: usize = 3;

/// A key, with when it was added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamKey {
    /// The key itself.
    pub secret: StreamSecret,
    pub(super) added: Epoch,
    /// By the clock of the state.
    pub(super) since: UnixMillis,
}

/// 256 random bits that no message shows.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StreamSecret(pub [u8; 32]);

impl fmt::Debug for StreamSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamSecret(…)")
    }
}

impl ClusterState {
    /// The valid keys, the newest first.
    pub fn stream_keys(&self) -> &[StreamKey] {
        &self.stream_keys
    }

    /// Returns what the next key replaces if one is due: the log index of the newest key, or 0.
    pub fn due_stream_key(&self) -> Option<Epoch> {
        let Some(newest) = self.stream_keys.first() else { return Some(Epoch(0)) };
        let age = self.clock.0.saturating_sub(newest.since.0);
        (u128::from(age) >= ROTATION.as_millis()).then_some(newest.added)
    }

    /// Adds a key unless another leader was faster.
    pub(super) fn add_stream_key(&mut self, secret: StreamSecret, after: Epoch) -> CommandOutcome {
        if self.stream_keys.first().map_or(Epoch(0), |newest| newest.added) != after {
            return CommandOutcome::Unchanged;
        }
        self.stream_keys.insert(0, StreamKey { secret, added: self.epoch, since: self.clock });
        self.stream_keys.truncate(MAX_STREAM_KEYS);
        CommandOutcome::Applied
    }
}
