//! The round trip to each other coordinator, measured once.
//!
//! Timings that do not fit are warned about and not refused: otherwise a network that is slow during a start would cost the
//! group a coordinator. The median of several short calls counts, so that one delay on a busy machine does not decide, and
//! of all peers the farthest.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::CoordinatorId;
use helixflow_policy::failover::{Advice, advise};
use helixflow_raft::Handle;
use tokio::time::Instant;

use crate::config::Timings;

/// Calls to one coordinator: odd, so that there is a middle one.
const SAMPLES: usize = 5;

/// The median round trip to each coordinator that answered.
#[derive(Debug, Default)]
pub(super) struct RoundTrips(BTreeMap<CoordinatorId, Duration>);

impl RoundTrips {
    pub(super) fn contains(&self, id: CoordinatorId) -> bool {
        self.0.contains_key(&id)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(CoordinatorId) -> bool) {
        self.0.retain(|id, _| keep(*id));
    }

    /// Measures the round trip to a coordinator that has just answered, and so is connected. Returns whether every call
    /// succeeded.
    pub(super) async fn measure(&mut self, raft: &Handle, id: CoordinatorId, address: &str) -> bool {
        let mut samples = Vec::with_capacity(SAMPLES);
        for _ in 0..SAMPLES {
            let started = Instant::now();
            if raft.describe(address.to_owned()).await.is_err() {
                return false;
            }
            samples.push(started.elapsed());
        }

        samples.sort_unstable();
        let median = samples.get(SAMPLES / 2).copied().unwrap_or_default();
        tracing::info!(peer = %id, median_us = median.as_micros() as u64, "round trip to coordinator measured");
        self.0.insert(id, median);
        true
    }

    /// Checks the timings against the longest round trip.
    pub(super) fn advise(&self, timings: &Timings) -> Option<Advice> {
        let longest = self.0.values().max()?;
        advise(timings.heartbeat, timings.election_min, *longest)
    }
}
