//! How many old replicas a rollout must keep.

use crate::state::{Deployment, Rollout};

/// The numbers of replicas before and after a rollout, and how many may be missing in between.
#[derive(Clone, Copy, Debug)]
pub struct Availability {
    old: u32,
    new: u32,
    max_unavailable: Option<u32>,
}

impl Availability {
    /// Reads the limits of a rollout.
    pub fn new(deployment: &Deployment, rollout: Rollout) -> Self {
        Self {
            old: rollout.old_replicas.max(1),
            new: deployment.spec.replicas.max(1),
            max_unavailable: deployment.spec.rollout.max_unavailable,
        }
    }

    /// Returns the old replicas that this many ready new ones have not replaced yet.
    pub const fn needed(self, ready: u32) -> u32 {
        (self.old as u64 * self.new.saturating_sub(ready) as u64).div_ceil(self.new as u64) as u32
    }

    /// Returns the old replicas that must stay although the new version has no room. If the numbers of replicas differ, so do their
    /// sizes, and `max_unavailable` counts the larger ones.
    pub fn floor(self, ready: u32) -> u32 {
        let unavailable = self.max_unavailable.unwrap_or((self.new / 4).max(1));
        let floor = self
            .needed(ready.saturating_add(unavailable))
            .min(self.needed(ready).saturating_sub(unavailable));
        // Only an explicit setting may leave a model without any replica.
        floor.max(u32::from(ready == 0 && self.max_unavailable.is_none()))
    }

    /// Returns the old replicas that placement may not displace. Once a new replica can take the requests, the last old one is drained
    /// instead, because its streams cannot move to another version.
    pub fn protected(self, ready: u32) -> u32 {
        self.floor(ready).max(u32::from(ready > 0))
    }

    /// Returns the share of the capacity that the new version has, in percent.
    pub(super) fn percent_of_new(self, ready_new: u32, ready_old: u32) -> u32 {
        percent(u64::from(ready_new) * u64::from(self.old), u64::from(ready_old) * u64::from(self.new))
    }
}

/// Returns the share of the first weight in percent; 0 and 100 only if a weight is 0.
pub(super) fn percent(own: u64, others: u64) -> u32 {
    match (own, others) {
        (0, _) => 0,
        (_, 0) => 100,
        _ => (own * 100 / (own + others)).clamp(1, 99) as u32,
    }
}
