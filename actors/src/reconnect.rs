//! Reconnect backoff for connections to coordinators.

use std::time::Duration;

use helixflow_env::Env;
use helixflow_model::Backoff;
use tokio::time::Instant;

/// A coordinator restarts within a second or two, and gateways wait for this node's first report.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(100), longest: Duration::from_secs(3) };
/// A connection that lasted this long was healthy: the pauses start again at the shortest.
const HEALTHY_AFTER: Duration = Duration::from_secs(10);

/// Counts the failed connections in a row.
#[derive(Debug, Default)]
pub(crate) struct Reconnect {
    failures: u32,
}

impl Reconnect {
    /// Returns the pause after a connection that was attempted at `started` and has failed now.
    pub(crate) fn pause(&mut self, started: Instant, env: &Env) -> Duration {
        let was_healthy = started.elapsed() >= HEALTHY_AFTER;
        self.failures = if was_healthy { 1 } else { self.failures.saturating_add(1) };
        BACKOFF.jittered(self.failures, env.random.next_u64())
    }
}
