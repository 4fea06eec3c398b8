//! The state's clock, which follows the timestamps that leaders put into their entries.

use helixflow_model::UnixMillis;

use super::ClusterState;

/// An earlier timestamp sets the clock back only if it is earlier by more than this. Good clocks differ by less, and the events should
/// stay in order when another one leads.
const MAX_IGNORED_STEP_MS: u64 = 30_000;

impl ClusterState {
    pub(super) fn advance_clock(&mut self, stamp: UnixMillis) {
        let is_step_back = stamp.0 > 0 && self.clock.0.saturating_sub(stamp.0) > MAX_IGNORED_STEP_MS;

        if is_step_back && self.corrects_clock() {
            self.set_clock_back(stamp);
        } else {
            self.clock = self.clock.max(stamp);
        }
    }

    /// Undoes a clock that was ahead. Otherwise every event would bear its time, and no key would be replaced, until that time comes.
    fn set_clock_back(&mut self, now: UnixMillis) {
        // What has expired stays so, because the wrong clock may as well be the new one.
        let before = std::mem::replace(&mut self.clock, now);
        self.trust.tokens.retain(|_, token| token.expires > before);
        self.set_sessions_back(before, now);

        for key in &mut self.stream_keys {
            key.since = key.since.min(now);
        }
        for key in &mut self.access_tokens.keys {
            key.since = key.since.min(now);
        }
    }
}
