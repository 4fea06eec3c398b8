//! The rate limit for the changes that members make in the console: a token bucket for each person.
//!
//! Each change is an entry of the Raft log and of the audit log, so a script must not make thousands.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{TenantId, UnixMillis};

use crate::state::Person;

/// The changes that a person can make at once: enough to replace all their keys.
pub const CHANGE_BURST: u64 = 60;
/// The time after which a person has one more change.
const REFILL_MS: u64 = 60 * 1000;

/// The buckets of the people who have changed something in the last hour.
#[derive(Debug, Default)]
pub struct ChangeRates {
    /// The time at which each bucket is full again.
    full_at: BTreeMap<(TenantId, String), u64>,
}

impl ChangeRates {
    /// Takes one change from a person's bucket, or returns how long they have to wait.
    pub fn admit(&mut self, person: &Person, UnixMillis(now): UnixMillis) -> Result<(), Duration> {
        self.full_at.retain(|_, full_at| now < *full_at);

        let empty = now.saturating_add(CHANGE_BURST * REFILL_MS);
        let full_at = self.full_at.entry((person.tenant.clone(), person.name.clone())).or_insert(now);

        // A clock that was set back must not lock anybody out for longer than one refill.
        *full_at = (*full_at).min(empty);

        let afterwards = full_at.saturating_add(REFILL_MS);
        if afterwards > empty {
            return Err(Duration::from_millis(afterwards - empty));
        }

        *full_at = afterwards;
        Ok(())
    }
}
