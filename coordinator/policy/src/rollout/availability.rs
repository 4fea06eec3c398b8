//! How many old replicas a rollout must keep.

use crate::state::{Deployment, Rollout};

/// The numbers of replicas before and after a rollout, and how many may be missing in between.
#[derive(Clone, Copy, Debug)]
pub struct Availability {
    old: u32,
    new: u32,
    unavailable: u32,
    /// Whether the last old replica stays until a new one is ready.
    keeps_last: bool,
    is_paused: bool,
}

impl Availability {
    /// Reads the limits of a rollout.
    pub fn new(deployment: &Deployment, rollout: Rollout) -> Self {
        let size = deployment.spec.replicas.max(1);
        let limit = deployment.spec.rollout.max_unavailable;

        // A version that has failed, or was never proven, must not keep the previous one from starting.
        let is_rejected =
            rollout.is_rollback && deployment.previous.as_ref().is_none_or(|left| left.is_unproven);
        let may_stop_last = is_rejected || rollout.allows_downtime;

        Self {
            old: rollout.old_replicas.max(1),
            new: size,
            unavailable: limit.unwrap_or((size / 4).max(1)).max(may_stop_last.into()),
            keeps_last: limit.is_none() && !may_stop_last,
            is_paused: deployment.paused_at().is_some(),
        }
    }

    /// Returns the old replicas that this many new ones have not replaced yet, rounded up.
    pub const fn needed(self, new: u32) -> u32 {
        (self.old as u64 * self.new.saturating_sub(new) as u64).div_ceil(self.new as u64) as u32
    }

    /// Returns the same rounded down: with fewer old replicas, the deployment is below its size.
    pub const fn unreplaced(self, new: u32) -> u32 {
        (self.old as u64 * self.new.saturating_sub(new) as u64 / self.new as u64) as u32
    }

    /// Returns the old replicas that must stay although the new version has no room. If the numbers of replicas differ, so do their
    /// sizes, and `max_unavailable` counts the larger ones.
    pub fn floor(self, ready: u32) -> u32 {
        let floor = self
            .needed(ready.saturating_add(self.unavailable))
            .min(self.needed(ready).saturating_sub(self.unavailable));
        floor.max(u32::from(self.is_paused || (ready == 0 && self.keeps_last)))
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
